"""What ``cluster up`` is asked for: the options of a new cluster, or changes of an existing one."""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import replace

from raftctl.base.text import pluralize
from raftctl.cluster.join_files import Backup
from raftctl.discovery.cluster_files import LegacyCluster
from raftctl.discovery.cluster_record import DEFAULT_ALLOW, ClusterOptions, ClusterRecord, NodeRecord
from raftctl.errors import CliError, UsageError
from raftd.base.bounded_read import decode, read_small
from raftd.base.config import default_slots
from raftd.errors import ExitCode

DEFAULT_SIZE = 3
MAX_SIZE = 99
MAX_WORKERS = 500

ALLOW_NONE = "none"
"""``--allow none`` forbids all kinds of tasks that need a permission, even if they were allowed before."""

LOG_FORMATS = ("text", "json")


@dataclass(frozen=True, slots=True, kw_only=True)
class UpOptions:
    """The options of ``cluster up``.

    None means: keep the option of an existing cluster, or use the default for a new one.

    Attributes:
        allow: the kinds of tasks to allow; ALLOW_NONE forbids those that were allowed before.
        config: a settings file for all nodes. Its ``slots`` and ``allow`` are the defaults of these options.
        slow: whether elections take seconds. False keeps the option of an existing cluster.
        metrics: whether the nodes have metrics for Prometheus.
        log_format: one of LOG_FORMATS.
        backup: the backup from which a new cluster begins.
        hosts: the nodes, if they are started over ssh (`raftctl.cluster.hosts.parse_hosts`).
        raftd: the program on these hosts.
    """

    size: int | None = None
    slots: int | None = None
    allow: tuple[str, ...] | None = None
    fault_injection: bool | None = None
    config: Path | None = None
    workers: int | None = None
    slow: bool = False
    metrics: bool | None = None
    log_format: str | None = None
    backup: Backup | None = None
    hosts: tuple[NodeRecord, ...] = ()
    raftd: str | None = None

    def __post_init__(self) -> None:
        if self.log_format not in (None, *LOG_FORMATS):
            raise UsageError(
                f"--log-format {self.log_format} is not a format", f"one of: {', '.join(LOG_FORMATS)}"
            )

    def resolve(self) -> ClusterOptions:
        """Return the options of a new cluster. Raises OSError or UsageError if the settings file cannot be read."""
        text = b"" if self.config is None else read_small(self.config)
        try:
            settings = decode(text, _Settings, toml=True, strict=False)
        except ValueError as error:
            raise UsageError(f"{self.config} is not valid TOML, or has a wrong value: {error}") from None
        digest = None if self.config is None else hashlib.sha256(text).hexdigest()
        allow = _normalize_kinds(settings.allow) if self.allow is None else ()
        if self.hosts:
            return self.apply_to(ClusterOptions(settings.slots, allow, False, digest, raftd="raftd"))
        slots = settings.slots
        if slots is None:
            slots = default_slots() if self.size == 1 and not self.workers else 1
        return self.apply_to(ClusterOptions(slots, allow, config=digest, slow=self.slow))

    def apply_to(self, options: ClusterOptions) -> ClusterOptions:
        """Return these options with the changes that ``cluster restart`` can make.

        The kinds in `allow` are added to the kinds that are allowed already. If ALLOW_NONE is in `allow`, they replace
        them.

        Raises:
            UsageError: an option is only for clusters on this machine, or only for those on hosts.
        """
        if options.raftd:
            self._reject_local_options()
        if self.raftd is not None and not (self.raftd and options.raftd):
            raise UsageError(
                "--raftd names the program on the hosts of --hosts", "--hosts m1,m2,m3 --raftd PATH"
            )
        kinds = self.allow or ()
        overrides = {
            name: getattr(self, name)
            for name in ("slots", "fault_injection", "metrics", "log_format", "raftd")
        }
        return replace(
            options,
            allow=_normalize_kinds(kinds if ALLOW_NONE in kinds else (*options.allow, *kinds)),
            **{name: value for name, value in overrides.items() if value is not None},
        )

    def _reject_local_options(self) -> None:
        for option, value, hint in (
            ("-n", self.size, "leave it out: each host has one node"),
            ("--workers", self.workers, "--worker-hosts w1,w2"),
            ("--fault-injection", self.fault_injection, "raftctl kill NODE, or raftctl node pause NODE"),
            ("--slow", self.slow, "leave it out"),
            ("--metrics", self.metrics, 'for a new cluster: --config FILE, with metrics = "0.0.0.0:7413"'),
            ("--from", self.backup, "raftctl cluster prepare NAME HOST:PORT... --from FILE"),
        ):
            if value:
                raise UsageError(f"{option} is only for clusters on this machine", hint)

    def check_matches(self, record: ClusterRecord) -> None:
        """Raise CliError (exit code 6) if an existing cluster differs from this request, or LegacyCluster."""
        current, members, workers = record.options, len(record.members), len(record.workers)
        problem, hint = "", "raftctl node add, or raftctl node remove NODE"
        new_cluster = f"choose another NAME, or raftctl cluster down {record.name}"
        if self.backup is not None:
            problem, hint = "and a backup becomes a new cluster", "choose another NAME for the new cluster"
        elif record.is_legacy:
            raise LegacyCluster(record)
        elif self.hosts and (diff := _placements(self.hosts) ^ _placements(record.nodes)):
            problem = f"and differs in {', '.join(sorted({ssh or 'this machine' for ssh, *_ in diff}))}"
            hint = f"raftctl cluster start {record.name}; to change its nodes: {hint}"
        elif self.size not in (None, members):
            problem = f"with {pluralize(members, 'node')}, not {self.size}"
        elif self.workers not in (None, workers):
            problem = f"with {pluralize(workers, 'worker')}, not {self.workers}"
        elif self.config is not None and self.resolve().config != current.config:
            problem, hint = "with another settings file", new_cluster
        elif self.slow and not current.slow:
            problem, hint = "with fast elections", new_cluster
        elif self.apply_to(current) != current:
            problem, hint = "with other options", "to change them, give them to raftctl cluster restart"
        if problem:
            raise CliError(f"cluster {record.name!r} already exists, {problem}", hint, ExitCode.REJECTED)


class _Settings(msgspec.Struct):
    """The keys of a settings file that are also options of a cluster. The nodes check the others."""

    slots: int | None = None
    allow: str | tuple[str, ...] = DEFAULT_ALLOW


def _placements(nodes: Iterable[NodeRecord]) -> set[tuple[str, int, bool]]:
    return {(node.ssh, node.port, node.worker) for node in nodes}


def _normalize_kinds(value: str | Iterable[str]) -> tuple[str, ...]:
    """Return the kinds of tasks, sorted. A settings file may contain them as text, such as ``shell, python``."""
    kinds = value.replace(",", " ").split() if isinstance(value, str) else value
    return tuple(sorted({*kinds} - {ALLOW_NONE}))


def check_kinds(kinds: Iterable[str]) -> None:
    """Raise UsageError for a kind that cannot be allowed, because it is not installed."""
    builtin = (*DEFAULT_ALLOW, ALLOW_NONE)
    unknown = [kind for kind in kinds if kind not in builtin]
    if not unknown:
        return
    from importlib.metadata import entry_points  # slow, and rarely needed

    installed = {ep.name for ep in entry_points(group="raftd.tasks") if not ep.value.startswith("raftd.")}
    for kind in unknown:
        if kind not in installed:
            raise UsageError(
                f"{kind!r} is not a kind of task that can be allowed",
                "one of: " + ", ".join((*builtin, *sorted(installed))),
            )

"""What ``cluster up`` is asked for: the options of a new cluster, or changes of an existing one."""

import hashlib
import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from raftctl.base.text import count_of
from raftctl.discovery.cluster_files import DEFAULT_ALLOW, ClusterOptions, ClusterRecord
from raftctl.errors import UsageError

DEFAULT_SIZE = 3
MAX_SIZE = 99
MAX_WORKERS = 500

ALLOW_NONE = "none"
"""``--allow none`` forbids all kinds of tasks that need a permission, even if they were allowed before."""

LOG_FORMATS = ("text", "json")


@dataclass(frozen=True, slots=True)
class UpRequest:
    """The options of ``cluster up``.

    None means: keep the option of an existing cluster, or use the default for a new one.

    Attributes:
        allow: the kinds of tasks to allow; ALLOW_NONE forbids those that were allowed before.
        config: a settings file for all nodes. Its ``slots`` and ``allow`` are the defaults of these options.
        slow: whether elections take seconds. False keeps the option of an existing cluster.
        metrics: whether the nodes have metrics for Prometheus.
        log_format: one of LOG_FORMATS.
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

    def __post_init__(self) -> None:
        if self.log_format not in (None, *LOG_FORMATS):
            raise UsageError(
                f"--log-format {self.log_format} is not a format", f"one of: {', '.join(LOG_FORMATS)}"
            )

    def options(self) -> ClusterOptions:
        """Return the options of a new cluster. Raises OSError or UsageError if the settings file cannot be read."""
        default, settings = ClusterOptions(), self._settings()
        return ClusterOptions(
            slots=settings.get("slots", default.slots) if self.slots is None else self.slots,
            allow=_kinds(settings.get("allow", default.allow) if self.allow is None else self.allow),
            fault_injection=default.fault_injection if self.fault_injection is None else self.fault_injection,
            slow=self.slow,
            metrics=bool(self.metrics),
            log_format=self.log_format or default.log_format,
            config=None if self.config is None else hashlib.sha256(self.config.read_bytes()).hexdigest(),
        )

    def _settings(self) -> dict[str, Any]:
        if self.config is None:
            return {}
        try:
            return tomllib.loads(self.config.read_text(encoding="utf-8"))
        except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
            raise UsageError(f"{self.config} is not valid TOML: {error}") from None

    def differences(self, record: ClusterRecord) -> list[str]:
        """Return the differences between an existing cluster and the request, as text for the user."""
        wanted, has = self.options(), record.options
        found = []
        if self.size is not None and self.size != len(record.members):
            found.append(f"{count_of(len(record.members), 'node')}, not {self.size}")
        if self.workers is not None and self.workers != len(record.workers):
            found.append(f"{count_of(len(record.workers), 'worker')}, not {self.workers}")
        if self.slots is not None and wanted.slots != has.slots:
            found.append(f"{count_of(has.slots, 'slot')} per node, not {wanted.slots}")
        if self.allow is not None and self.changed(has).allow != has.allow:
            found.append(f"{_named(has.allow)} allowed, not {_named(self.changed(has).allow)}")
        if self.fault_injection is not None and wanted.fault_injection != has.fault_injection:
            found.append(f"fault injection {'on' if has.fault_injection else 'off'}")
        if self.metrics is not None and wanted.metrics != has.metrics:
            found.append("metrics" if has.metrics else "no metrics")
        if self.log_format is not None and wanted.log_format != has.log_format:
            found.append(f"logs as {has.log_format}, not {wanted.log_format}")
        if self.config is not None and wanted.config != has.config:
            found.append("another settings file")
        if self.slow and not has.slow:
            found.append("fast elections")
        return found

    def changed(self, options: ClusterOptions) -> ClusterOptions:
        """Return the options of an existing cluster with the requested changes.

        The kinds in `allow` are added to the kinds that the cluster allows already. If ALLOW_NONE is in `allow`, the
        cluster forgets the kinds that it allowed before.
        """
        wanted, asked = self.options(), self.allow or ()
        return replace(
            options,
            slots=options.slots if self.slots is None else wanted.slots,
            allow=_kinds(asked if ALLOW_NONE in asked else (*options.allow, *asked)),
            fault_injection=options.fault_injection
            if self.fault_injection is None
            else wanted.fault_injection,
            metrics=options.metrics if self.metrics is None else self.metrics,
            log_format=self.log_format or options.log_format,
        )

    def suggested_fix(self, record: ClusterRecord) -> str:
        """Return the commands that give an existing cluster the requested options, if possible without losing tasks."""
        wanted, has = self.changed(record.options), record.options
        options = []
        if wanted.allow != has.allow:
            options = [f"--allow {kind}" for kind in self.allow or () if kind not in has.allow]
        if wanted.slots != has.slots:
            options.append(f"--slots {wanted.slots}")
        if wanted.fault_injection != has.fault_injection:
            options.append("--fault-injection" if wanted.fault_injection else "--no-fault-injection")
        if wanted.metrics != has.metrics:
            options.append("--metrics" if wanted.metrics else "--no-metrics")
        if wanted.log_format != has.log_format:
            options.append(f"--log-format {wanted.log_format}")
        found = [f"raftctl cluster restart {' '.join(options)}"] if options else []
        if self.size not in (None, len(record.members)) or self.workers not in (None, len(record.workers)):
            found.append("raftctl node add, or raftctl node remove NODE")
        if (self.config is not None and self.options().config != has.config) or (self.slow and not has.slow):
            found.append(f"choose another NAME, or raftctl cluster down {record.name}")
        return "; ".join(found)


def _kinds(words: str | Iterable[str]) -> tuple[str, ...]:
    """Return the kinds of tasks, sorted. A settings file may contain them as text, such as ``shell, python``."""
    found = words.replace(",", " ").split() if isinstance(words, str) else words
    return tuple(sorted({*found} - {ALLOW_NONE}))


def check_kinds(kinds: Iterable[str]) -> None:
    """Raise UsageError for a kind that cannot be allowed, because it is not installed."""
    known = (*DEFAULT_ALLOW, ALLOW_NONE)
    unknown = [kind for kind in kinds if kind not in known]
    if not unknown:
        return
    from importlib.metadata import entry_points  # slow, and rarely needed

    installed = {one.name for one in entry_points(group="raftd.tasks") if not one.value.startswith("raftd.")}
    for kind in unknown:
        if kind not in installed:
            raise UsageError(
                f"{kind!r} is not a kind of task that can be allowed",
                "one of: " + ", ".join((*known, *sorted(installed))),
            )


def _named(kinds: Sequence[str]) -> str:
    return " and ".join(kinds) or "nothing"

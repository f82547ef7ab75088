"""The settings of one node, from command-line flags, environment variables and a TOML file.

A flag overrides an environment variable, which overrides the file, which overrides the default. All values are checked
here, once. Settings of the whole cluster (limits, retention, leases) are replicated instead, because all nodes must use
the same values: see ``raftd.scheduler.model.Settings``.
"""

from __future__ import annotations

import difflib
import ipaddress
import re
import sys
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from raftd.addresses import MAX_PORT, MAX_TEXT_CHARS, connection_port, split_address
from raftd.errors import ConfigError

ENVIRONMENT_PREFIX = "RAFTD_"

DEFAULT_PORT = 7411

MAX_LABELS = 64
"""The limit in ``raftd.scheduler.nodes``. It is checked here for the same reason as ``MAX_TEXT_CHARS``."""

LINUX_ONLY = ("task_cpu_ms", "task_memory_bytes", "task_processes")

ALLOW_ALL = "all"
"""In ``allow``: all kinds of tasks that this machine offers."""

NAME = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}"
"""Pattern of a node's name."""

_MEMBER = re.compile(rf"(?P<name>{NAME})=(?P<store>[0-9a-fA-F]{{1,16}})@(?P<address>\S+)")


@dataclass(frozen=True, slots=True)
class Config:
    """All settings of ``raftd run``.

    A field's name is also its key in the TOML file and, in capitals after ``RAFTD_``, its environment variable.

    Attributes:
        data_dir: directory with the node's identity, log, blobs and captured output. ``raftd init`` creates it; a
            worker can create it when it starts.
        role: ``member`` (holds the log and executes tasks) or ``worker`` (only executes tasks).
        join: for a worker: addresses of some members. The worker asks them for the leader and for the other members.
        peers: for a member: current addresses of other members, each as ``NAME=STORE_ID@HOST:PORT``. Needed only if
            they changed while this node was down.
        store_id: the store id that ``data_dir`` must have, and that a new worker gets. None accepts any.
        name: the node name that ``data_dir`` must have. Empty accepts any.
        cluster_id: the cluster id that ``data_dir`` must have. None accepts any.
        listen: ``host:port`` on which gRPC is served. A member also listens on ``connection_port`` of this port.
        advertise: ``host:port`` under which other nodes reach this node. Empty means the same as ``listen``.
        slots: how many attempts run at the same time.
        allow: task kinds that only run if they are named here (``shell``, ``python``), or ``all``.
        labels: pairs of text that describe the node. A task can require them.
        token_file: file with the token that every call must carry. None means that no token is needed.
        join_file: the join file from which this node gets its certificates, and which a member needs at each start.
            None if the cluster is not encrypted. Only ``raftd run --join-file`` sets it.
        certificate_s: how long the certificates that this node signs are valid, in seconds. 0 means a year for members,
            and a day for workers.
        one_machine: whether all nodes of the cluster run on this machine. Then they all sleep when it does, so this
            time does not count for leases. ``raftctl cluster up`` sets it. Listening on loopback does not prove it.
        fault_injection: whether this node accepts ``Admin.SetFaults``, which simulates network partitions.
        insecure: whether to serve on an address that is not loopback, although nothing is encrypted.
        tick_ms: length of one tick of Raft's clock, in milliseconds.
        heartbeat_ticks: ticks between two heartbeats of a leader.
        election_ticks: shortest election timeout, in ticks. Each timeout is drawn at random from election_ticks to
            2 x election_ticks - 1 ticks (Raft paper, section 5.2).
        vote_delay_ms: how long each message of an election is held back, so that people can watch it. An election takes
            four times as long.
        segment_bytes: size of one log segment, in bytes; allocated when the segment is created.
        snapshot_entries: a snapshot is taken when this many entries were applied since the last one.
        snapshot_log_bytes: a snapshot is also taken when those entries have this many bytes.
        kept_entries: how many entries before a snapshot stay in the log, for followers that lack only the latest
            entries.
        comparison_s: the leader lets all nodes compare their states after this many seconds; 0 for never.
        trace: file that receives one line of JSON for each step of the Raft core. None writes no trace.
        slot_nice: CPU priority of the slots (0 to 19; a higher number means a lower priority), so that tasks do not
            delay heartbeats.
        stop_grace_ms: time between SIGTERM and SIGKILL when an attempt is stopped, in milliseconds.
        output_limit_bytes: how much of an attempt's stdout and of its stderr is kept. If there is more, the middle is
            left out.
        unread_output_bytes: how much of a complete output (``raftctl run``) is kept until its client has read it. Then
            the program waits.
        task_cpu_ms, task_memory_bytes, task_file_bytes, task_output_bytes, task_processes: limits of one attempt; an
            attempt that exceeds one is ended (docs/writing-tasks.md). 0 means no limit. ``task_output_bytes`` limits
            all that is written to stdout and stderr, including what ``output_limit_bytes`` leaves out.
        log_file: file for this node's own log messages. None means stderr.
        log_file_bytes: size at which the log file is replaced by a new one; one old file is kept.
        log_level: debug, info, warning or error.
        log_format: text, or json for one JSON object per line (docs/monitoring.md).
        metrics: ``host:port`` on which Prometheus can read the metrics of this node. Empty means that it has none.
    """

    data_dir: Path
    role: str = "member"
    join: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    store_id: int | None = None
    name: str = ""
    cluster_id: int | None = None
    listen: str = f"127.0.0.1:{DEFAULT_PORT}"
    advertise: str = ""
    slots: int = 1
    allow: tuple[str, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    token_file: Path | None = None
    join_file: Path | None = None
    certificate_s: int = 0
    one_machine: bool = False
    fault_injection: bool = False
    insecure: bool = False
    tick_ms: int = 50
    heartbeat_ticks: int = 9
    election_ticks: int = 20
    vote_delay_ms: int = 0
    segment_bytes: int = 16 * 1024 * 1024
    snapshot_entries: int = 20_000
    snapshot_log_bytes: int = 64 * 1024 * 1024
    kept_entries: int = 5_000
    comparison_s: int = 600
    trace: Path | None = None
    slot_nice: int = 5
    stop_grace_ms: int = 5_000
    output_limit_bytes: int = 1024 * 1024
    unread_output_bytes: int = 256 * 1024 * 1024
    task_cpu_ms: int = 0
    task_memory_bytes: int = 0
    task_file_bytes: int = 0
    task_output_bytes: int = 0
    task_processes: int = 0
    log_file: Path | None = None
    log_file_bytes: int = 16 * 1024 * 1024
    log_level: str = "info"
    log_format: str = "text"
    metrics: str = ""

    @property
    def address(self) -> str:
        """The ``host:port`` under which other nodes reach this node."""
        return self.advertise or self.listen


def hex_id(source: str, value: Any) -> int:
    """Parse the id of a cluster or a store. ``source`` is the name of the flag or setting, for the error.

    Raises:
        ConfigError: the value is not 1 to 16 hex digits, or it is 0.
    """
    text = _text(source, value)
    if not re.fullmatch(r"[0-9a-fA-F]{1,16}", text) or not int(text, 16):
        raise ConfigError(f"{source} {text[:MAX_TEXT_CHARS]!r} must be 1 to 16 hex digits, and not 0")
    return int(text, 16)


def check_name(source: str, name: str) -> str:
    """Return ``name`` if a node can have it.

    Raises:
        ConfigError: the name does not match ``NAME``.
    """
    if not re.fullmatch(NAME, name):
        raise ConfigError(
            f"{source} {name[:MAX_TEXT_CHARS]!r} is not a valid name: use at most 64 letters, digits, dots, dashes and "
            "underscores, and begin with a letter or digit"
        )
    return name


def split_reachable_address(source: str, address: str) -> tuple[str, int]:
    """Split the ``host:port`` at which other nodes reach a node. Port 0 (any free port) is not allowed.

    Raises:
        ConfigError: the port is 0, or too high for ``connection_port``, or the address has another form or is too long.
    """
    host, port = split_address(address)
    if len(address) > MAX_TEXT_CHARS:
        raise ConfigError(f"{source}: an address can have at most {MAX_TEXT_CHARS} characters")
    if not port or connection_port(port) > MAX_PORT:
        raise ConfigError(
            f"{source} = {address}: a node needs a fixed port, and also the port that is {connection_port(0)} higher",
            try_=f"use a port from 1 to {MAX_PORT - connection_port(0)}",
        )
    return host, port


def parse_member(source: str, text: str) -> tuple[str, int, str]:
    """Parse ``NAME=STORE_ID@HOST:PORT`` into a name, a store id and an address.

    Raises:
        ConfigError: the text has another form, or the port is 0.
    """
    match = _MEMBER.fullmatch(text)
    if match is None:
        raise ConfigError(f"{source} {text!r} is not of the form NAME=STORE_ID@HOST:PORT")
    host, _ = split_reachable_address(f"{source} {match['name']}", match["address"])
    if _is_any_address(host):
        raise ConfigError(
            f"{source} {text} does not tell other nodes which address to call",
            try_=f"replace {host} by the name or an address of the machine of {match['name']}",
        )
    return match["name"], hex_id("store id", match["store"]), match["address"]


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach ``host``."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _is_any_address(host: str) -> bool:
    """Return whether ``host`` stands for all addresses of a machine. Programs can listen on it, but not call it."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def _integer(low: int, high: int) -> Callable[[str, Any], int]:
    def parse(name: str, value: Any) -> int:
        if isinstance(value, bool) or not isinstance(value, int | str):
            raise ConfigError(f"{name} = {value!r} is not a whole number")
        try:
            number = int(value)
        except ValueError:
            raise ConfigError(f"{name} = {value!r} is not a whole number") from None
        if not low <= number <= high:
            raise ConfigError(f"{name} = {number} must be from {low} to {high}")
        return number

    return parse


def _boolean(name: str, value: Any) -> bool:
    if isinstance(value, bool):
        return value
    known = {
        "1": True,
        "true": True,
        "yes": True,
        "on": True,
        "0": False,
        "false": False,
        "no": False,
        "off": False,
    }
    if isinstance(value, str) and value.lower() in known:
        return known[value.lower()]
    raise ConfigError(f"{name} = {value!r} must be true or false")


def _text(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise ConfigError(f"{name} = {value!r} is not text")
    return value


def _path(name: str, value: Any) -> Path:
    if isinstance(value, Path):
        return value
    text = _text(name, value)
    if not text:
        raise ConfigError(f"{name} is empty")
    return Path(text).expanduser()


def _words(name: str, value: Any) -> tuple[str, ...]:
    if isinstance(value, str):
        return tuple(word for word in value.replace(",", " ").split() if word)
    if isinstance(value, list | tuple) and all(isinstance(word, str) for word in value):
        return tuple(word for word in value if word)
    raise ConfigError(f"{name} = {value!r} is not a list of words")


def _pairs(name: str, value: Any) -> dict[str, str]:
    if isinstance(value, Mapping):
        return {_text(name, key): _text(name, word) for key, word in value.items()}
    pairs = {}
    for word in _words(name, value):
        key, separator, text = word.partition("=")
        if not separator or not key:
            raise ConfigError(f"{name}: {word!r} is not of the form key=value")
        pairs[key] = text
    return pairs


_PARSERS: dict[str, Callable[[str, Any], Any]] = {
    "data_dir": _path,
    "role": _text,
    "join": _words,
    "peers": _words,
    "store_id": hex_id,
    "name": _text,
    "cluster_id": hex_id,
    "listen": _text,
    "advertise": _text,
    "slots": _integer(1, 1024),
    "allow": _words,
    "labels": _pairs,
    "token_file": _path,
    "certificate_s": _integer(0, 1 << 40),
    "one_machine": _boolean,
    "fault_injection": _boolean,
    "insecure": _boolean,
    "tick_ms": _integer(1, 10_000),
    "heartbeat_ticks": _integer(1, 1_000),
    "election_ticks": _integer(2, 10_000),
    "vote_delay_ms": _integer(0, 60_000),
    "segment_bytes": _integer(64 * 1024, 1 << 30),
    "snapshot_entries": _integer(1, 1 << 40),
    "snapshot_log_bytes": _integer(4096, 1 << 40),
    "kept_entries": _integer(0, 1 << 40),
    "comparison_s": _integer(0, 1 << 40),
    "trace": _path,
    "slot_nice": _integer(0, 19),
    "stop_grace_ms": _integer(0, 3_600_000),
    "output_limit_bytes": _integer(1024, 1 << 30),
    "unread_output_bytes": _integer(1024, 1 << 40),
    "task_cpu_ms": _integer(0, 1 << 40),
    "task_memory_bytes": _integer(0, 1 << 50),
    "task_file_bytes": _integer(0, 1 << 50),
    "task_output_bytes": _integer(0, 1 << 40),
    "task_processes": _integer(0, 1 << 20),
    "log_file": _path,
    "log_file_bytes": _integer(4096, 1 << 40),
    "log_level": _text,
    "log_format": _text,
    "metrics": _text,
}


REMOVED = frozenset({"lease_reads"})
"""Settings of earlier versions. They have no effect, but files that contain them must still load."""


def parse_setting(key: str, source: str, value: Any) -> Any:
    """Parse and check the value of one setting. ``source`` is the name of the flag or variable, for the error.

    Raises:
        ConfigError: the value is wrong.
    """
    return _PARSERS[key](source, value)


def load(
    flags: Mapping[str, Any],
    environment: Mapping[str, str],
    file: Path | None,
    joined: Mapping[str, Any] | None = None,
    nodes_dir: Path | None = None,
    join_file: Path | None = None,
) -> Config:
    """Combine and check all settings of a node.

    Args:
        flags: values from the command line; None means that a flag was not given.
        environment: environment variables; ``RAFTD_SLOTS`` sets ``slots``, and so on.
        file: a TOML file, or None.
        joined: settings from a join file. Each of the others overrides them.
        nodes_dir: if no data directory is given, the node uses a directory with its own name in this one.
        join_file: the join file, if it contains certificates. Then the node encrypts all its connections.

    Raises:
        ConfigError: a value is wrong, a key is unknown, or two values contradict each other.
    """
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}

    def take(key: str, value: Any, source: str) -> None:
        values[key] = parse_setting(key, source, value)
        sources[key] = source

    for key, value in (joined or {}).items():
        take(key, value, f"{key} in the join file")
    if file is not None:
        for key, value in _read_file(file).items():
            if key in REMOVED:
                continue
            if key not in _PARSERS:
                raise ConfigError(f"{file}: unknown setting {key!r}", try_=_suggest(key))
            take(key, value, f"{file}: {key}")
    for key in _PARSERS:
        variable = ENVIRONMENT_PREFIX + key.upper()
        if variable in environment:
            take(key, environment[variable], variable)
    for key, value in flags.items():
        if value is not None:
            take(key, value, "--" + key.replace("_", "-"))
    if "data_dir" not in values and nodes_dir is not None:
        values["data_dir"] = nodes_dir / values["name"]
    if "data_dir" not in values:
        raise ConfigError(
            "no data directory given", try_="raftd run --data-dir DIR (raftd init creates the directory)"
        )
    config = Config(**values, join_file=join_file)
    _check(config, {f.name: sources.get(f.name, f"the default of {f.name}") for f in fields(Config)})
    return config


def _suggest(key: str) -> str:
    """Return a hint for an unknown setting: the most similar name, or the names of all settings if none is similar."""
    close = difflib.get_close_matches(key.lower().replace("-", "_"), _PARSERS, n=1, cutoff=0.75)
    return f"did you mean {close[0]}?" if close else f"the settings are {', '.join(_PARSERS)}"


def _read_file(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(file.read_text(encoding="utf-8"))
    except OSError as error:
        raise ConfigError(f"cannot read the settings file {file}: {error.strerror}") from None
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{file} is not valid TOML: {error}") from None


def _check_addresses(config: Config, sources: Mapping[str, str]) -> None:
    """Raise ConfigError if others could not reach this node, or could control it without a token."""
    for key in ("listen", "advertise"):
        address = getattr(config, key)
        if not address:
            continue
        host, _ = split_reachable_address(sources[key], address)
        if is_loopback(host) or config.join_file is not None:
            continue
        if not config.insecure:
            raise ConfigError(
                f"{sources[key]} = {address} is not a loopback address, and without a join file, nothing is encrypted",
                try_="raftctl cluster prepare writes join files. Or use 127.0.0.1, or add --insecure if everyone on "
                "that network may read and control this node",
            )
        if config.token_file is None:
            raise ConfigError(
                f"{sources[key]} = {address}: without a token, everyone on that network could run programs as the user "
                "of this node",
                try_="add --token-file FILE, with the same secret on all nodes: head -c 24 /dev/urandom | base64 >FILE",
            )
    host, port = split_address(config.address)
    if _is_any_address(host):
        raise ConfigError(
            f"{sources['advertise' if config.advertise else 'listen']} = {config.address} does not tell other nodes "
            "which address to call",
            try_=f"add --advertise HOST:{port}, with the name or an address of this machine",
        )


def _check(config: Config, sources: Mapping[str, str]) -> None:
    _check_addresses(config, sources)
    if config.insecure and config.join_file is not None:
        raise ConfigError(
            f"{sources['insecure']}: a node with the join file {config.join_file} always encrypts its connections, and "
            "could not reach others without encryption",
            try_="leave out --insecure",
        )
    if config.role not in ("member", "worker"):
        raise ConfigError(f"{sources['role']} = {config.role!r} must be member or worker")
    for address in config.join:
        split_reachable_address(sources["join"], address)
    for peer in config.peers:
        parse_member(sources["peers"], peer)
    if config.join and config.role != "worker":
        raise ConfigError(
            f"{sources['join']} is only for workers, and {sources['role']} is {config.role}",
            try_="add --role worker, or run raftd init --join to become a member",
        )
    if config.election_ticks <= 2 * config.heartbeat_ticks:
        raise ConfigError(
            f"{sources['election_ticks']} = {config.election_ticks} must be more than twice "
            f"{sources['heartbeat_ticks']} = {config.heartbeat_ticks}; otherwise one lost heartbeat starts an election"
        )
    if 4 * config.vote_delay_ms >= config.election_ticks * config.tick_ms:
        raise ConfigError(
            f"{sources['vote_delay_ms']} = {config.vote_delay_ms} must be less than a quarter of the election timeout "
            f"({config.election_ticks} ticks of {config.tick_ms} ms); otherwise no election could succeed"
        )
    texts = (*config.labels.keys(), *config.labels.values())
    if len(config.labels) > MAX_LABELS or any(len(text) > MAX_TEXT_CHARS for text in texts):
        raise ConfigError(
            f"{sources['labels']}: at most {MAX_LABELS} labels, of at most {MAX_TEXT_CHARS} characters each"
        )
    if config.log_level not in ("debug", "info", "warning", "error"):
        raise ConfigError(
            f"{sources['log_level']} = {config.log_level!r} must be debug, info, warning or error"
        )
    if config.log_format not in ("text", "json"):
        raise ConfigError(f"{sources['log_format']} = {config.log_format!r} must be text or json")
    if config.metrics and not split_address(config.metrics)[1]:
        raise ConfigError(f"{sources['metrics']} = {config.metrics} needs a fixed port")
    for key in LINUX_ONLY:
        if getattr(config, key) and not sys.platform.startswith("linux"):
            raise ConfigError(f"{sources[key]}: this limit works only on Linux", try_="remove this setting")

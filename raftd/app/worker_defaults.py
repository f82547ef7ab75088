"""Defaults that a worker picks at startup: a temporary directory, free ports, a unique name and a deadline."""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import random
import re
import secrets
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from raftd.base.addresses import node_port, split_address
from raftd.base.config import NodeConfig
from raftd.base.filesystem import LockHeld, LocksUnsupported, RealFileSystem, lock_file
from raftd.base.tree_removal import remove_tree
from raftd.errors import StorageError
from raftd.slot.system.lease_clock import boottime_ms
from raftd.storage.directory import LOCK_FILE, acquire_lock

log = logging.getLogger(__name__)

FALLBACK_PORTS = range(20_000, 32_000, 2)
"""Candidates for when the default ports are taken. They lie below the ephemeral port range."""

SLURM_TIMEOUT_S = 20.0

SLURM_MARGIN_S = 10
"""A worker stops this long before its Slurm time limit, so that the job is not marked as timed out."""


@contextmanager
def apply_defaults(config: NodeConfig) -> Iterator[NodeConfig]:
    """Yield the config with free ports and a new temporary directory, unless the user has specified them.

    Raises:
        StorageError: the directory cannot be created.
    """
    if config.any_port:
        config = replace(config, listen=_free_address(config.listen))
    if not config.temporary:
        yield config
        return
    with _temporary_directory() as directory:
        yield replace(config, data_dir=directory / "data")


def with_suffix(name: str) -> str:
    """Disambiguate a name that is taken. The suffix is random, because many workers may do this concurrently."""
    return f"{name[:59]}.{secrets.token_hex(2)}"


@contextmanager
def _temporary_directory() -> Iterator[Path]:
    """Yield a locked temporary directory, after cleaning up those left behind by killed workers."""
    # $TMPDIR may be on a shared file system whose locks are local to each host. Hostnames never contain "_".
    prefix = f"raftd-{socket.gethostname()}_worker_"
    with ExitStack() as stack:
        try:
            for path in Path(tempfile.gettempdir()).glob(f"{prefix}*"):
                _remove_if_unused(path)
            directory = Path(tempfile.mkdtemp(prefix=prefix))
            stack.callback(remove_tree, directory)
            stack.callback(acquire_lock(RealFileSystem(), str(directory)).release)
        except OSError as error:
            raise StorageError(
                f"cannot create a temporary directory: {error}", hint="set TMPDIR, or add --data-dir"
            ) from None
        yield directory


def _remove_if_unused(directory: Path) -> None:
    with suppress(OSError, LockHeld, LocksUnsupported):
        # A worker writes its pid only after taking the lock, so an empty lock file means that it is still starting.
        if directory.lstat().st_uid == os.getuid() and (directory / LOCK_FILE).stat().st_size:
            os.close(lock_file(str(directory / LOCK_FILE), os.O_RDONLY, fcntl.LOCK_SH))
            remove_tree(directory)


def _free_address(preferred: str) -> str:
    """Return ``preferred`` if both its ports are free, or else the same host with a free pair of ports."""
    host, first_port = split_address(preferred)
    for port in (first_port, *random.sample(FALLBACK_PORTS, 100)):
        if not _is_in_use(host, port) and not _is_in_use(host, node_port(port)):
            return f"{preferred.rpartition(':')[0]}:{port}"
    return preferred


def _is_in_use(host: str, port: int) -> bool:
    """Return whether a port is in use. The server reports any other error when it binds."""
    try:
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def deadline_ms(config: NodeConfig) -> int:
    """Return the worker's deadline: the earlier of ``--time-limit`` and the Slurm time limit, or 0 for none."""
    deadlines = [boottime_ms() + config.time_limit] if config.time_limit else []
    if (remaining_s := _slurm_remaining_s()) is not None:
        deadlines.append(boottime_ms() + 1000 * max(0, remaining_s - SLURM_MARGIN_S))
    return min(deadlines, default=0)


def _slurm_remaining_s() -> int | None:
    """Return the Slurm job's remaining time, or None if there is no job or no limit."""
    if not (job := os.environ.get("SLURM_JOB_ID")):
        return None
    command = ("squeue", "--noheader", f"--jobs={job}", "--format=%A %L")
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=SLURM_TIMEOUT_S, check=False)
        output = result.stdout + result.stderr
    except (OSError, subprocess.TimeoutExpired) as error:
        output = str(error)
    # For the last job of an array, squeue lists its siblings too.
    if match := re.search(rf"(?m)^{re.escape(job)} (?:(\d+)-)?(?:(\d+):)?(\d+):(\d+)$", output):
        days, hours, minutes, seconds = (int(part or 0) for part in match.groups())
        return ((days * 24 + hours) * 60 + minutes) * 60 + seconds
    if f"{job} UNLIMITED" in output:
        return None
    # Recent Slurm versions set this variable, which also works in containers without squeue.
    if (end := os.environ.get("SLURM_JOB_END_TIME", "")).isdecimal():
        return int(end) - int(time.time())
    log.warning("no end time from squeue for job %s; only --time-limit applies: %s", job, output.strip())
    return None

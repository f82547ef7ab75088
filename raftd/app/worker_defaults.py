"""What a worker chooses itself if it has no options: its directory, its ports, another name, and when it ends."""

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
from raftd.errors import StorageError
from raftd.slot.syscalls import boottime_ms
from raftd.slot.work_dirs import remove_tree
from raftd.storage.directory import LOCK_FILE, take_lock

log = logging.getLogger(__name__)

FALLBACK_PORTS = range(20_000, 32_000, 2)
"""Where to look for free ports. Outgoing connections get higher ones."""

SLURM_TIMEOUT_S = 20.0

SLURM_MARGIN_S = 10
"""A worker stops this long before Slurm would end its job, so that the job does not count as timed out."""


@contextmanager
def apply_defaults(config: NodeConfig) -> Iterator[NodeConfig]:
    """Yield the settings with free ports and a new temporary directory, if the user has not chosen others.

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
    """Return a name for a worker whose own is taken. It is random, because many workers may choose one at once."""
    return f"{name[:59]}.{secrets.token_hex(2)}"


@contextmanager
def _temporary_directory() -> Iterator[Path]:
    """Yield a new directory, which is locked until it is deleted. First delete those of workers that were killed."""
    # Machines may share $TMPDIR, on a file system whose locks other machines do not see. No host name contains "_".
    prefix = f"raftd-{socket.gethostname()}_worker_"
    with ExitStack() as stack:
        try:
            for old in Path(tempfile.gettempdir()).glob(f"{prefix}*"):
                _remove_if_unused(old)
            directory = Path(tempfile.mkdtemp(prefix=prefix))
            stack.callback(remove_tree, directory)
            stack.callback(take_lock(RealFileSystem(), str(directory)).release)
        except OSError as error:
            raise StorageError(
                f"cannot create a temporary directory: {error}", try_="set TMPDIR, or add --data-dir"
            ) from None
        yield directory


def _remove_if_unused(directory: Path) -> None:
    with suppress(OSError, LockHeld, LocksUnsupported):
        # A worker writes its pid into the file after it has locked it. So an empty file belongs to one that starts.
        if directory.lstat().st_uid == os.getuid() and (directory / LOCK_FILE).stat().st_size:
            os.close(lock_file(str(directory / LOCK_FILE), os.O_RDONLY, fcntl.LOCK_SH))
            remove_tree(directory)


def _free_address(preferred: str) -> str:
    """Return this address if both of its ports are free, and otherwise one with other ports."""
    host, first = split_address(preferred)
    for port in (first, *random.sample(FALLBACK_PORTS, 100)):
        if not _is_in_use(host, port) and not _is_in_use(host, node_port(port)):
            return f"{preferred.rpartition(':')[0]}:{port}"
    return preferred


def _is_in_use(host: str, port: int) -> bool:
    """Return whether a port is in use. The server reports all other errors when it tries to listen."""
    try:
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def ends_ms(config: NodeConfig) -> int:
    """Return the value of ``NodeConfig.ends_ms``: the end of ``--time-limit`` or of the Slurm job, whichever is first."""
    deadlines = [boottime_ms() + config.time_limit] if config.time_limit else []
    if (left_s := _slurm_remaining_s()) is not None:
        deadlines.append(boottime_ms() + 1000 * max(0, left_s - SLURM_MARGIN_S))
    return min(deadlines, default=0)


def _slurm_remaining_s() -> int | None:
    """Return how long the Slurm job of this process may still run; None without a job or a limit."""
    if not (job := os.environ.get("SLURM_JOB_ID")):
        return None
    command = ("squeue", "--noheader", f"--jobs={job}", "--format=%A %L")
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=SLURM_TIMEOUT_S, check=False)
        output = result.stdout + result.stderr
    except (OSError, subprocess.TimeoutExpired) as error:
        output = str(error)
    # If this is the last job of an array, there is also a line for each of the others.
    if match := re.search(rf"(?m)^{re.escape(job)} (?:(\d+)-)?(?:(\d+):)?(\d+):(\d+)$", output):
        days, hours, minutes, seconds = (int(part or 0) for part in match.groups())
        return ((days * 24 + hours) * 60 + minutes) * 60 + seconds
    if f"{job} UNLIMITED" in output:
        return None
    # Newer versions of Slurm set this variable. It is also there in a container without the commands of Slurm.
    if (end := os.environ.get("SLURM_JOB_END_TIME", "")).isdecimal():
        return int(end) - int(time.time())
    log.warning("no end time from squeue for job %s; only --time-limit applies: %s", job, output.strip())
    return None

"""Best-effort state shared between commands: the ``last`` submission, and the cached leader address.

A submission is recorded for its process and each ancestor up to the session leader, and ``last`` is the record of the
nearest one. So a terminal sees what its scripts submitted, but concurrent scripts each see their own. Pids can be
reused, so the key includes the process's start time.

``$XDG_STATE_HOME/raftctl/_last`` holds one small file per process and cluster. If it is inaccessible, ``last`` falls
back to the user's most recent submission from anywhere.

The cached leader saves each command a discovery, which is slow if a machine is down. It only reorders addresses that
the command already knows, so it cannot leak a token to another cluster.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence
from pathlib import Path

from raftctl.discovery.process import list_ancestry
from raftctl.discovery.target import state_home
from raftd.base.bounded_read import read_small
from raftd.base.durability import make_directories
from raftd.base.replacing import replacing
from raftd.errors import RaftdError
from raftd.spec.attempt_ids import ATTEMPT_ID_VARIABLE

_LEADER_FILE = "_leader"


def save_submission(cluster: str, task_id: str, request_id: str) -> Sequence[Path]:
    """Record this process's latest submission. Return the files, if they were written.

    Args:
        cluster: the cluster's name or address.
        task_id: the first task's id. A retry appends the other jobs and tasks that it requeued: ``t2,j2,t9``.
    """
    with contextlib.suppress(OSError, RaftdError):  # the task was accepted, so the command must not fail
        directory = state_home() / "_last"
        make_directories(directory, 0o700)
        _remove_stale(directory)
        files = _list_files(cluster)
        for file in files:
            with replacing(file, durable=False) as stream:  # a reboot ends the session
                stream.write(_encode(task_id, request_id))
        return files
    return ()


def overwrite_submission(file: Path, task_id: str, request_id: str) -> bool:
    """Update a file from `save_submission` in place, which is much faster. Return whether one write could do that."""
    data = _encode(task_id, request_id)
    with contextlib.suppress(OSError), open(file, "r+b", buffering=0) as stream:
        return os.fstat(stream.fileno()).st_size == len(data) and stream.write(data) == len(data)
    return False


def load_submission(cluster: str) -> tuple[str, str]:
    """Return the task id and request id saved for this process or its nearest ancestor, or empty strings."""
    with contextlib.suppress(OSError, RaftdError, ValueError):
        for file in _list_files(cluster):
            with contextlib.suppress(FileNotFoundError):
                attempt_id, task_id, request_id = read_small(file).decode().split(" ", 2)
                if attempt_id == _get_attempt_id():
                    return task_id, request_id
    return "", ""


def save_leader(address: str) -> None:
    """Cache the leader's address, or clear it with an empty string. It is only a hint, so clusters share one file."""
    with contextlib.suppress(OSError, RaftdError):  # best effort
        make_directories(state_home(), 0o700)
        with replacing(state_home() / _LEADER_FILE, durable=False) as stream:  # only a hint
            stream.write(address.encode())


def load_leader() -> str:
    """Return the cached leader address, or an empty string. It may belong to another cluster."""
    with contextlib.suppress(OSError, RaftdError, UnicodeDecodeError):
        return read_small(state_home() / _LEADER_FILE).decode()
    return ""


def _encode(task_id: str, request_id: str) -> bytes:
    return f"{_get_attempt_id()} {task_id} {request_id}".encode()


def _get_attempt_id() -> str:
    """Return the attempt that this process belongs to, if any. A slot's successive tasks share a session."""
    return os.environ.get(ATTEMPT_ID_VARIABLE, "")


def _list_files(cluster: str) -> list[Path]:
    """Return the state files of this process and its ancestors, nearest first."""
    directory, suffix = state_home() / "_last", _get_host_suffix()
    names = {
        process.pid: _to_file_name(f"{process.started}-{cluster}") + suffix for process in list_ancestry()
    }
    return [directory / f"{pid}-{name}" for pid, name in names.items()]


def _get_host_suffix() -> str:
    return "@" + _to_file_name(os.uname().nodename)


def _to_file_name(text: str) -> str:
    return re.sub(r"[^\w.-]", "_", text)


def _remove_stale(directory: Path) -> None:
    """Delete the files of this host's processes that have exited. Other hosts may share the home directory."""
    for file in directory.glob(f"[0-9]*{_get_host_suffix()}"):
        try:
            os.kill(int(file.name.partition("-")[0]), 0)
        except (ProcessLookupError, ValueError):
            file.unlink(missing_ok=True)
        except PermissionError:
            continue  # another user's process reused the pid; a later sweep removes the file

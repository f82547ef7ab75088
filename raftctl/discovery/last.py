"""Best-effort state shared between commands: each terminal's ``last`` submission, and the cached leader address.

A terminal is identified by its POSIX session. Every window, pane and SSH login has its own, and scripts without a
terminal have one too. Session ids are pids and can be reused, so the key includes the session leader's start time.

``$XDG_STATE_HOME/raftctl/_last`` holds one small file per session and cluster. If it is inaccessible, ``last`` falls
back to the user's most recent submission from anywhere.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from raftctl.discovery.process import identify
from raftctl.discovery.target import state_home
from raftd.base.bounded_read import read_small
from raftd.base.durability import make_directories
from raftd.base.paths import exists
from raftd.base.replacing import replacing
from raftd.errors import RaftdError

_LEADER_FILE = "_leader"


def save_submission(cluster: str, task_id: str, request_id: str) -> Path | None:
    """Record this session's latest submission. Return the file, if one was written.

    Args:
        cluster: the cluster's name or address.
        task_id: the first task's id. A retry appends the other jobs and tasks that it requeued: ``t2,j2,t9``.
    """
    with contextlib.suppress(OSError, RaftdError):  # the task was accepted, so the command must not fail
        file = _session_path(cluster)
        if file is None:
            return None
        if not exists(file):
            make_directories(file.parent, 0o700)
            _remove_stale(file.parent)
        with replacing(file, durable=False) as stream:  # a reboot ends the session
            stream.write(f"{task_id} {request_id}".encode())
        return file
    return None


def overwrite_submission(file: Path, task_id: str, request_id: str) -> bool:
    """Update a file from `save_submission` in place, which is much faster. Return whether one write could do that."""
    data = f"{task_id} {request_id}".encode()
    with contextlib.suppress(OSError), open(file, "r+b", buffering=0) as stream:
        return os.fstat(stream.fileno()).st_size == len(data) and stream.write(data) == len(data)
    return False


def load_submission(cluster: str) -> tuple[str, str]:
    """Return the task id and request id saved for this session, or empty strings."""
    with contextlib.suppress(OSError, RaftdError, UnicodeDecodeError):
        file = _session_path(cluster)
        if file is not None:
            task_id, _, request_id = read_small(file).decode().partition(" ")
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


def _session_path(cluster: str) -> Path | None:
    """Return this session's state file, or None without a session or inside a task."""
    session = os.getsid(0)
    if not session or "RAFTD_PRIORITY" in os.environ:
        return None
    session_leader = identify(session)
    started = "" if session_leader is None else session_leader.started
    name = re.sub(r"[^\w.-]", "_", f"{started}-{cluster}")
    return state_home() / "_last" / f"{session}-{name}"


def _remove_stale(directory: Path) -> None:
    """Delete the files of sessions whose leader has exited."""
    for file in directory.iterdir():
        try:
            os.kill(int(file.name.partition("-")[0]), 0)
        except (ProcessLookupError, ValueError):
            file.unlink(missing_ok=True)
        except PermissionError:
            continue  # another user's process reused the pid; a later sweep removes the file

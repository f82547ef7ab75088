"""State that commands share: the last submission of this terminal, and the last known leader.

The word ``last`` of the command line means this submission.

A terminal is recognized by its session: all processes that were started in it have the same one, and each window, pane
and ssh login has its own. A script without a terminal has a session, too. The number of a session is the pid of its
first process. Pids are used again, so the start time of this process belongs to the key.

There is one small file for each terminal and cluster, in ``$XDG_STATE_HOME/raftctl/_last``. If it cannot be written or
read, ``last`` means the last thing that the user has submitted anywhere.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from raftctl.discovery.process import identify
from raftctl.discovery.target import state_home
from raftctl.errors import CliError
from raftd.base.bounded_read import read_small
from raftd.base.replacing import replacing

_LEADER_FILE = "_leader"


def save_submission(cluster: str, task_id: str, request_id: str) -> None:
    """Store what was submitted from this terminal: the id of its first task, and its request id.

    Args:
        cluster: the name or the address of the cluster.
        task_id: for a retry that has brought back tasks, also their range: ``t11,t12-t13``.
    """
    with contextlib.suppress(OSError, CliError):  # the task was accepted, so the command must not fail
        file = _session_path(cluster)
        if file is None:
            return
        if not file.exists():
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            _remove_stale(file.parent)
        with replacing(file) as stream:
            stream.write(f"{task_id} {request_id}".encode())


def load_submission(cluster: str) -> tuple[str, str]:
    """Return the arguments of the last `save_submission` from this terminal; empty strings if there is none."""
    with contextlib.suppress(OSError, CliError, UnicodeDecodeError):
        file = _session_path(cluster)
        if file is not None:
            task_id, _, request_id = read_small(file).decode().partition(" ")
            return task_id, request_id
    return "", ""


def save_leader(address: str) -> None:
    """Store the address of the leader, or an empty one. It is only a hint, so all clusters share one file."""
    with contextlib.suppress(OSError, CliError):  # the hint is optional, so the command must not fail
        state_home().mkdir(mode=0o700, parents=True, exist_ok=True)
        with replacing(state_home() / _LEADER_FILE) as stream:
            stream.write(address.encode())


def load_leader() -> str:
    """Return the argument of the last `save_leader`; empty if there is none. It can belong to another cluster."""
    with contextlib.suppress(OSError, CliError, UnicodeDecodeError):
        return read_small(state_home() / _LEADER_FILE).decode()
    return ""


def _session_path(cluster: str) -> Path | None:
    """Return the file of this terminal. None if there is no session, or if this process belongs to a task."""
    session = os.getsid(0)
    if not session or "RAFTD_PRIORITY" in os.environ:
        return None
    session_leader = identify(session)
    started = "" if session_leader is None else session_leader.started
    name = re.sub(r"[^\w.-]", "_", f"{started}-{cluster}")
    return state_home() / "_last" / f"{session}-{name}"


def _remove_stale(directory: Path) -> None:
    """Remove the files of terminals that were closed."""
    for file in directory.iterdir():
        try:
            os.kill(int(file.name.partition("-")[0]), 0)
        except (ProcessLookupError, ValueError):
            file.unlink(missing_ok=True)
        except PermissionError:
            continue  # the process of another user: its pid was used again, and this file is removed later

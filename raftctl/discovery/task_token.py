"""Reads the access token that a node gives to a task."""

import os

from raftd.errors import InvalidRequest
from raftd.spec.task_variables import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE

_MAX_BYTES = 4096


def read_task_token() -> str:
    """Return RAFTCTL_TOKEN, or else the contents of RAFTCTL_TOKEN_FILE, or else "".

    The result changes with each attempt that this process runs.

    Raises:
        InvalidRequest: the file is unreadable.
    """
    if (token := os.environ.get(TOKEN_VARIABLE, "")) or not (path := os.environ.get(TOKEN_FILE_VARIABLE)):
        return token.strip()
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read(_MAX_BYTES).decode("latin-1").strip()
    except OSError as error:
        raise InvalidRequest(
            f"cannot read the task's token from {path}: {error.strerror}",
            f'in a container or another account, pass {TOKEN_VARIABLE}="$(cat "${TOKEN_FILE_VARIABLE}")"',
        ) from None

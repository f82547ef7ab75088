"""The user who runs this program."""

from __future__ import annotations

import getpass
import os
from functools import cache


@cache
def current_user() -> str:
    """Return the name of the user who runs this program; the user's number if it has no name."""
    try:
        name = getpass.getuser()
    except (KeyError, OSError):  # common in containers: the user id has no name
        name = str(os.getuid())
    return name.encode(errors="replace").decode()  # LOGNAME may contain any bytes

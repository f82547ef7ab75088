"""Lookup of the current OS user."""

from __future__ import annotations

import getpass
import os
from functools import cache


@cache
def current_user() -> str:
    """Return the current user name, falling back to the numeric uid."""
    try:
        name = getpass.getuser()
    except (KeyError, OSError):  # no passwd entry, which is common in containers
        name = str(os.getuid())
    return name.encode(errors="replace").decode()  # LOGNAME may contain any bytes

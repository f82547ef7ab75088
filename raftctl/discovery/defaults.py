"""The defaults of the command line: a settings file of the user, and environment variables.

An option overrides the variable, which overrides the file ``$XDG_CONFIG_HOME/raftctl/config.toml``::

    cluster = "test"
    output = "wide"
    timeout = "30s"
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from raftctl.errors import UsageError
from raftd.base.reading import decode, read_small
from raftd.base.replacing import replacing

NAMES = ("cluster", "output", "timeout")
"""The settings. Each can also be set with an environment variable, such as ``RAFTCTL_OUTPUT``."""


class Setting(NamedTuple):
    """The value of a setting, and where it comes from: a variable or the file."""

    value: str
    source: str


def config_file() -> Path:
    """Return the path of the settings file, which may not exist."""
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(home) / "raftctl" / "config.toml"


def setting(name: str) -> Setting | None:
    """Return a setting; None if neither the variable nor the file has it. Raises UsageError if the file is invalid."""
    variable = f"RAFTCTL_{name.upper()}"
    if value := os.environ.get(variable):
        return Setting(value, variable)
    value = read_file().get(name, "")
    return Setting(value, str(config_file())) if value else None


def read_file() -> Mapping[str, str]:
    """Return the contents of the settings file; empty if there is none. Raises UsageError if it is invalid."""
    path = config_file()
    try:
        found = decode(read_small(path), dict[str, Any], toml=True)
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except ValueError as error:
        raise UsageError(f"{path} is not valid TOML: {error}", 'cluster = "test"') from None
    for name, value in found.items():
        if name not in NAMES:
            raise UsageError(f"there is no setting {name!r} in {path}", f"one of: {', '.join(NAMES)}")
        if not isinstance(value, str):
            raise UsageError(f"{name} in {path} must be text in quotes", f'{name} = "{value}"')
    return found


def write_setting(name: str, value: str) -> None:
    """Change a setting in the file; an empty value removes it. Other lines, such as comments, are kept."""
    path = config_file()
    lines = path.read_text(encoding="utf-8").splitlines() if read_file() or path.exists() else []
    kept = [line for line in lines if not re.match(rf"\s*{name}\s*=", line)]
    if value:
        kept.append(f"{name} = {json.dumps(value)}")
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as file:
        file.write("".join(f"{line}\n" for line in kept).encode())

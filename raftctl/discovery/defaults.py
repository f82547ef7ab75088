"""User defaults for the CLI, from environment variables and the configuration file.

Flags override environment variables, which override ``$XDG_CONFIG_HOME/raftctl/config.toml``::

    cluster = "test"
    output = "wide"
    timeout = "30s"

    [test]
    cwd = "."
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from raftd.base.bounded_read import decode, read_small
from raftd.base.durability import make_directories
from raftd.base.paths import exists
from raftd.base.replacing import replacing
from raftd.base.text_files import decode_text
from raftd.errors import InvalidRequest

SETTING_NAMES = ("cluster", "output", "timeout")
"""Each setting has a matching environment variable, such as ``RAFTCTL_OUTPUT``."""


class Setting(NamedTuple):
    """A setting's value and its source: an environment variable name or a file path."""

    value: str
    source: str


class TaskDefaults(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Per-cluster defaults for ``--cwd`` and ``--inherit-env``, in a table keyed by cluster name or join file."""

    cwd: str = ""
    inherit_env: tuple[str, ...] = ()


_TABLE_HINT = 'a [NAME] or ["~/anna.join"] table with only cwd = "." and inherit_env = ["PATH"]'


def config_file() -> Path:
    """Return the configuration file's path, which need not exist."""
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(home) / "raftctl" / "config.toml"


def get_setting(name: str) -> Setting | None:
    """Look up a setting, or return None if it is unset. Raises InvalidRequest if the configuration file is invalid."""
    variable = f"RAFTCTL_{name.upper()}"
    if value := os.environ.get(variable):
        return Setting(value, variable)
    value = read_file().get(name, "")
    return Setting(value, str(config_file())) if value else None


def task_defaults(cluster: str, join_file: str) -> TaskDefaults:
    """Return the task defaults for `join_file` or, if that is empty, for the named cluster."""
    for heading, table in read_file().items():
        path = os.path.realpath(os.path.expanduser(heading))
        if isinstance(table, TaskDefaults) and (
            path == os.path.realpath(join_file) if join_file else heading == cluster
        ):
            return table
    return TaskDefaults()


def read_file() -> Mapping[str, Any]:
    """Parse the configuration file, treating a missing one as empty. Raises InvalidRequest if it is invalid."""
    path = config_file()
    try:
        config = decode(read_small(path), dict[str, Any], toml=True)
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except ValueError as error:
        raise InvalidRequest(f"{path} is not valid TOML: {error}", 'cluster = "test"') from None
    for name, value in config.items():
        if name not in SETTING_NAMES and isinstance(value, dict) and name.isprintable():
            try:
                config[name] = msgspec.convert(value, TaskDefaults)
            except msgspec.ValidationError as error:
                raise InvalidRequest(f"invalid table {name!r} in {path}: {error}", _TABLE_HINT) from None
        elif name not in SETTING_NAMES:
            raise InvalidRequest(
                f"unknown setting {name!r} in {path}", f"one of: {', '.join(SETTING_NAMES)}; or {_TABLE_HINT}"
            )
        elif not isinstance(value, str):
            raise InvalidRequest(f"{name} in {path} must be a quoted string", f'{name} = "{value}"')
    return config


def write_setting(name: str, value: str) -> None:
    """Update a setting in the file, preserving comments and other lines. An empty value removes it."""
    path = Path(os.path.realpath(config_file()))  # write through a symlink
    lines = decode_text(read_small(path)).splitlines() if read_file() or exists(path) else []
    new_lines = [line for line in lines if not re.match(rf"\s*{name}\s*=", line)]
    if value:
        first_table = next(
            (index for index, line in enumerate(new_lines) if line.lstrip().startswith("[")), len(new_lines)
        )
        new_lines.insert(first_table, f"{name} = {json.dumps(value, ensure_ascii=False)}")
    make_directories(path.parent)
    with replacing(path) as file:
        file.write("".join(f"{line}\n" for line in new_lines).encode())

"""Installation hints for optional packages.

A hint installs an extra's requirements, not the extra. The project's source directory may be gone or hold another
version, and ``uv tool install`` would drop the other extra.
"""

import sys
from pathlib import Path

from raftd.base.paths import exists

INSTALLATIONS = "raft-scheduler"
"""The directory of ``--install`` in a host's ``$XDG_DATA_HOME``. It is not ``raftd``, which holds the node data."""

_REQUIREMENTS = {"mitsuba": "mitsuba>=3.7", "starlette": "starlette>=0.46", "uvicorn": "uvicorn>=0.34"}
"""The ``render`` and ``web`` extras in pyproject.toml."""


def is_installed_copy() -> bool:
    """Return whether ``--install`` created this process's environment, which must then never be modified."""
    return Path(sys.prefix).parent.match(f"{INSTALLATIONS}/builds")


def install_hint(*packages: str) -> str:
    """Return a shell command that adds packages to this process's environment, which need not be activated."""
    # Lazy: slots rarely need these imports.
    import shlex
    from importlib.util import find_spec

    prefix = Path(sys.prefix)
    if is_installed_copy():
        return f"install {' and '.join(packages)} where you ran --install"
    if exists(prefix / "pipx_metadata.json"):
        command = ["pipx", "inject", prefix.name]
    elif find_spec("pip") is None:  # uv creates environments without pip
        command = ["uv", "pip", "install", "--python", sys.executable]
    else:
        command = [sys.executable, "-m", "pip", "install"]
    return shlex.join([*command, *(_REQUIREMENTS.get(package, package) for package in packages)])

"""Installation hints for optional packages."""

import sys
from pathlib import Path

from raftd.base.paths import exists

_REQUIREMENTS = {"mitsuba": "mitsuba>=3.7", "starlette": "starlette>=0.46", "uvicorn": "uvicorn>=0.34"}
"""The ``render`` and ``web`` extras in pyproject.toml."""


def install_hint(*packages: str) -> str:
    """Return a shell command that adds packages to this process's environment, which need not be activated."""
    # Lazy: slots rarely need these imports.
    import shlex
    from importlib.util import find_spec

    prefix = Path(sys.prefix)
    if exists(prefix / "pipx_metadata.json"):
        command = ["pipx", "inject", prefix.name]
    elif find_spec("pip") is None:  # uv creates environments without pip
        command = ["uv", "pip", "install", "--python", sys.executable]
    else:
        command = [sys.executable, "-m", "pip", "install"]
    return shlex.join([*command, *(_REQUIREMENTS.get(package, package) for package in packages)])

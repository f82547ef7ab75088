"""Installation hints must target the environment that lacks the package."""

import shlex
import sys
import tomllib
from pathlib import Path

import pytest

from raftctl.commands.dashboard.http_server import PACKAGES
from raftd.base.extras import install_hint
from raftd.render import PACKAGE
from tests.support import ROOT


@pytest.mark.parametrize(("extra", "packages"), [("render", [PACKAGE]), ("web", PACKAGES)])
def test_hint_installs_the_requirements_of_the_extra(extra: str, packages: list[str]) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert shlex.split(install_hint(*packages))[-len(packages) :] == project["optional-dependencies"][extra]


@pytest.mark.parametrize(
    ("files", "command"),
    [
        (["pip.py"], "'/my env/python' -m pip install film"),
        (["pip.py", "pipx_metadata.json"], "pipx inject raft-scheduler film"),
        ([], "uv pip install --python '/my env/python' film"),
    ],
)
def test_hint_uses_the_installer_of_the_environment(tmp_path: Path, files: list[str], command: str) -> None:
    prefix = tmp_path / "raft-scheduler"
    prefix.mkdir()
    for name in files:
        (prefix / name).touch()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "prefix", str(prefix))
        patch.setattr(sys, "executable", "/my env/python")
        patch.setattr(sys, "path", [str(prefix)])
        patch.delitem(sys.modules, "pip", raising=False)
        hint = install_hint("film")
    assert hint == command

"""A ``uv.lock`` that does not match its ``pyproject.toml`` is rejected. See also ``test_real_uv.py``."""

from pathlib import Path

import pytest

from raftctl.client.blobs.projects import list_project_files
from raftd.environment.projects import ProjectOptions
from raftd.errors import InvalidRequest
from tests.support.git import write_files

PYPROJECT = """
[project]
name = "app"
dependencies = [
    "libx==1.0", "Lib_Y[Fast] >= 2.0-RC1, <3 ; os_name == 'posix'", "common", "tool", "z @ git+ssh://git@h/z@v1",
    "wheel", "model @ https://h/model-1.whl", "series==2.*",
]
optional-dependencies = { Plot = ["plots>=3"], all = ["app[plot]"] }
[dependency-groups]
dev = ["linter", { include-group = "test" }]
test = ["runner~=8.0"]
[tool.uv]
override-dependencies = ["pinned==4+cpu"]
[tool.uv.sources]
common = { workspace = true }
tool = { git = "https://h/upstream/tool", tag = "v1" }
wheel = { path = "wheels/wheel-1.whl" }
"""

LOCK = """
[manifest]
overrides = [{ name = "pinned", specifier = "==4+cpu" }]
[[package]]
name = "app"
source = { virtual = "." }
[package.metadata]
requires-dist = [
    { name = "app", extras = ["plot"], marker = "extra == 'all'" },
    { name = "common", editable = "libs/common" },
    { name = "lib-y", extras = ["fast"], marker = "os_name == 'posix'", specifier = ">=2.0rc1,<3" },
    { name = "libx", specifier = "==1.0" },
    { name = "plots", marker = "extra == 'plot'", specifier = ">=3" },
    { name = "model", url = "https://h/model-1.whl" },
    { name = "series", specifier = "==2.*" },
    { name = "tool", git = "https://h/upstream/tool?tag=v1" },
    { name = "wheel", path = "wheels/wheel-1.whl" },
    { name = "z", git = "ssh://git@h/z?rev=v1" },
]
[package.metadata.requires-dev]
dev = [{ name = "linter" }, { name = "runner", specifier = "~=8.0" }]
test = [{ name = "runner", specifier = "~=8.0" }]
[[package]]
name = "common"
source = { editable = "libs/common" }
metadata = { requires-dist = [{ name = "inner", specifier = ">=5" }, { name = "wheel", path = "wheels/wheel-1.whl" }] }
"""

FILES = {
    "pyproject.toml": PYPROJECT,
    "libs/common/pyproject.toml": 'project = { name = "common", dependencies = ["inner>=5", "wheel"] }',
}


def list_after_edit(project: Path, old: str, new: str) -> set[str]:
    assert any(old in text for text in FILES.values())
    write_files(project, {"uv.lock": LOCK} | {name: text.replace(old, new) for name, text in FILES.items()})
    return set(list_project_files(project, ProjectOptions()).files)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("libx==1.0", "libx==2.0"),
        ("libx==1.0", "libx==1.0.post1"),
        ("libx==1.0", "libx @ https://h/libx.whl"),
        ('"libx==1.0", ', ""),
        ('"libx==1.0"', '"libx==1.0", "plots>=3"'),
        ("[Fast]", "[fast,more]"),
        ("RC1", "rc2"),
        ("plots>=3", "plots>=4"),
        ("runner~=8.0", "runner~=9.0"),
        ("+cpu", "+cu121"),
        ('tag = "v1"', 'tag = "v10"'),
        ("z@v1", "z@v2"),
        ("inner>=5", "inner>=6"),
        ("runner~=8.0", "runner~=8.0.0"),
        ("series==2.*", "series==2.0.*"),
        ("model-1.whl", "model-2.whl"),
        ("wheel-1.whl", "wheel-2.whl"),
        ("upstream/tool", "fork/tool"),
        ("z @ git+ssh://git@h/z@v1", "z==2.0"),
        ('tool = { git = "https://h/upstream/tool", tag = "v1" }', ""),
        ("[tool.uv.sources]", '[tool.uv.sources]\nlibx = { git = "https://h/libx" }'),
        ("[tool.uv.sources]", '[tool.uv.sources]\nlibx = { path = "libs/x" }'),
        ("[tool.uv.sources]", '[tool.uv.sources]\nlibx = { index = "cuda" }'),
    ],
)
def test_outdated_lock_is_rejected(tmp_path: Path, old: str, new: str) -> None:
    with pytest.raises(InvalidRequest, match=r"uv\.lock is outdated") as error:
        list_after_edit(tmp_path, old, new)
    assert error.value.hint.startswith("uv lock")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("libx==1.0", "LibX == 1.0.0"),
        ("RC1", "c1"),
        ("upstream/tool", "upstream/tool.git"),
        ("wheels/wheel-1.whl", "./wheels/wheel-1.whl"),
        (
            "[tool.uv.sources]",
            """[tool.uv.sources]\nlibx = { path = "libs/x", marker = "os_name == 'nt'" }""",
        ),
        ("[tool.uv]", "[tool.ruff]\nline-length = 100\n[tool.uv]"),
        ('dependencies = ["inner>=5", "wheel"]', 'dynamic = ["dependencies"]'),
        ('project = { name = "common",', 'tool.poetry = { name = "common",'),
    ],
)
def test_edit_that_needs_no_new_lock_is_accepted(tmp_path: Path, old: str, new: str) -> None:
    assert "uv.lock" in list_after_edit(tmp_path, old, new)

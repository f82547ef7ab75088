"""Tests of the shortcut for imports. It must find and load what Python would, or leave the module to Python."""

from __future__ import annotations

import os
import py_compile
import subprocess
import sys
import zipfile
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, PathFinder
from importlib.util import cache_from_source, module_from_spec
from itertools import product
from pathlib import Path

import pytest

from raftctl.quick_imports import Finder

EXTENSION = EXTENSION_SUFFIXES[0]
LAYOUTS = [
    (),
    ("a.py",),
    ("a.pyc",),
    (f"a{EXTENSION}",),
    ("a.py", f"a{EXTENSION}"),
    ("a/__init__.py",),
    ("a/__init__.py", "a.py"),
    ("a/__init__.py", f"a/__init__{EXTENSION}"),
    ("a/other.py",),
    ("a/other.py", "a.py"),
    ("a", "a.py"),
    ("a.py/other",),
    ("a/__init__.py/other",),
    ("A.py",),
]
"""What a directory can contain that has to do with a module ``a``."""


def create(directory: Path, names: tuple[str, ...]) -> str:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).touch()
    return str(directory)


def described(spec: ModuleSpec | None) -> object:
    return spec and (spec.name, spec.origin, spec.cached, spec.has_location, spec.submodule_search_locations)


def test_it_finds_what_python_finds_or_nothing(tmp_path: Path) -> None:
    directories = {layout: create(tmp_path / str(number), layout) for number, layout in enumerate(LAYOUTS)}
    found = set()
    for layouts in product(LAYOUTS, repeat=2):
        path = [directories[layout] for layout in layouts]
        if (spec := Finder.find_spec("top.a", path)) is not None:
            assert described(spec) == described(PathFinder.find_spec("top.a", path)), layouts
            found.add(layouts)
    assert {((), ("a.py",)), (("a/__init__.py",), ("a.py",))} <= found, "it handles the usual cases"


def test_zip_files_and_relative_directories_are_left_to_python(tmp_path: Path) -> None:
    directory, archive = create(tmp_path / "later", ("a.py",)), tmp_path / "modules.zip"
    with zipfile.ZipFile(archive, "w") as file:
        file.writestr("a.py", "")
    for first in (str(archive), str(archive / "inner"), "", "relative", f"{directory}/"):
        assert Finder.find_spec("a", [first, directory]) is None, first


def test_new_files_are_found_after_the_caches_were_invalidated(tmp_path: Path) -> None:
    assert Finder.find_spec("a", [str(tmp_path)]) is None
    create(tmp_path, ("a.py",))
    Finder.invalidate_caches()
    assert Finder.find_spec("a", [str(tmp_path)]) is not None


def compiled(
    directory: Path, mode: py_compile.PycInvalidationMode = py_compile.PycInvalidationMode.TIMESTAMP
) -> Path:
    """Write a module whose bytecode says "old" and whose source says "new", with the same size and time."""
    directory.mkdir(exist_ok=True)
    source = directory / "a.py"
    source.write_text("def answer(): return 'old'")
    py_compile.compile(str(source), doraise=True, invalidation_mode=mode)
    before = source.stat()
    source.write_text("def answer(): return 'new'")
    os.utime(source, ns=(before.st_atime_ns, before.st_mtime_ns))
    return source


def answer_of(source: Path) -> object:
    spec = Finder.find_spec("a", [str(source.parent)])
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    assert module.answer.__code__.co_filename == module.__file__ == str(source)
    return module.answer()


def test_bytecode_is_used_if_the_source_has_the_same_size_and_time(tmp_path: Path) -> None:
    assert answer_of(compiled(tmp_path)) == "old"


@pytest.mark.parametrize("change", ["time", "size", "hash", "version", "empty", "missing"])
def test_other_bytecode_is_not_used(tmp_path: Path, change: str) -> None:
    modes = py_compile.PycInvalidationMode
    source = compiled(tmp_path, modes.CHECKED_HASH if change == "hash" else modes.TIMESTAMP)
    cached, time_s = Path(cache_from_source(str(source))), source.stat().st_mtime
    if change == "size":
        source.write_text("def answer(): return 'new'\n")
    os.utime(source, (time_s, time_s - 5 if change == "time" else time_s))
    if change in ("version", "empty"):
        cached.write_bytes(b"\0" + cached.read_bytes()[1:] if change == "version" else b"")
    elif change == "missing":
        cached.unlink()
    assert answer_of(source) == "new"


def test_tracebacks_name_the_new_place_of_a_moved_file(tmp_path: Path) -> None:
    compiled(tmp_path / "before")
    assert answer_of((tmp_path / "before").rename(tmp_path / "after") / "a.py") == "old"


@pytest.mark.parametrize(
    ("option", "is_used"), [("-B", True), ("-O", False), ("-Xpycache_prefix=cache", False)]
)
def test_it_is_not_used_if_the_bytecode_is_elsewhere(tmp_path: Path, option: str, is_used: bool) -> None:
    code = "import sys, raftctl.quick_imports as q; q.install(); print(q.Finder in sys.meta_path)"
    said = subprocess.check_output(
        [sys.executable, "-B", option, "-c", code], cwd=tmp_path, text=True, timeout=100
    )
    assert said == f"{is_used}\n"

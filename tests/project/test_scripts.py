"""The shell scripts are portable, and the custom linters in ``scripts/lib`` reject what they should."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.project.source_files import ROOT, assert_none, lines_matching, relative_name
from tests.support import repository_files

pytestmark = pytest.mark.ci


def scripts() -> list[Path]:
    paths = (path for path in repository_files("scripts/*", "scripts/lib/*") if path.suffix in ("", ".sh"))
    return [*sorted(paths), ROOT / ".ci" / "run"]


@pytest.mark.parametrize("script", scripts(), ids=relative_name)
def test_scripts_are_plain_bash(script: Path) -> None:
    """macOS ships bash 3.2: no associative arrays, no mapfile, no case conversion, no `|&`, no negative subscripts."""
    text = script.read_text(encoding="utf-8")
    if not script.name.endswith(".sh"):  # .sh files are libraries
        assert os.access(script, os.X_OK), "not executable"
        assert text.startswith("#!/usr/bin/env bash\n")
    bash4_syntax = re.compile(
        r"declare\s+-[a-zA-Z]*[Agn]|local\s+-[An]"  # associative arrays, global declarations and namerefs
        r"|\b(mapfile|readarray|coproc)\b"
        r"|\$\{\w+(\[[@*]\])?(,,?|\^\^?|@\w)"  # ${name,,}, ${name^^} and ${name@Q}
        r"|\|&|&>>"  # redirections of both streams
        r"|\$\{\w+\[-\d"  # negative subscripts
        r"|;;&|\bwait\s+-n\b|\bEPOCH(SECONDS|REALTIME)\b"
    )
    assert_none(lines_matching(bash4_syntax, [script]), "needs a bash newer than 3.2")
    assert_none(lines_matching(re.compile(r"\t"), [script]), "tabs")


def test_rule_checker_requires_justification_for_id_calls(tmp_path: Path) -> None:
    """Object identity differs between replicas, so ``id`` needs a comment with the phrase "only saves time"."""

    def is_accepted(source: str) -> bool:
        (tmp_path / "rule.py").write_text(source)
        check = [sys.executable, str(ROOT / "scripts" / "lib" / "check_rules.py"), str(tmp_path)]
        return subprocess.run(check, capture_output=True, check=False).returncode == 0

    assert not is_accepted("key = id(spec)\n")
    assert not is_accepted("# A cache.\nkeys = map(id, specs)\n")
    assert is_accepted("# This only saves time: equal specs give the same result.\nkey = id(spec), task.id\n")


@pytest.mark.parametrize(
    ("source", "is_accepted"),
    [
        ("(root / name).exists()", False),
        ("file.is_dir(follow_symlinks=False)", False),
        ("filter(Path.is_file, files)", False),
        ("filter(os.path.isdir, names)", False),
        ("from os.path import lexists", False),
        ("exists(file) and fs.exists(file) and member.isdir()", True),
    ],
)
def test_lenient_file_tests_are_banned(tmp_path: Path, source: str, is_accepted: bool) -> None:
    """The standard library's file tests can mistake an I/O error for a missing file. ``raftd.base.paths`` does not."""
    (tmp_path / "module.py").write_text(source)
    check = [sys.executable, str(ROOT / "scripts/lib/check_file_tests.py"), str(tmp_path)]
    result = subprocess.run(check, capture_output=True, check=False)
    assert (result.returncode == 0) == is_accepted

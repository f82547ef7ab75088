"""Lint rule: test for files with ``raftd.base.paths``, which does not mistake an I/O error for a missing file.

Usage: ``check_file_tests.py DIRECTORY...``. ruff cannot do this, because it bans only imported names, not methods.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

PATH_METHODS = {"exists", "is_file", "is_dir", "is_symlink"}
OS_PATH_FUNCTIONS = {"exists", "lexists", "isfile", "isdir", "islink"}

EXEMPT = {
    "raftctl/cli/programs.py": "guesses whether an argument is a file, for hints",
    "raftctl/client/program/modules.py:_iter_importable": "like Python's importer, ignores inaccessible directories",
    "raftctl/commands/submit/common_mistakes.py:check_common_mistakes": "guesses whether an argument is a file",
    "raftctl/commands/submit/common_mistakes.py:warn_batch_directives": "only prints a note",
    "raftctl/commands/submit/files.py:_check_program": "guesses whether an argument is a file",
    "raftctl/commands/submit/files.py:_find_existing_ancestor": "only selects a directory for an early check",
    "raftd/base/filesystem.py:SalvageFileSystem": "reads whatever it can from a failing disk",
    "raftd/executor/stack_dumps.py:DumpFile": "looks for a thread in /proc",
    "raftd/slot/attempt_link.py:AttemptLink": "an unreadable directory is a disk error too",
    "raftd/slot/debugging.py:_ReaderThread": "looks for a thread in /proc",
    "raftd/slot/scripts.py": "searches PATH like a shell, and explains failures",
    "raftd/slot/work_dirs.py:remove_tree": "best-effort cleanup",
    "raftd/tasks/files.py:_ancestry": "parent directories need not be accessible",
    "raftd/tasks/main_program.py:enter": "the submitter's script need not be accessible",
    "raftd/tasks/package_versions.py:imported": "like Python's importer, ignores inaccessible directories",
    "raftd/tasks/render/bundle.py:_check_entries": "tests archive entries",
    "raftd/tasks/render/bundle.py:unpack": "tests archive entries",
}
"""The files and top-level definitions in which "missing" never leads to deleting, skipping or stopping work."""


def is_lenient_test(node: ast.AST) -> bool:
    """Return whether a node calls, imports or refers to a file test that hides errors."""
    match node:
        case ast.Call(func=ast.Attribute(attr=name), args=[]):
            return name in PATH_METHODS
        case ast.Attribute(value=ast.Name(id="Path") | ast.Attribute(attr="Path"), attr=name):
            return name in PATH_METHODS
        case ast.Attribute(value=ast.Name(id="path") | ast.Attribute(attr="path"), attr=name):
            return name in OS_PATH_FUNCTIONS
        case ast.ImportFrom(module="os.path", names=aliases):
            return any(alias.name in OS_PATH_FUNCTIONS for alias in aliases)
    return False


def find_violations(path: Path) -> Iterator[ast.expr | ast.stmt]:
    """Yield the lenient file tests in a module, except for exempt ones."""
    for definition in ast.parse(path.read_bytes()).body:
        if str(path) in EXEMPT or f"{path}:{getattr(definition, 'name', '')}" in EXEMPT:
            continue
        for node in ast.walk(definition):
            if isinstance(node, ast.expr | ast.stmt) and is_lenient_test(node):
                yield node


if __name__ == "__main__":
    paths = [path for directory in sys.argv[1:] for path in Path(directory).rglob("*.py")]
    if not paths:
        sys.exit(f"no Python files in {sys.argv[1:]}")
    if violations := {f"{path}:{node.lineno}" for path in paths for node in find_violations(path)}:
        sys.exit("\n".join(["use raftd.base.paths instead of these file tests:", *sorted(violations)]))

"""Project conventions that ruff, mypy and import-linter cannot enforce.

Each test states a rule and lists every violation. To allow an exception, amend the rule here and give the reason.
"""

import ast
import re
import tomllib
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import pytest

from tests.project.source_files import (
    PACKAGES,
    ROOT,
    assert_none,
    lines_matching,
    python_files,
    read_lines,
    relative_name,
    text_files,
)
from tests.support import repository_files

MAX_MODULE_LINES = 500  # only lines of code count; split a longer module by subject, not by length
MAX_FUNCTION_LINES = 75

# Written in two parts, so that this file does not contain what it forbids.
KILL_BY_NAME = re.compile(r"\b(p" + "kill|kill" + r"all)\b")
MACHINE_PATH = re.compile(r"(?<![\w.~$}-])/(wo" + "rk|ro" + "ot|ho" + "me|Us" + r"ers|tmp/v)/")
EXTERNAL_REFERENCE = re.compile(r"\.\./shared|shared" + "/design")

# Forbidden names and their replacements (docs/reference/glossary.md). A name is an identifier, or
# a part of one between underscores.
FORBIDDEN_NAMES = {
    "checkquorum": "check_quorum",
    "commit_idx": "commit_index",
    "commit_offset": "commit_index",
    "fence_token": "fencing_token",
    "generation": "epoch, incarnation or term",
    "last_commit": "commit_index",
    "matched_index": "match_index",
    "nonvoter": "learner",
    "nonvoters": "learners",
    "non_voter": "learner",
    "prevote": "pre_vote",
    "readindex": "read_index",
    "req_id": "request_id",
    "storeid": "store_id",
}
# Names end with their unit: milliseconds, bytes or counts. Seconds (`_s`) are only for values that a library expects in
# seconds.
FORBIDDEN_SUFFIXES = ("_millis", "_msec", "_msecs", "_sec", "_secs", "_seconds", "_kb", "_mb", "_cnt")
FORBIDDEN_MODULES = {"utils.py", "util.py", "helpers.py", "misc.py", "common.py"}


@cache
def parse_module(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), filename=str(path))


@cache
def ast_nodes(path: Path) -> tuple[ast.AST, ...]:
    """Return all nodes of a module's syntax tree."""
    return tuple(ast.walk(parse_module(path)))


@pytest.fixture(scope="module", autouse=True)
def _clear_ast_cache() -> Iterator[None]:
    """Free the cached ASTs afterwards, or every later full garbage collection would take a second."""
    yield
    ast_nodes.cache_clear()
    parse_module.cache_clear()


def count_code_lines(path: Path) -> int:
    """Count a module's lines, excluding comments, docstrings and blank lines."""
    docstrings = {
        line
        for node in ast_nodes(path)
        if isinstance(node, ast.Expr)
        and isinstance(node.value, ast.Constant)
        and isinstance(node.value.value, str)
        for line in range(node.lineno, (node.end_lineno or node.lineno) + 1)
    }
    return sum(
        number not in docstrings and line.strip()[:1] not in ("", "#")
        for number, line in enumerate(read_lines(path), 1)
    )


def is_product(path: Path) -> bool:
    return path.relative_to(ROOT).parts[0] in PACKAGES


def test_modules_are_short() -> None:
    counts = {path: count_code_lines(path) for path in python_files() if is_product(path)}
    violations = [
        f"{relative_name(path)}: {count} lines" for path, count in counts.items() if count > MAX_MODULE_LINES
    ]
    assert_none(violations, f"a module has at most {MAX_MODULE_LINES} lines of code")


@cache
def product_modules() -> dict[str, Path]:
    """Return the raftd and raftctl modules by import name."""
    return {
        relative_name(path.with_suffix("")).replace("/", ".").removesuffix(".__init__"): path
        for path in python_files()
        if is_product(path)
    }


def test_no_import_cycles() -> None:
    """Imports in functions and under ``TYPE_CHECKING`` count, too: they only hide the cycle."""
    modules = product_modules()
    imported: dict[str, set[str]] = {name: set() for name in modules}
    for name, path in modules.items():
        for node in ast_nodes(path):
            if isinstance(node, ast.ImportFrom) and node.module:
                # `from a import b` depends on the module a.b if there is one, and otherwise on a.
                targets = (f"{node.module}.{alias.name}" for alias in node.names)
                imported[name].update(target if target in modules else node.module for target in targets)
            elif isinstance(node, ast.Import):
                imported[name].update(alias.name for alias in node.names)
    TopologicalSorter(imported).prepare()  # raises CycleError


# These functions create asyncio tasks whose result or exception reaches a caller.
AWAITED_TASKS = {
    "raftd.app.process": {"_serve_worker", "_run_until_stopped"},
    "raftd.app.worker_server": {"finished"},
    "raftd.base.background": {"spawn"},
    "raftd.base.cancellation": {"run_until"},
    "raftd.base.stall_detection": {"__init__"},
    "raftd.blobs.local": {"_begin"},
    "raftd.executor.attach_loop": {"_race"},
    "raftd.leader.decommission": {"wait"},
    "raftd.node.snapshots": {"_run_shielded"},
    "raftd.services.admin.service": {"_with_heartbeats"},
    "raftd.services.scheduler.output_reads.handler": {"_add_source"},
    "raftd.transport.leader_discovery": {"_watch"},
    "raftd.wire.stream": {"upload"},
    "raftd.tasks.coroutines": {"run_coroutine"},
}


def test_node_has_no_unsupervised_tasks() -> None:
    """A bare asyncio task loses its exception unless it is awaited. ``group.create_task`` (a TaskGroup) is safe."""
    creates_task = re.compile(r"(?<!group\.)\b(create_task|ensure_future)\(")
    violations = [
        f"{module}.{node.name}"
        for module, path in product_modules().items()
        if module.startswith("raftd.")
        for node in ast_nodes(path)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.name not in AWAITED_TASKS.get(module, ())
        and any(map(creates_task.search, read_lines(path)[node.lineno : node.end_lineno]))
    ]
    assert_none(violations, "start background tasks with raftd.base.background, so that no exception is lost")


def test_line_count_excludes_comments_and_docstrings(tmp_path: Path) -> None:
    module = tmp_path / "module.py"
    lines = [
        '"""A module."""',
        "",
        "# A comment.",
        'TEXT = """two',
        'lines"""  # another one',
        '"""A docstring."""',
    ]
    module.write_text("\n".join(lines) + "\n")
    assert count_code_lines(module) == 2


def test_functions_are_short() -> None:
    violations = [
        f"{relative_name(path)}:{node.lineno} {node.name}: {node.end_lineno - node.lineno + 1} lines"
        for path in python_files()
        for node in ast_nodes(path)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.end_lineno is not None
        and node.end_lineno - node.lineno + 1 > MAX_FUNCTION_LINES
    ]
    assert_none(violations, f"a function has at most {MAX_FUNCTION_LINES} lines")


def test_no_generic_module_names() -> None:
    violations = [relative_name(path) for path in python_files() if path.name in FORBIDDEN_MODULES]
    assert_none(violations, "a module is named after its subject")


def test_identifiers_use_glossary_terms() -> None:
    violations = []
    for path in python_files():
        for line, name in sorted(set(identifiers(path))):
            lower = name.lower().strip("_")
            replacements = [right for wrong, right in FORBIDDEN_NAMES.items() if f"_{wrong}_" in f"_{lower}_"]
            if replacements or lower.endswith(FORBIDDEN_SUFFIXES):
                hint = replacements[0] if replacements else "units are _ms, _bytes, _count"
                violations.append(f"{relative_name(path)}:{line}: {name} ({hint})")
    assert_none(violations, "one word per concept (docs/reference/glossary.md#names-in-the-code)")


def identifiers(path: Path) -> Iterator[tuple[int, str]]:
    """Return every name that the module defines: functions, classes, arguments, variables and fields."""
    for node in ast_nodes(path):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.lineno, node.name
        elif isinstance(node, ast.arg):
            yield node.lineno, node.arg
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.lineno, node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.lineno, node.attr


def test_tests_do_not_sleep() -> None:
    sleeping = re.compile(r"\btime\.sleep\(|asyncio\.sleep\((?!0\))")  # a zero delay only yields
    tests = [
        path
        for path in python_files()
        if relative_name(path).startswith("tests/") and relative_name(path) != "tests/support/waiting.py"
        if path.parent.name != "budget"  # its time is simulated
    ]
    assert_none(lines_matching(sleeping, tests), "a test waits with wait_until or eventually")


def test_test_modules_and_conftests_are_not_imported() -> None:
    forbidden = re.compile(r"tests\.(\w+\.)*(test_\w+|conftest)\b")
    violations = [
        f"{relative_name(path)}:{node.lineno} {alias.name}"
        for path in (*python_files(), *repository_files("scripts/**/*.py", "docs/lab/*.py"))
        for node in ast_nodes(path)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
        if forbidden.match(f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name)
    ]
    assert_none(violations, "shared helpers belong in tests/support, or in a module beside their tests")


def runs_commands(definition: ast.AST) -> bool:
    """Return whether a test uses a fixture that runs raftctl commands in-process."""
    return any(isinstance(node, ast.arg) and node.arg in ("cli", "raftctl") for node in ast.walk(definition))


def test_asynchronous_tests_do_not_start_their_own_loop() -> None:
    """A command starts its own event loop, so a test that runs commands cannot be a coroutine itself."""
    may_start_loops = (
        "tests/conftest.py",
        "tests/e2e/",  # runs commands
        "tests/external/",  # runs commands
        "tests/verification/workload/",  # runs commands
        "tests/raftctl/test_hostile_input.py",  # runs commands
        "tests/raftd/backup/test_restore.py",  # forks, and has a fixture that awaits
    )
    violations = [
        f"{relative_name(path)}:{node.lineno} {definition.name}"
        for path in python_files()
        if relative_name(path).startswith("tests/") and not relative_name(path).startswith(may_start_loops)
        for definition in parse_module(path).body
        if isinstance(definition, ast.FunctionDef | ast.ClassDef) and not runs_commands(definition)
        for node in ast.walk(definition)
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "asyncio.run"
    ]
    assert_none(violations, "write `async def test_...` instead of calling asyncio.run")


def test_processes_are_not_killed_by_name() -> None:
    assert_none(lines_matching(KILL_BY_NAME, text_files()), "kill processes by pid, not by name")


def test_no_machine_specific_paths() -> None:
    assert_none(lines_matching(MACHINE_PATH, text_files()), "machine-specific path")


def test_no_references_outside_repository() -> None:
    assert_none(
        lines_matching(EXTERNAL_REFERENCE, text_files()), "reference to a file outside the repository"
    )


def test_no_except_star() -> None:
    """Python 3.11.2 (Debian 12) wraps exceptions raised in an ``except*`` block in a group, so callers miss them."""
    violations = [
        f"{relative_name(path)}:{node.lineno}"
        for path in python_files()
        for node in ast_nodes(path)
        if isinstance(node, ast.TryStar)
    ]
    assert_none(violations, "no `except*`: raftctl.cli.runner.task_group raises the first failure itself")


def test_only_one_module_prints() -> None:
    """Only ``raftctl.cli.output`` prints, because it replaces control characters. A plain ``print`` does not."""
    prints = re.compile(r"(?<![\w.])print\(|\btyper\.s?echo\(|\.(stdout|stderr)\.write\(|\bConsole\(")
    allowed = ("raftctl/cli/output.py", "raftctl/views/style.py")
    commands = [path for path in python_files() if relative_name(path).startswith("raftctl/")]
    violations = lines_matching(prints, [path for path in commands if relative_name(path) not in allowed])
    assert_none(violations, "raftctl prints text with raftctl.cli.output")


def test_lint_suppressions_have_reasons() -> None:
    # A suppression whose error code is not followed by a second comment. This file is exempt, as it has the pattern.
    bare = re.compile(r"#\s*(type:\s*ignore|noqa|pragma:)(?!(: )?\S*\s+#\s*\w)")
    files = [path for path in python_files() if path.name != "test_tidy.py"]
    assert_none(lines_matching(bare, files), "a silenced check is followed by `# and why`")


def test_versions_are_consistent() -> None:
    version = project()["project"]["version"]
    for package in PACKAGES:
        assert f'__version__ = "{version}"' in (ROOT / package / "__init__.py").read_text(encoding="utf-8")
    assert f"## {version.partition('.dev')[0]}" in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")


def test_task_kind_entry_points_exist() -> None:
    for kind, target in project()["project"]["entry-points"]["raftd.tasks"].items():
        module, _, name = target.partition(":")
        path = ROOT / (module.replace(".", "/") + ".py")
        defined = {
            node.name for node in parse_module(path).body if isinstance(node, ast.FunctionDef | ast.ClassDef)
        }
        assert name in defined, f"{kind} -> {target}"


@cache
def project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def test_all_test_files_are_collected() -> None:
    """pytest collects only files named ``test_*.py``."""
    violations = [
        relative_name(path)
        for path in repository_files("tests/**/*.py")
        if not path.name.startswith("test_")
        and re.search(r"^(async )?def test_", path.read_text(encoding="utf-8"), re.MULTILINE)
    ]
    assert_none(violations, "a file with tests is named test_*.py")

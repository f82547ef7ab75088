"""Project conventions that ruff, mypy and import-linter cannot enforce.

Each test states a rule and lists every violation. To allow an exception, amend the rule here and give the reason.
"""

import ast
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import pytest

from tests.support import repository_files

ROOT = Path(__file__).parents[2]
PACKAGES = ("raftd", "raftctl")
MAX_MODULE_LINES = 500  # only lines of code count; split a longer module by subject, not by length
MAX_FUNCTION_LINES = 75
MAX_ARCHITECTURE_LINES = 180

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


def contrib_files() -> list[Path]:
    """Return the files in contrib/, excluding Python and pip build artifacts."""
    generated = re.compile(r"/(build|__pycache__|[^/]+\.egg-info)/")
    files = repository_files("contrib/**/*")
    return sorted(path for path in files if not generated.search(relative_name(path)))


@cache
def python_files() -> tuple[Path, ...]:
    """Return all modules except generated ones."""
    paths = repository_files(*(f"{top}/**/*.py" for top in (*PACKAGES, "tests")))
    paths += [path for path in contrib_files() if path.suffix == ".py"]
    return tuple(
        sorted(path for path in paths if "_pb2" not in path.name and "__pycache__" not in path.parts)
    )


@cache
def text_files() -> tuple[Path, ...]:
    """Return all hand-written text files: code, scripts, protos, docs and configuration."""
    scripts = repository_files("scripts/*", "scripts/lib/*")
    documents = repository_files("*.md", "docs/**/*.md", "protos/*.md", "protos/**/*.proto")
    return (
        *python_files(),
        *(path for path in contrib_files() if path.suffix != ".py"),
        *sorted(scripts),
        ROOT / ".ci" / "run",
        *sorted(documents),
        ROOT / "pyproject.toml",
    )


@cache
def read_lines(path: Path) -> list[str]:
    return path.read_text(encoding="utf-8").splitlines()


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


def relative_name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def is_product(path: Path) -> bool:
    return path.relative_to(ROOT).parts[0] in PACKAGES


def lines_matching(
    pattern: re.Pattern[str], paths: Iterator[Path] | tuple[Path, ...] | list[Path]
) -> list[str]:
    """Return every line that matches, as `file:line: text`."""
    return [
        f"{relative_name(path)}:{number}: {line.strip()[:100]}"
        for path in paths
        for number, line in enumerate(read_lines(path), 1)
        if pattern.search(line)
    ]


def assert_none(violations: list[str], rule: str) -> None:
    assert not violations, f"{rule}:\n  " + "\n  ".join(violations)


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
    "raftd.tasks.coroutines": {"invoke"},
}


def test_node_has_no_unsupervised_tasks() -> None:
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
    module.write_text(
        '"""A module."""\n\n# A comment.\nTEXT = """two\nlines"""  # another one\n"""A docstring."""\n'
    )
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
    sleeping = re.compile(r"\btime\.sleep\(|asyncio\.sleep\((?!0\))")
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
    bare = re.compile(r"#\s*(type:\s*ignore|noqa|pragma:)(?!(: )?\S*\s+#\s*\w)")
    files = [path for path in python_files() if path.name != "test_tidy.py"]
    assert_none(lines_matching(bare, files), "a silenced check is followed by `# and why`")


def test_versions_are_consistent() -> None:
    version = project()["project"]["version"]
    for package in PACKAGES:
        assert f'__version__ = "{version}"' in (ROOT / package / "__init__.py").read_text(encoding="utf-8")
    assert f"## {version.partition('.dev')[0]}" in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")


def test_changelog_entries_start_with_summary() -> None:
    for entry in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        introduction, _, _ = entry.partition("\n### ")
        version, _, summary = introduction.partition("\n")
        assert 1 <= len(summary.strip().splitlines()) <= 10, f"{version}: move the details below a heading"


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


def scripts() -> list[Path]:
    paths = (path for path in repository_files("scripts/*", "scripts/lib/*") if path.suffix in ("", ".sh"))
    return [*sorted(paths), ROOT / ".ci" / "run"]


@pytest.mark.parametrize("script", scripts(), ids=relative_name)
def test_scripts_are_plain_bash(script: Path) -> None:
    """macOS ships bash 3.2: no associative arrays, no mapfile, no case conversion, no `|&`, no negative subscripts."""
    text = script.read_text(encoding="utf-8")
    if not script.name.endswith(".sh"):
        assert os.access(script, os.X_OK), "not executable"
        assert text.startswith("#!/usr/bin/env bash\n")
    bash4_syntax = re.compile(
        r"declare\s+-[a-zA-Z]*[Agn]|local\s+-[An]|\b(mapfile|readarray|coproc)\b|\$\{\w+(\[[@*]\])?(,,?|\^\^?|@\w)"
        r"|\|&|&>>|\$\{\w+\[-\d|;;&|\bwait\s+-n\b|\bEPOCH(SECONDS|REALTIME)\b"
    )
    assert_none(lines_matching(bash4_syntax, [script]), "needs a bash newer than 3.2")
    assert_none(lines_matching(re.compile(r"\t"), [script]), "tabs")


def link_exists(directory: Path, link: str) -> bool:
    """Return whether a link's target file and ``#`` anchor exist."""
    name, _, anchor = link.partition("#")
    path = directory / name
    if not anchor or not path.exists():
        return path.exists()
    text = path.read_text(encoding="utf-8")
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    # Derive anchors as GitHub does.
    anchors = [re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings]
    return anchor in anchors or f'<a id="{anchor}">' in text


def test_documentation_links_resolve() -> None:
    link = re.compile(r"\]\((?!https?://|mailto:)([^)\s]+)")
    violations = [
        f"{relative_name(path)}: {target}"
        for path in text_files()
        if path.suffix == ".md"
        for target in link.findall(path.read_text(encoding="utf-8"))
        if not link_exists(path.parent, path.name + target if target.startswith("#") else target)
    ]
    assert_none(violations, "a dead link")


def test_security_table_cites_existing_tests() -> None:
    _header, *rows = [line for line in read_lines(ROOT / "docs" / "SECURITY.md") if line.startswith("| ")]
    cited_tests = [re.findall(r"`(\S+\.py)`", row.split(" | ")[-1]) for row in rows]
    assert all(cited_tests)
    assert_none(
        [name for row in cited_tests for name in row if not (ROOT / "tests" / name).exists()], "no such test"
    )


def test_referenced_documents_exist() -> None:
    mention = re.compile(r"(?<![\w/])docs/[\w./-]+\.\w+(?:#[\w-]+)?")
    violations = [
        f"{relative_name(path)}: {target}"
        for path in text_files()
        for target in mention.findall(path.read_text(encoding="utf-8"))
        if not link_exists(ROOT, target)
    ]
    assert_none(violations, "no such document")


def test_architecture_overview_is_short() -> None:
    assert len(read_lines(ROOT / "ARCHITECTURE.md")) <= MAX_ARCHITECTURE_LINES


def test_decision_index_is_complete() -> None:
    directory = ROOT / "docs" / "internals" / "decisions"
    listed = set(re.findall(r"\]\((\w+\.md)\)", (directory / "README.md").read_text()))
    assert listed == {path.name for path in directory.glob("*.md")} - {"README.md"}


def test_contrib_index_is_complete() -> None:
    listed = re.findall(r"\]\(([\w-]+)/README\.md\)", (ROOT / "contrib" / "README.md").read_text())
    assert set(listed) == {path.name for path in (ROOT / "contrib").iterdir() if path.is_dir()}


def test_readme_starts_with_demo_and_test_commands() -> None:
    beginning = "\n".join((ROOT / "README.md").read_text().splitlines()[:20])
    assert "scripts/demo" in beginning
    assert "scripts/test" in beginning
    lines = (ROOT / ".ci" / "run").read_text().splitlines()
    assert "count scripts/test" in lines, "continuous integration must run the command that the README names"


def test_all_test_files_are_collected() -> None:
    """pytest collects only files named ``test_*.py``."""
    violations = [
        relative_name(path)
        for path in repository_files("tests/**/*.py")
        if not path.name.startswith("test_")
        and re.search(r"^(async )?def test_", path.read_text(encoding="utf-8"), re.MULTILINE)
    ]
    assert_none(violations, "a file with tests is named test_*.py")


def test_rule_checker_requires_justification_for_id_calls(tmp_path: Path) -> None:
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
    (tmp_path / "module.py").write_text(source)
    check = [sys.executable, str(ROOT / "scripts/lib/check_file_tests.py"), str(tmp_path)]
    result = subprocess.run(check, capture_output=True, check=False)
    assert (result.returncode == 0) == is_accepted

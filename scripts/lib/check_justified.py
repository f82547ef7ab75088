"""Lint rules for constructs that are usually bugs. Each use needs a comment that says why it is safe.

Usage: ``check_justified.py RULE DIRECTORY...``. The comment belongs inside the statement or directly above it, and must
contain the rule's phrase. ruff cannot do this, because it bans only imported names, not methods.
"""

import ast
import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

PATH_METHODS = {"exists", "is_file", "is_dir", "is_symlink"}
OS_PATH_FUNCTIONS = {"exists", "lexists", "isfile", "isdir", "islink"}


def is_identity(node: ast.AST) -> bool:
    """Return whether a node uses the builtin ``id``.

    Equal records are often a single object on a node that applied the log, but distinct objects on one that restored a
    snapshot. A rule whose result depended on identity would make the replicas diverge.
    """
    return isinstance(node, ast.Name) and node.id == "id" and isinstance(node.ctx, ast.Load)


def is_lenient_test(node: ast.AST) -> bool:
    """Return whether a node calls, imports or refers to a file test that mistakes an I/O error for a missing file.

    That is safe only where "missing" never leads to deleting, skipping or stopping work.
    """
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


def is_bare_task(node: ast.AST) -> bool:
    """Return whether a node starts an asyncio task outside a task group, which can lose its exception."""
    if not isinstance(node, ast.Call):
        return False
    return re.search(r"(?<!group\.)\b(create_task|ensure_future)$", ast.unparse(node.func)) is not None


@dataclass(frozen=True)
class Rule:
    """A construct, the phrase that justifies it, and what to do otherwise."""

    matches: Callable[[ast.AST], bool]
    phrase: str
    alternative: str


RULES = {
    "identity": Rule(is_identity, "only saves time", "compare by value"),
    "files": Rule(is_lenient_test, "Lenient:", "use raftd.base.paths"),
    "tasks": Rule(is_bare_task, "Awaited", "start it with raftd.base.background"),
}


def find_violations(source: str, rule: Rule) -> Iterator[int]:
    """Yield the line numbers of a rule's unjustified matches."""
    lines = source.splitlines()

    def visit(node: ast.AST, statement_line: int) -> Iterator[int]:
        if isinstance(node, ast.stmt):
            statement_line = node.lineno
        if isinstance(node, ast.stmt | ast.expr) and rule.matches(node):
            first = statement_line - 1
            while first and lines[first - 1].lstrip().startswith("#"):
                first -= 1
            comments = " ".join(line.partition("#")[2].strip() for line in lines[first : node.lineno])
            if rule.phrase not in comments:
                yield node.lineno
        for child in ast.iter_child_nodes(node):
            yield from visit(child, statement_line)

    return visit(ast.parse(source), 1)


def main(rule_name: str, *directories: str) -> None:
    rule = RULES[rule_name]
    violations = []
    for directory in directories:
        if not (paths := sorted(Path(directory).rglob("*.py"))):
            sys.exit(f"no Python files in {directory}")
        for path in paths:
            violations += [f"{path}:{line}" for line in find_violations(path.read_text("utf-8"), rule)]
    if violations:
        advice = f"{rule.alternative}, or give the reason in a comment with {rule.phrase!r}:"
        sys.exit("\n".join([advice, *dict.fromkeys(violations)]))


if __name__ == "__main__":
    main(*sys.argv[1:])

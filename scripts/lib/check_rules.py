"""Lint rule: the state machine may use the builtin ``id`` only with a comment that explains why it "only saves time".

Equal records are often a single object on a node that applied the log, but distinct objects on one that restored a
snapshot. A rule whose result depended on identity would make the replicas diverge.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

JUSTIFICATION = "only saves time"


def find_violations(source: str) -> Iterator[int]:
    """Yield the line numbers that use ``id`` without a justifying comment on or directly above the line."""
    lines = source.splitlines()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Name) and node.id == "id" and isinstance(node.ctx, ast.Load):
            comments = lines[node.lineno - 1].partition("#")[2]
            for line in reversed(lines[: node.lineno - 1]):
                if not line.lstrip().startswith("#"):
                    break
                comments = line + comments
            if JUSTIFICATION not in re.sub(r"[#\s]+", " ", comments):
                yield node.lineno


if __name__ == "__main__":
    paths: list[Path] = []
    for directory in sys.argv[1:]:
        if not (files := sorted(Path(directory).rglob("*.py"))):
            sys.exit(f"no Python files in {directory}")
        paths += files
    violations = [
        f"{path}:{line}" for path in paths for line in find_violations(path.read_text(encoding="utf-8"))
    ]
    if violations:
        sys.exit(
            f"id() in {', '.join(violations)}; compare by value, or say in a comment why it {JUSTIFICATION!r}"
        )

"""Refuses the builtin ``id`` in the rules of the state machine, unless a comment says why it only saves time.

Equal records are often one object in a node that has applied the log, and several in one that has read a snapshot. If
the result of a rule depended on that, the two nodes would get different states from the same log.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

REASON = "only saves time"


def unexplained(source: str) -> Iterator[int]:
    """Yield the numbers of the lines that use ``id`` without the reason in a comment, in this line or just above."""
    lines = source.splitlines()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Name) and node.id == "id" and isinstance(node.ctx, ast.Load):
            comments, above = lines[node.lineno - 1].partition("#")[2], node.lineno - 2
            while above >= 0 and lines[above].lstrip().startswith("#"):
                comments, above = lines[above] + comments, above - 1
            if REASON not in re.sub(r"[#\s]+", " ", comments):
                yield node.lineno


if __name__ == "__main__":
    paths = sorted(Path(sys.argv[1]).rglob("*.py"))
    if not paths:
        sys.exit(f"no Python files in {sys.argv[1]}")
    found = [f"{path}:{line}" for path in paths for line in unexplained(path.read_text(encoding="utf-8"))]
    if found:
        sys.exit(f"id() in {', '.join(found)}; compare by value, or say in a comment why it {REASON!r}")

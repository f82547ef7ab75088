"""Syntax trees of the installed ``raftd`` and ``raftctl``."""

import ast
from pathlib import Path

import raftd

ROOT = Path(raftd.__file__).parent.parent
PACKAGES = ("raftd", "raftctl")
MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for package in PACKAGES
    for path in sorted((ROOT / package).rglob("*.py"))
    if path.stem != "__main__"
}


def parse(module: str) -> ast.Module:
    return ast.parse(MODULES[module].read_bytes())

"""Syntax trees and the import graph of the installed ``raftd`` and ``raftctl``."""

import ast
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import raftd

ROOT = Path(raftd.__file__).parent.parent
PACKAGES = ("raftd", "raftctl")
MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for package in PACKAGES
    for path in sorted((ROOT / package).rglob("*.py"))
    if path.stem != "__main__"
}


class Import(NamedTuple):
    """A dependency on a name in a module, or on the module itself if ``name`` is empty."""

    module: str
    name: str
    is_lazy: bool


def parse(module: str) -> ast.Module:
    return ast.parse(MODULES[module].read_bytes())


def _runtime_nodes(node: ast.AST, is_lazy: bool = False) -> Iterator[tuple[ast.AST, bool]]:
    """Yield each node outside ``if TYPE_CHECKING``, and whether it is inside a function."""
    yield node, is_lazy
    children: Iterable[ast.AST] = ast.iter_child_nodes(node)
    if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        children = node.orelse
    for child in children:
        yield from _runtime_nodes(child, is_lazy or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))


@cache
def imports(module: str) -> frozenset[Import]:
    """Return a module's dependencies within the project, including its package and uses of ``module.name``."""
    found = {Import(module.rpartition(".")[0], "", False)}
    aliases: dict[str, Import] = {}
    for node, is_lazy in _runtime_nodes(parse(module)):
        match node:
            case ast.Import(names=names):
                aliases |= {alias.asname or alias.name: Import(alias.name, "", is_lazy) for alias in names}
            case ast.ImportFrom(module=str(source), names=names):
                for alias in names:
                    if (submodule := f"{source}.{alias.name}") in MODULES:
                        aliases[alias.asname or alias.name] = Import(submodule, "", is_lazy)
                    else:
                        found.add(Import(source, alias.name.strip("*"), is_lazy))
            case ast.Call(args=[ast.Constant(str(target))]) if "import_module" in ast.unparse(node.func):
                found.add(Import(target, "", is_lazy))
            case ast.Attribute() if owner := aliases.get(ast.unparse(node.value)):
                if owner.module != "raftd.tasks.cloudpickle":  # its names belong to the installed cloudpickle
                    found.add(owner._replace(name=node.attr))
    return frozenset(edge for edge in (*found, *aliases.values()) if edge.module in MODULES)


def reachable(roots: Iterable[str], follow: Callable[[Import], bool]) -> set[str]:
    """Return ``roots`` and the modules that they import transitively, using only imports that ``follow`` accepts."""
    found, pending = set(), set(roots)
    while pending:
        found.add(module := pending.pop())
        pending |= {edge.module for edge in imports(module) if follow(edge)} - found
    return found

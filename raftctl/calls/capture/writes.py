"""Summarizes which variables each function in the user's source code rebinds. Names are matched without types."""

from __future__ import annotations

import ast
import warnings
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import TypeAlias

Dotted: TypeAlias = tuple[str, ...]
"""A global or a parameter, followed by attribute names."""

_FUNCTION_TYPES = ast.FunctionDef, ast.AsyncFunctionDef


@dataclass
class Scope:
    """A function without its nested functions, or top-level code, whose `name` is empty.

    Attributes:
        calls: the names of the functions and methods that it calls.
        assigned: what it rebinds.
    """

    name: str = ""
    calls: set[str] = field(default_factory=set)
    assigned: set[Dotted] = field(default_factory=set)


def parse(source: str | bytes) -> list[ast.stmt]:
    """Return the top-level statements, or none for invalid source, such as a cell that never ran or a compiled file."""
    try:
        with warnings.catch_warnings(action="ignore"):  # compiling it has issued them
            return ast.parse(source).body
    except (SyntaxError, ValueError):
        return []


def list_scopes(statements: Iterable[ast.AST], name: str = "") -> list[Scope]:
    """Return the scope of these statements, followed by those of the functions within them."""
    nodes = list(_walk_scope(statements))
    scopes = [_summarize(nodes, name)]
    for node in nodes:
        if isinstance(node, _FUNCTION_TYPES):
            scopes += list_scopes(node.body, node.name)
    return scopes


def list_assigned(scopes: Collection[Scope], running: Iterable[str]) -> set[Dotted]:
    """Return what the top-level code and the `running` functions rebind, also through the functions that they call."""
    names, count = {"", *running}, 0
    while count != len(names):
        count = len(names)
        names.update(*(scope.calls for scope in scopes if scope.name in names))
    return {target for scope in scopes if scope.name in names for target in scope.assigned}


def _walk_scope(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    pending = list(nodes)
    while pending:
        yield (node := pending.pop())
        if not isinstance(node, _FUNCTION_TYPES):
            pending += ast.iter_child_nodes(node)


def _summarize(nodes: list[ast.AST], name: str) -> Scope:
    own = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    own.difference_update(*(node.names for node in nodes if isinstance(node, ast.Global)))
    if name == "__init__":
        own.add("self")  # a new object
    scope = Scope(name)
    for node in nodes:
        match node:
            case ast.Name(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()):
                if (dotted := _to_dotted(node)) and dotted[0] not in own:
                    scope.assigned.add(dotted)
            case ast.Call(func=ast.Name(id=function) | ast.Attribute(attr=function)):
                scope.calls.add(function)
    return scope


def _to_dotted(node: ast.AST) -> Dotted:
    """Return the names in an expression such as ``a.b[0].c``, or none if it does not start with a name."""
    match node:
        case ast.Name(id=name):
            return (name,)
        case ast.Subscript(value=owner):
            return _to_dotted(owner)
        case ast.Attribute(value=owner, attr=name) if dotted := _to_dotted(owner):
            return (*dotted, name)
    return ()

"""Summarizes which variables each function in the user's source code writes to. Names are matched without types."""

from __future__ import annotations

import ast
import warnings
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import TypeAlias

Dotted: TypeAlias = tuple[str, ...]
"""A global or a parameter, followed by attribute names."""

_INSERTING_METHODS = frozenset(("add", "append", "appendleft", "extend", "insert", "setdefault", "update"))
_EMPTY_VALUES = frozenset(("0", "0.0", "[]", "{}", "dict()", "list()", "set()"))
_FUNCTION_TYPES = ast.FunctionDef, ast.AsyncFunctionDef


@dataclass
class Scope:
    """A function without its nested functions, or top-level code, whose `name` is empty.

    Attributes:
        calls: the names of the functions and methods that it calls.
        assigned: what it rebinds, except to zero or an empty container.
        filled: the containers that it inserts into.
        incremented: the targets of its augmented assignments.
    """

    name: str = ""
    is_method: bool = False
    calls: set[str] = field(default_factory=set)
    assigned: set[Dotted] = field(default_factory=set)
    filled: set[Dotted] = field(default_factory=set)
    incremented: set[Dotted] = field(default_factory=set)


def parse(source: str | bytes) -> list[ast.stmt]:
    """Return the top-level statements, or none for invalid source, such as a cell that never ran or a compiled file."""
    try:
        with warnings.catch_warnings(action="ignore"):  # compiling it has issued them
            return ast.parse(source).body
    except (SyntaxError, ValueError):
        return []


def list_scopes(statements: Iterable[ast.AST], name: str = "", *, is_method: bool = False) -> list[Scope]:
    """Return the scope of these statements, followed by those of the functions within them."""
    nodes = list(_walk_scope(statements))
    scopes = [_summarize(nodes, Scope(name, is_method))]
    methods = {item for node in nodes if isinstance(node, ast.ClassDef) for item in node.body}
    for node in nodes:
        if isinstance(node, _FUNCTION_TYPES):
            scopes += list_scopes(node.body, node.name, is_method=node in methods)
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


def _summarize(nodes: list[ast.AST], scope: Scope) -> Scope:
    own = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    own.difference_update(*(node.names for node in nodes if isinstance(node, ast.Global)))
    if scope.name == "__init__":
        own.add("self")  # a new object
    writes: dict[ast.AST, set[Dotted]] = {}
    for node in nodes:  # a statement precedes its targets
        match node:
            case ast.AugAssign(target=target):
                writes[target] = scope.incremented
            case ast.Assign(targets=targets, value=value) if _is_empty(value):
                parts = (part for target in targets for part in getattr(target, "elts", [target]))
                writes |= {part: set() for part in parts if not isinstance(part, ast.Subscript)}
            case ast.Subscript(ctx=ast.Store()):
                writes.setdefault(node, scope.filled)
            case ast.Name(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()):
                writes.setdefault(node, scope.assigned)
            case ast.Call(func=ast.Name(id=name)):
                scope.calls.add(name)
            case ast.Call(func=ast.Attribute(value=owner, attr=name)):
                scope.calls.add(name)
                if name in _INSERTING_METHODS:
                    writes[owner] = scope.filled
    for written, found in writes.items():
        if (dotted := _to_dotted(written)) and dotted[0] not in own:
            found.add(dotted)
    return scope


def _is_empty(value: ast.expr) -> bool:
    if isinstance(value, ast.Tuple):
        return all(map(_is_empty, value.elts))
    return len(list(ast.iter_child_nodes(value))) <= 1 and ast.unparse(value) in _EMPTY_VALUES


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

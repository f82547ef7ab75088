"""Renders a public object as a stub: its signatures, fields, class docstring and method summaries.

Signatures come from the source text, because their runtime form differs between Python versions and machines.
"""

from __future__ import annotations

import ast
import inspect
import sys
import textwrap
from collections.abc import Iterator, Mapping
from enum import Enum
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[2]

_WIDTH = 120
_INDENT = "    "


class Stub(NamedTuple):
    """A stub's Python text, and the files that define the object, relative to the repository."""

    text: str
    paths: list[str]


def describe(module: str, name: str, members: list[str]) -> Stub:
    """Render a module's class, function or type alias. ``members`` names a class's public methods and properties."""
    value = getattr(import_module(module), name)
    if inspect.isfunction(value):
        return Stub("\n".join(_render_function(name, value, "")), [_path(value.__module__)])
    if not inspect.isclass(value):
        return _describe_alias(name, value)
    bases = list(filter(None, map(_name_base, value.__bases__)))
    title = f"class {name}({', '.join(bases)}):" if bases else f"class {name}:"
    docstring = inspect.cleandoc(value.__doc__)
    docstring = f'"""{docstring}\n"""' if "\n" in docstring else f'"""{docstring}"""'
    blocks = [[title, textwrap.indent(docstring, _INDENT)], list(_render_fields(value))]
    modules = [value.__module__]
    # Users do not construct a class whose constructor is undocumented.
    constructor = vars(value).get("__init__")
    has_constructor = inspect.isfunction(constructor) and (constructor.__doc__ or "Args:" in value.__doc__)
    for member in ["__init__", *members] if has_constructor else members:
        attribute = inspect.getattr_static(value, member)
        if not isinstance(attribute, Enum):  # those are fields
            blocks.append(list(_render_function(member, attribute, _INDENT)))
            modules.append(_function_of(attribute).__module__)
    text = "\n\n".join("\n".join(block) for block in blocks if block)
    return Stub(text, [_path(module) for module in dict.fromkeys(modules)])


def _describe_alias(name: str, value: object) -> Stub:
    for module in sorted(filter(_is_ours, sys.modules)):
        if vars(sys.modules[module]).get(name) is value:
            for node in _parse(module).body:
                if isinstance(node, ast.Assign | ast.AnnAssign) and ast.unparse(node).startswith(
                    (f"{name} = ", f"{name}: ")
                ):
                    return Stub(f"{name} = {ast.unparse(node.value)}", [_path(module)])
    raise LookupError(f"cannot find the assignment that defines {name}")


def _is_ours(module: str) -> bool:
    return module.partition(".")[0] in ("raftd", "raftctl")


def _name_base(base: type) -> str:
    """Return a base class's public name, or "" if it is an implementation detail."""
    if base.__module__.startswith("concurrent.futures"):
        return f"concurrent.futures.{base.__name__}"
    return base.__name__ if issubclass(base, BaseException | Enum) else ""


def _path(module: str) -> str:
    return Path(inspect.getfile(sys.modules[module])).resolve().relative_to(ROOT).as_posix()


@cache
def _parse(module: str) -> ast.Module:
    return ast.parse((ROOT / _path(module)).read_bytes())


def _find_definition(module: str, qualified_name: str) -> Any:
    """Return the node that defines a class or function. The last one of that name follows any overloads."""
    node: Any = _parse(module)
    for name in qualified_name.split("."):
        node = [child for child in node.body if getattr(child, "name", None) == name][-1]
    return node


def _function_of(attribute: Any) -> Any:
    """Return the function that declares a method's or property's signature."""
    return inspect.unwrap(attribute.fget if isinstance(attribute, property) else attribute)


def _render_summary(node: Any, indent: str) -> list[str]:
    summary = (ast.get_docstring(node) or "").partition("\n\n")[0]
    text = f'"""{summary}"""' if summary else "..."
    return textwrap.wrap(
        text, _WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False
    )


def _render_fields(cls: type) -> Iterator[str]:
    """Render the public attributes that a class body declares, including enum members."""
    # An exception names its base class instead of repeating the inherited fields.
    for base in [cls] if issubclass(cls, BaseException) else reversed(cls.__mro__):
        module = base.__module__
        for node in _find_definition(module, base.__qualname__).body if _is_ours(module) else ():
            if isinstance(node, ast.AnnAssign):
                text = _render_variable(module, ast.unparse(node.target), node.annotation, node.value)
            elif isinstance(node, ast.Assign) and not isinstance(node.value, ast.Call):
                text = ast.unparse(node)
            else:
                continue
            if not text.startswith("_") and ".__doc__ = " not in text:
                yield _INDENT + text


def _render_function(name: str, attribute: Any, indent: str) -> Iterator[str]:
    function = _function_of(attribute)
    node = _find_definition(function.__module__, function.__qualname__)
    if isinstance(attribute, property | classmethod | staticmethod):
        yield f"{indent}@{type(attribute).__name__}"
    returns = _render_type(node.returns)
    # A blocking wrapper is not async, and may return another type than the method that it wraps.
    if signature := getattr(attribute, "__signature__", None):
        returns = _render_type(ast.parse(signature.return_annotation, mode="eval").body)
    is_async = inspect.iscoroutinefunction(attribute) or inspect.isasyncgenfunction(attribute)
    head, tail = f"{indent}{'async ' if is_async else ''}def {name}(", f") -> {returns}:"
    parameters = list(_render_parameters(function.__module__, node.args))
    if len(line := head + ", ".join(parameters) + tail) <= _WIDTH:
        yield line
    else:
        yield from (head, *(f"{indent}{_INDENT}{parameter}," for parameter in parameters), indent + tail)
    yield from _render_summary(node, indent + _INDENT)


def _render_parameters(module: str, arguments: ast.arguments) -> Iterator[str]:
    def render(argument: ast.arg, default: ast.expr | None) -> str:
        return _render_variable(module, argument.arg, argument.annotation, default)

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    for count, (argument, default) in enumerate(zip(positional, defaults, strict=True), 1):
        yield render(argument, default)
        if count == len(arguments.posonlyargs):
            yield "/"
    if arguments.vararg or arguments.kwonlyargs:
        yield "*" + (render(arguments.vararg, None) if arguments.vararg else "")
    yield from map(render, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        yield "**" + render(arguments.kwarg, None)


def _render_variable(module: str, name: str, annotation: ast.expr | None, default: ast.expr | None) -> str:
    text = f"{name}: {_render_type(annotation)}" if annotation else name
    return f"{text} = {_render_default(module, default)}" if default else text


def _render_type(annotation: Any) -> str:
    """Render an annotation without its metadata."""
    while isinstance(annotation, ast.Subscript) and ast.unparse(annotation.value) in ("Annotated", "Coerced"):
        annotation = annotation.slice.elts[0]
    return ast.unparse(annotation)


def _render_default(module: str, default: ast.expr) -> str:
    """Replace a named constant with its value if that is a number or empty."""
    text = ast.unparse(default)
    value = vars(sys.modules[module]).get(text, text)
    if isinstance(value, Mapping) and not value:
        return "{}"
    return repr(value) if type(value) in (int, float) or not value else text

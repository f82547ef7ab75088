"""Defines the public surface. Run ``python -m tests.compatibility.surface`` to update its snapshot."""

import inspect
from collections.abc import Iterable, Iterator
from enum import Enum
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import msgspec
from typer.main import get_command

from raftctl.cli.aliases import ALIASES
from raftctl.cli.root import get_root
from raftd import errors
from raftd.app.cli import app
from raftd.errors import futures
from tests.compatibility import inventory

SNAPSHOT = Path(__file__).with_name("surface.txt")

MODULES = (
    "raftctl",
    "raftctl.checkpoint",
    "raftctl.joblib",
    "raftd.tasks.context",
    "raftd.tasks.registry",
    "raftd.tasks.testing",
)
"""The modules whose ``__all__`` is public."""

NAMESPACES = {
    "raftctl.api.administration:Administration": "raftctl.AsyncClient.admin",
    "raftctl.client.blobs.api:Blobs": "raftctl.AsyncClient.blobs",
    "raftctl.api.sync_client:BlockingAdministration": "raftctl.Client.admin",
    "raftctl.api.sync_client:BlockingBlobs": "raftctl.Client.blobs",
    "raftd.tasks.files:TaskFiles": "raftd.tasks.context.TaskContext.files",
}
"""Classes that users reach only through an attribute, and that attribute."""

PRIVATE_CONSTRUCTORS = {
    *NAMESPACES,
    "raftctl:AsyncCaller",
    "raftctl:BackupReport",
    "raftctl:BlockingCaller",
    "raftctl:Caller",
    "raftctl:Future",
    "raftd.tasks.context:Blobs",
    "raftd.tasks.context:TaskContext",
    "raftd.tasks.registry:TaskKind",
}


def public_objects() -> dict[str, Any]:
    """Return the exports and namespaces by ``module:name``."""
    exports = [f"{module}:{name}" for module in MODULES for name in import_module(module).__all__]
    return {name: resolve_name(name) for name in (*exports, *NAMESPACES)}


def error_classes() -> set[type[errors.RaftdError]]:
    """Return the exported and private classes of ``raftd.errors``."""
    values = [*vars(errors).values(), *vars(futures).values()]
    return {value for value in values if isinstance(value, type) and issubclass(value, errors.RaftdError)}


def public_members(name: str, cls: type) -> dict[str, Any]:
    """Return a class's public attributes and constructor. Instance attributes are None."""
    names = inventory.attributes(cls)
    if name not in PRIVATE_CONSTRUCTORS and inventory.is_ours(inspect.getattr_static(cls, "__init__")):
        names.insert(0, "__init__")
    return {member: getattr(cls, member, None) for member in names}


def public_declarations() -> Iterator[tuple[str, Any]]:
    """Yield every public class, function, method and property getter."""
    for name, value in public_objects().items():
        if isinstance(value, type) or inspect.isfunction(value):
            yield name, value
        if isinstance(value, type):
            for attribute, member in public_members(name, value).items():
                function = member.fget if isinstance(member, property) else member
                if inspect.isfunction(function) or inspect.ismethod(function):
                    yield f"{name}.{attribute}", function


def _format_parameters(parameters: Iterable[inspect.Parameter]) -> str:
    """Format names and kinds, and mark optional parameters with ``=``."""
    bare = [
        item.replace(annotation=item.empty, default=item.empty if item.default is item.empty else ...)
        for item in parameters
        if item.name != "self"
    ]
    return str(inspect.Signature(bare)).replace("=Ellipsis", "=")


def _format_member(name: str, value: object) -> str:
    if inspect.isfunction(value) or inspect.ismethod(value):
        return name + _format_parameters(inspect.signature(value).parameters.values())
    return f"{name} = {value.value!r}" if isinstance(value, Enum) else name


def _error_codes(cls: type) -> list[str]:
    """Return the codes of an exported error and its private subclasses."""
    private = error_classes() - set(public_objects().values())
    return sorted(
        error.code
        for error in error_classes()
        if next(base for base in error.__mro__ if base not in private) is cls
    )


def _describe_class(name: str, cls: type) -> Iterator[str]:
    members = public_members(name, cls)
    if bases := [base.__name__ for base in cls.__bases__ if issubclass(base, BaseException)]:
        yield f"bases: {', '.join(bases)}"
    if issubclass(cls, errors.RaftdError):
        yield f"codes: {', '.join(_error_codes(cls))}"
        if cls is not errors.RaftdError:
            inherited = public_members(name, errors.RaftdError)
            members = {member: value for member, value in members.items() if member not in inherited}
    if issubclass(cls, msgspec.Struct):  # fields come first, because their order matters
        members = {field.name: None for field in inventory.struct_parameters(cls)} | members
    if issubclass(cls, Enum):
        members = {**cls.__members__, **members}
    for member, value in members.items():
        yield _format_member(member, value)


def describe() -> str:
    """Return the snapshot's text for the current code."""
    lines = ["# Generated by: python -m tests.compatibility.surface"]
    for name, value in public_objects().items():
        lines += ["", _format_member(NAMESPACES.get(name, name.replace(":", ".")), value)]
        if isinstance(value, type):
            lines += (f"    {line}" for line in _describe_class(name, value))
    lines.append("")
    for program, root in (("raftctl", get_root()), ("raftd", get_command(app))):
        commands = dict(inventory.commands(program, root))
        global_options = set(commands[program])
        for command, options in sorted(commands.items()):
            own_options = global_options if command == program else set(options) - global_options
            lines.append(" ".join(["$", command, *sorted(own_options)]))
    lines += (f"$ raftctl {name} = {alias.expansion}" for name, alias in sorted(ALIASES.items()))
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    SNAPSHOT.write_text(describe())

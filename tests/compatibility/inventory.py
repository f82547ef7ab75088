"""Extracts an inventory of externally visible names and values from the installed code.

An inventory maps each declaration to a set of facts, such as ``owner: Str``. The fixture generator runs this module on
a release and keeps what leaves the process. The tests run it on the current code, where those facts must still hold.
"""

import ast
import dataclasses
import dis
import inspect
import pkgutil
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cache
from importlib import import_module
from inspect import Parameter
from itertools import pairwise
from typing import Any

import msgspec
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto

from raftd.tasks.pickled_names import ALIASES
from tests.compatibility.sources import MODULES, PACKAGES, parse

REQUIRED = "requires "
"""Prefix of the one kind of fact that may be removed but not added: a field or parameter without a default."""

Inventory = Mapping[str, Collection[str]]

INTERNAL_ATTRIBUTES = {
    "BackupReport": {"manifest"},
    "Future": {"error"},
    "RaftdError": {"exit_code", "remedy"},
}
"""Undocumented attributes of public classes. They have no underscore because our other packages use them."""


def find_violations(released: Inventory, current: Inventory, *, may_move: bool = False) -> list[str]:
    """Describe each incompatible change.

    With ``may_move``, a declaration whose Python name is gone may match any declaration that is not pinned itself.
    """
    unpinned = sorted(current.keys() - released.keys()) if may_move else []
    violations = []
    for name, facts in released.items():
        candidates = [name] if name in current else unpinned
        changes = (compare(facts, current[candidate]) for candidate in candidates)
        violations += [f"{name}: {change}" for change in min(changes, key=len, default=["is gone"])]
    return violations


def compare(released: Collection[str], current: Collection[str]) -> list[str]:
    lost = [f"lost `{fact}`" for fact in released if fact not in current and not fact.startswith(REQUIRED)]
    return lost + [f"now {fact}" for fact in current if fact.startswith(REQUIRED) and fact not in released]


# --- protobuf ---------------------------------------------------------------------------------------------------------


def wire() -> Inventory:
    """Describe all protobuf messages, enums and services, regardless of the file that declares them."""
    inventory: dict[str, list[str]] = {}
    for module in (name for name in MODULES if name.endswith("_pb2")):
        file = FileDescriptorProto.FromString(import_module(module).DESCRIPTOR.serialized_pb)
        inventory.update(_wire_types(file.package, file.message_type, file.enum_type))
        for service in file.service:
            inventory[f"{file.package}.{service.name}"] = [_wire_method(rpc) for rpc in service.method]
    return inventory


def _wire_method(rpc: Any) -> str:
    request = f"stream {rpc.input_type}" if rpc.client_streaming else rpc.input_type
    response = f"stream {rpc.output_type}" if rpc.server_streaming else rpc.output_type
    return f"{rpc.name}({request}) -> {response}"


def _wire_types(scope: str, messages: Iterable[Any], enums: Iterable[Any]) -> Iterator[tuple[str, list[str]]]:
    for enum in enums:
        yield f"{scope}.{enum.name}", [f"{value.name} = {value.number}" for value in enum.value]
    for message in messages:
        yield f"{scope}.{message.name}", [_wire_field(message, field) for field in message.field]
        yield from _wire_types(f"{scope}.{message.name}", message.nested_type, message.enum_type)


def _wire_field(message: Any, field: FieldDescriptorProto) -> str:
    label = "repeated " if field.label == field.LABEL_REPEATED else ""
    kind = field.type_name or field.Type.Name(field.type).removeprefix("TYPE_").lower()
    # An `optional` field appears as a oneof with a single member.
    oneof = f" in {message.oneof_decl[field.oneof_index].name}" if field.HasField("oneof_index") else ""
    return f"{label}{kind} {field.name} = {field.number}{oneof}"


# --- structs and enums ------------------------------------------------------------------------------------------------


def classes() -> dict[str, type]:
    return {
        f"{module}:{value.__name__}": value
        for module in MODULES
        for value in vars(import_module(module)).values()
        if isinstance(value, type) and module in ALIASES.get(value.__module__, [value.__module__])
    }


@cache
def structs() -> Inventory:
    """Describe how msgspec serializes each struct, dataclass and named tuple."""
    inventory = {}
    for name, cls in classes().items():
        if issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls) or hasattr(cls, "_fields"):
            with suppress(NameError, TypeError):  # msgspec cannot decode this class, so it is not a format
                inventory[name] = list(_struct_facts(msgspec.inspect.type_info(cls)))
    return inventory


def _struct_facts(struct: Any) -> Iterator[str]:
    by_position = getattr(struct, "array_like", issubclass(struct.cls, tuple))
    yield f"{'array' if by_position else 'map'} with tag {getattr(struct, 'tag', None)}"
    if not getattr(struct, "forbid_unknown_fields", False):
        yield "ignores unknown fields"
    for position, field in enumerate(struct.fields):
        prefix = f"#{position} " if by_position else ""
        yield f"{prefix}{field.encode_name}: {_type_name(field.type)}"
        if field.required:
            yield REQUIRED + field.encode_name
        else:
            has_factory = field.default_factory in (dict, list, set)
            yield f"{field.encode_name}={_literal(field.default_factory() if has_factory else field.default)}"


def _type_name(info: Any) -> str:
    """Describe a type without class names. Nested structs and enums have their own inventory entries."""
    if isinstance(info, msgspec.inspect.Metadata):
        return _type_name(info.type)
    nested = [getattr(info, key) for key in ("item_type", "key_type", "value_type") if hasattr(info, key)]
    arguments = [
        *map(_type_name, (*nested, *getattr(info, "item_types", ()))),
        *sorted(map(_type_name, getattr(info, "types", ()))),
        *sorted(map(repr, getattr(info, "values", ()))),
    ]
    return type(info).__name__.removesuffix("Type") + (f"[{', '.join(arguments)}]" if arguments else "")


def _literal(value: object) -> str:
    """Return the source text of a plain value, or ``...`` for any other object."""
    text = repr(value.value if isinstance(value, Enum) else value)
    try:
        ast.literal_eval(text)
    except (SyntaxError, ValueError):
        return "..."
    return text


def enums() -> Inventory:
    """Describe enum values. Members may be renamed, so numbers are identified by their position."""
    return {
        name: [
            member.value if isinstance(member.value, str) else f"#{position} = {member.value}"
            for position, member in enumerate(cls)
        ]
        for name, cls in classes().items()
        if issubclass(cls, Enum)
    }


# --- Python interfaces ------------------------------------------------------------------------------------------------


def interfaces(names: Iterable[str]) -> Inventory:
    """Describe objects given as ``module:qualified.name``. Omit those that do not exist."""
    inventory = {}
    for name in names:
        with suppress(ImportError, AttributeError):
            value = pkgutil.resolve_name(name)
            describe = _class_facts if isinstance(value, type) else _signature_facts
            inventory[name] = list(describe(value))
    return inventory


def is_ours(value: object) -> bool:
    return str(getattr(value, "__module__", "")).startswith(PACKAGES)


def attributes(cls: type) -> list[str]:
    """Return the public attributes that the project's code gives a class and its instances."""
    names = set()
    for base in filter(is_ours, cls.__mro__):
        names |= {*vars(base), *inspect.get_annotations(base)}
        if inspect.isfunction(init := vars(base).get("__init__")):
            names |= {
                step.argval
                for owner, step in pairwise(dis.get_instructions(inspect.unwrap(init)))
                if step.opname == "STORE_ATTR" and owner.opname != "LOAD_ATTR"  # not self.part.name
            }
    for base in cls.__mro__:
        names -= INTERNAL_ATTRIBUTES.get(base.__name__, set())
    return sorted(name for name in names if re.match(r"[^_]|__(a?enter|a?iter|await|call|len)__", name))


def _class_facts(cls: type) -> Iterator[str]:
    if issubclass(cls, Enum):
        yield from (f"{member.name} = {member.value!r}" for member in cls)
    elif issubclass(cls, msgspec.Struct):
        yield from _parameter_facts(struct_parameters(cls))
    elif issubclass(cls, tuple) or is_ours(inspect.getattr_static(cls, "__init__")):
        yield from _signature_facts(cls)
    yield from (f".{name}" for name in attributes(cls))
    if issubclass(cls, BaseException | msgspec.Struct):
        yield f"pickled as {cls.__module__}:{cls.__qualname__}"
    if issubclass(cls, BaseException):
        yield from (f"is a {base.__name__}" for base in cls.__mro__[1:-2])
        for name in ("code", "exit_code", "retryable"):
            if hasattr(cls, name):
                yield f".{name} = {_literal(getattr(cls, name))}"


def _signature_facts(function: Any) -> Iterator[str]:
    if not (callable(function) and is_ours(function)):
        return
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    yield "async def" if is_async else "def"
    parameters = [item for item in inspect.signature(function).parameters.values() if item.name != "self"]
    yield from _parameter_facts(parameters)


def struct_parameters(cls: Any) -> Iterator[Parameter]:
    """Replace ``inspect.signature``, which fails if a struct's annotations cannot be evaluated."""
    defaults = dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False))
    for name in cls.__struct_fields__:
        if name.startswith("_"):
            continue
        kind = Parameter.POSITIONAL_OR_KEYWORD if name in cls.__match_args__ else Parameter.KEYWORD_ONLY
        default = defaults.get(name, msgspec.NODEFAULT)
        yield Parameter(name, kind, default=Parameter.empty if default is msgspec.NODEFAULT else default)


def _parameter_facts(parameters: Iterable[Parameter]) -> Iterator[str]:
    for position, parameter in enumerate(parameters):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield parameter.kind.description
            continue
        key = parameter.name if parameter.kind is parameter.KEYWORD_ONLY else f"#{position}"
        if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            yield f"{key} is {parameter.name}"
        is_required = parameter.default is parameter.empty
        yield REQUIRED + key if is_required else f"{key}={_literal(parameter.default)}"
        yield key


def commands(name: str, command: Any) -> Iterator[tuple[str, list[str]]]:
    """Describe the options of a CLI command and its subcommands."""
    flags = (flag for option in command.params for flag in (*option.opts, *option.secondary_opts))
    yield name, [flag for flag in flags if flag.startswith("-")]
    for child in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from commands(f"{name} {child}", command.get_command(None, child))


# --- literals ---------------------------------------------------------------------------------------------------------


_STRING_NODES = {ast.Constant, ast.JoinedStr, ast.BinOp, ast.Subscript, ast.Dict, ast.Call}


@cache
def literals() -> dict[str, Inventory]:
    """Return three inventories: module ``constants``, the ``keys`` of dict displays, and each package's ``strings``."""
    constants, keys = {}, {}
    strings = defaultdict[str, set[str]](set)
    for module in (name for name in MODULES if "_pb2" not in name):
        tree = parse(module)
        for statement in tree.body:
            match statement:
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(
                    ast.Name(name), _, ast.expr() as value
                ):
                    # A number alone is too common to be recognized after a move.
                    source = ast.unparse(value)
                    constants[f"{module}:{name}"] = [f"{name} = {source}" if source.isdigit() else source]
        for node in (node for node in ast.walk(tree) if type(node) in _STRING_NODES):
            strings[module.partition(".")[0]].update(_string_facts(node))
            if isinstance(node, ast.Dict) and (names := _strings_in(node.keys)):
                keys[f"{module}:{','.join(sorted(names))}"] = names
    return {"constants": constants, "keys": keys, "strings": strings}


def _strings_in(nodes: Iterable[ast.AST | None]) -> list[str]:
    return [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]


def _template(node: ast.Constant | ast.JoinedStr) -> str:
    parts = node.values if isinstance(node, ast.JoinedStr) else [node]
    return "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)


def _string_facts(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Constant(str()) | ast.JoinedStr():
            yield f"text {_template(node)}"
        case ast.BinOp(op=ast.Div(), right=ast.Constant(str()) | ast.JoinedStr() as name):
            yield f"path {_template(name)}"
        case ast.Subscript(slice=ast.Constant(str(key)), ctx=ast.Store()):
            yield f"key {key}"
        case ast.Dict():
            yield from (f"key {key}" for key in _strings_in(node.keys))
        case ast.Call(args=[ast.Constant(str(metric)), _, *rest]) if metric.startswith("raftd_"):
            for argument in (*rest[:1], *(keyword.value for keyword in node.keywords)):
                labels = _strings_in(getattr(argument, "elts", [argument]))
                yield from (f"label {metric} {label}" for label in labels if label)

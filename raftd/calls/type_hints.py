"""Pickles the annotations and ``typing`` objects that cloudpickle drops or rejects.

Lazy values (PEP 649, PEP 695) are evaluated by the sender. They may use names that exist only under ``TYPE_CHECKING``,
which must not be an error unless the receiver needs them.

Pickles refer to `annotate`, `make_alias`, `make_parameter` and `set_alias_value`.
"""

from __future__ import annotations

import re
import sys
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType
from typing import Any, ForwardRef, NewType, ParamSpec, TypeVar, TypeVarTuple

from raftd.calls import cloudpickle
from raftd.tasks.pickled_names import pickled

HAS_LAZY_ANNOTATIONS = sys.version_info >= (3, 14)

if sys.version_info >= (3, 14):
    import annotationlib
else:
    annotationlib: Any = None

_PARAMETER_PREFIXES = {TypeVar: "", TypeVarTuple: "*", ParamSpec: "**"}
_PARAMETER_OPTIONS = ("constraints", "bound", "covariant", "contravariant", "infer_variance")


# --- annotations ------------------------------------------------------------------------------------------------------


def evaluate(owner: Any) -> dict[str, Any] | Exception:
    """Return a function's or class's annotations, with forward references for undefined names, or their error."""
    if not HAS_LAZY_ANNOTATIONS:
        return dict(owner.__annotations__)
    try:
        return dict(annotationlib.get_annotations(owner, format=annotationlib.Format.FORWARDREF))
    except Exception as error:  # an annotation is an arbitrary expression
        return error


@pickled
def annotate(values: dict[str, Any] | Exception, format_code: int) -> dict[str, Any]:
    """Implement ``__annotate__``, which ``functools.wraps`` and ``TypedDict`` use instead of ``__annotations__``."""
    if isinstance(values, Exception):
        raise values
    if format_code != annotationlib.Format.STRING:
        return dict(values)
    unwrapped = {name: getattr(value, "__forward_arg__", value) for name, value in values.items()}
    return dict(annotationlib.annotations_to_string(unwrapped))


def is_annotate_function(value: object) -> bool:
    """Return whether a value is an ``__annotate__`` function. ``update_wrapper`` stores those in decorator objects."""
    return HAS_LAZY_ANNOTATIONS and type(value) is FunctionType and value.__name__ == "__annotate__"


def reduce_annotate_function(function: Any) -> tuple[Any, ...]:
    """Reduce an ``__annotate__`` function to its result, because its closure can hold a whole class namespace."""
    return partial, (
        annotate,
        annotationlib.call_annotate_function(function, annotationlib.Format.FORWARDREF),
    )


class EvaluatedFunction:
    """A view of a function whose ``__annotations__`` cloudpickle can read without an error."""

    def __init__(self, function: Any) -> None:
        self.function = function

    def __getattribute__(self, name: str) -> Any:
        function = super().__getattribute__("function")
        return evaluate(function) if name == "__annotations__" else getattr(function, name)


def reduce_forward_ref(reference: Any) -> tuple[Any, ...]:
    """Omit the namespaces that a lazy annotation's forward reference holds, which include all globals."""
    options = {"module": reference.__forward_module__, "is_class": reference.__forward_is_class__}
    return partial(ForwardRef, **options), (reference.evaluate(format=annotationlib.Format.STRING),)


def iter_annotation_names(owner: Any) -> Iterator[str]:
    """Yield the names in a function's or class's string annotations, which ``typing.get_type_hints`` looks up."""
    is_unannotated = (
        isinstance(owner, type) and not HAS_LAZY_ANNOTATIONS and "__annotations__" not in vars(owner)
    )
    hints = {} if is_unannotated else evaluate(owner)  # which would add the attribute
    for annotation in () if isinstance(hints, Exception) else hints.values():
        for text in _iter_strings(annotation):
            yield from re.findall(r"[^\W\d]\w*", text)


def _iter_strings(annotation: Any) -> Iterator[str]:
    """Yield the unevaluated parts of an annotation, such as "Row" in ``list["Row"]``."""
    if type(annotation) is str:
        yield annotation
    elif type(annotation) is ForwardRef:
        yield annotation.__forward_arg__
    elif type(annotation) is not type and typing.get_origin(annotation) not in (None, typing.Literal):
        for argument in getattr(annotation, "__args__", ()):
            yield from _iter_strings(argument)


# --- type parameters, type aliases and NewType ------------------------------------------------------------------------


def is_named_hint(value: object) -> bool:
    """Return whether a value is one of the ``typing`` objects that ``pickle`` stores by name."""
    cls = type(value)
    is_alias = cls.__name__ == "TypeAliasType" and cls.__module__ in ("typing", "typing_extensions")
    return is_alias or cls is NewType or cls in _PARAMETER_PREFIXES


def reduce_named_hint(hint: Any) -> tuple[Any, ...]:
    """Reduce an object for which `is_named_hint` holds, by value."""
    cls, name = type(hint), hint.__name__
    if cls is NewType:
        return object.__new__, (NewType,), vars(hint)
    if cls in _PARAMETER_PREFIXES:
        tracker_id = cloudpickle.get_or_create_tracker_id(hint)
        return make_parameter, (cls, name, _parameter_options(hint), tracker_id)
    if cls.__module__ == "typing_extensions":  # its values are not lazy
        factory: Callable[..., Any] = cls
        return partial(factory, type_params=hint.__type_params__), (name, hint.__value__)
    namespace = {"__name__": hint.__module__}
    arguments = name, hint.__type_params__, namespace
    try:
        return make_alias, arguments, (namespace, hint.__value__), None, None, set_alias_value
    except NameError:  # reading the copy's value raises it too
        return make_alias, arguments


def _parameter_options(parameter: Any) -> dict[str, Any]:
    """Return a type parameter's constructor arguments, except for those with undefined names."""
    options = {}
    for name in (*_PARAMETER_OPTIONS, "default") if _has_default(parameter) else _PARAMETER_OPTIONS:
        with suppress(NameError, AttributeError):
            options[name] = getattr(parameter, f"__{name}__")
    return options


def _has_default(parameter: Any) -> bool:
    return sys.version_info >= (3, 13) and parameter.has_default()


@pickled
def make_parameter(cls: Callable[..., Any], name: str, options: dict[str, Any], tracker_id: str) -> Any:
    """Reconstruct a type parameter, preserving its identity across pickles."""
    constraints = options.pop("constraints", ())
    return cloudpickle.lookup_class_or_track(tracker_id, cls(name, *constraints, **options))


@pickled
def make_alias(name: str, parameters: tuple[Any, ...], namespace: dict[str, Any]) -> Any:
    """Create an alias for `set_alias_value` to complete. Only a ``type`` statement can create a recursive one."""
    namespace["_parameters"] = parameters
    declarations = ", ".join(_declare(item, f"_parameters[{index}]") for index, item in enumerate(parameters))
    signature = f"{name}[{declarations}]" if parameters else name
    exec(f"type {signature} = _alias_value", namespace)
    return namespace[name]


def _declare(parameter: Any, expression: str) -> str:
    """Return the source that declares a copy of a type parameter, to which `expression` evaluates."""
    source = f"{_PARAMETER_PREFIXES[type(parameter)]}{parameter.__name__}"
    if type(parameter) is TypeVar and parameter.__bound__ is not None:
        source += f": {expression}.__bound__"
    elif getattr(parameter, "__constraints__", ()):
        source += f": (*{expression}.__constraints__,)"
    if _has_default(parameter):
        source += f" = {expression}.__default__"
    return source


@pickled
def set_alias_value(alias: Any, state: tuple[dict[str, Any], Any]) -> None:
    """Set an alias's value, substituting the type parameters that `make_alias` declared for the originals."""
    namespace, value = state
    copies = dict(zip(namespace["_parameters"], alias.__type_params__, strict=True))
    if type(value) is TypeVar:
        value = copies.get(value, value)
    elif copies and typing.get_origin(value) and value.__parameters__:
        arguments = [copies.get(parameter, parameter) for parameter in value.__parameters__]
        value = value[
            tuple(typing.Unpack[item] if type(item) is TypeVarTuple else item for item in arguments)
        ]
    namespace["_alias_value"] = value

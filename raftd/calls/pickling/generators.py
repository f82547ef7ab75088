"""Recognizes random number generators, whose copies would repeat their numbers."""

from types import BuiltinMethodType, MethodType
from typing import Any

_GENERATORS = {
    "random.Random",
    "numpy.RandomState",
    "numpy.Generator",
    "numpy.BitGenerator",
    "torch.Generator",
}
"""By top-level package and class name."""

_GENERATOR_NAMES = {name.partition(".")[2] for name in _GENERATORS}


def is_generator(value: Any) -> bool:
    """Return whether a value is a random number generator, or a method of one. This imports no library."""
    owner = value.__self__ if type(value) in (MethodType, BuiltinMethodType) else value
    return any(
        cls.__name__ in _GENERATOR_NAMES
        and f"{cls.__module__.partition('.')[0]}.{cls.__name__}" in _GENERATORS
        for cls in type(owner).__mro__
    )

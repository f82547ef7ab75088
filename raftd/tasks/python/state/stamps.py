"""Identifies the values that calls receive, and their versions. ``pickles`` computes them, but is slow to import."""

from typing import NamedTuple, TypeAlias

Home: TypeAlias = tuple[str, str]
"""A module name and an attribute name."""


class Stamp(NamedTuple):
    """Describes a value that calls receive. Only `digest` is sent.

    Attributes:
        digest: changes whenever the value does. For a random generator, only when it is another object.
        generator_id: that of the user's random generator that the value is, or of the first one within it.
        generator_state: the digest of its state, if the value is a generator or a generator's method.
    """

    digest: str
    generator_id: str = ""
    generator_state: str = ""


ValueKey: TypeAlias = str | Home
"""The name of a global or class attribute, or an imported object's home."""

Stamps: TypeAlias = dict[ValueKey, Stamp]

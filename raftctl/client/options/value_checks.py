"""Checks on a sweep's values, whatever their source."""

import re
from collections.abc import Sequence

from raftd.errors import InvalidRequest, PayloadTooLarge
from raftd.spec.arrays import ArrayRange
from raftd.spec.placeholders import MODIFIERS, placeholder_regex, placeholders

MAX_VALUES_BYTES = 4_000_000
"""The total size of a sweep's values, each with a separator. They must fit in one log entry, with the command."""

VALUES_LIMIT = f"a job holds at most {MAX_VALUES_BYTES // 1_000_000} MB of values"

# In these patterns, NUL stands for an empty value, and quotes have been removed.
_PATH_CHANGE = r"[/*?]\0|\0(?:[/*?]|\[\w)"
_DIRECTORY_CHANGE = r"(?<![^\s;&|(`])(?:cd|pushd)(?: +-\S+)* +\0+(?![^\s;&|<>)`])"


def validate_size(sweep: ArrayRange) -> None:
    """Raise PayloadTooLarge if the values exceed `MAX_VALUES_BYTES`."""
    size_bytes = sum(len("\n".join(parameter.values).encode()) + 1 for parameter in sweep.parameters)
    if size_bytes > MAX_VALUES_BYTES:
        raise PayloadTooLarge(
            f"the sweep has {size_bytes:,} bytes of values, but {VALUES_LIMIT}",
            "submit it in parts; for consecutive numbers, use array indexes such as 1-1000000",
        )


def reject_empty_paths(templates: Sequence[str], sweep: ArrayRange) -> None:
    """Raise InvalidRequest if an empty value would select another directory, as in ``rm -r out/{x}`` or ``cd {x}``."""
    text = " ".join(templates)
    definitions = placeholders(sweep.names)
    pattern = placeholder_regex(tuple(definitions))
    columns = {parameter.name: parameter.values for parameter in sweep.parameters}
    stand_ins = {}
    for placeholder in set(pattern.findall(text)):
        name, modifier = definitions[placeholder]
        values = [value and MODIFIERS[modifier](value) for value in columns.get(name, ["0"])]
        stand_ins[placeholder] = "\0" if "" in values else "x/" if any(v[-1] == "/" for v in values) else "x"
    if "\0" not in stand_ins.values():
        return
    outline = re.sub("[\"']", "", pattern.sub(lambda match: stand_ins[match[0]], text))
    if match := re.search(f"{_PATH_CHANGE}|{_DIRECTORY_CHANGE}", outline):
        optional = [placeholder for placeholder in pattern.findall(text) if stand_ins[placeholder] == "\0"]
        placeholder = optional[outline.count("\0", 0, match.start())]
        place = "after cd" if match[0][0].isalpha() else "next to a / or a wildcard"
        raise InvalidRequest(
            f"{placeholder} is empty for some tasks, so {place} it would select other files",
            f"fill in or remove those values; if that is intended, use a shell variable: 'v={placeholder}; ... $v'",
        )

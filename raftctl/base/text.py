"""Text and JSON formatting. Control characters are escaped to prevent terminal injection."""

import json
import os
import re
from collections.abc import Sequence
from typing import Any

_UNSAFE = (
    "\x7f-\x9f"  # DEL and the C1 controls; 0x9b is equivalent to ESC [
    "\u061c\u200b\u200e\u200f\u2060-\u206f\ufeff\ufff9-\ufffb\U000e0000-\U000e0fff"  # invisible characters
    "\u2028-\u202e"  # line and paragraph separators, and bidirectional overrides
    "\ud800-\udfff"  # surrogate escapes for arguments that are not valid UTF-8
)
_UNSAFE_IN_TEXT = f"[\x00-\x1f{_UNSAFE}]"
_UNSAFE_IN_JSON = f"[{_UNSAFE}]"  # json.dumps already escapes the C0 controls
_RAW_MARKER = os.urandom(16).hex()  # random, so that no user's text equals it


def sanitize(text: str) -> str:
    r"""Escape control characters, including newlines, in Python notation. Idempotent."""
    return re.sub(_UNSAFE_IN_TEXT, lambda match: match[0].encode("unicode_escape").decode("ascii"), text)


class RawJson:
    """Valid JSON that `to_json` copies verbatim, such as the number ``1e-3``."""

    def __init__(self, text: str) -> None:
        self.text = text


def to_json(value: Any, *, indent: int | None = None, compact: bool = False) -> str:
    """Serialize a value as JSON, losslessly escaping all control characters."""
    separators = (",", ":") if compact else None
    fragments: list[str] = []

    def defer(raw: object) -> str:
        if not isinstance(raw, RawJson):
            raise TypeError(f"{type(raw).__name__} is not JSON serializable")
        fragments.append(raw.text)
        return _RAW_MARKER

    text = json.dumps(value, ensure_ascii=False, indent=indent, separators=separators, default=defer)
    text = "".join(map(str.__add__, text.split(f'"{_RAW_MARKER}"'), [*fragments, ""]))
    return re.sub(_UNSAFE_IN_JSON, lambda match: json.dumps(match[0])[1:-1], text)


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun: ``1 node``, ``3 nodes``."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def format_flags(**flags: bool) -> list[str]:
    """Return the command-line flags that are set: ``keep_data=True`` becomes ``--keep-data``."""
    return [f"--{name.replace('_', '-')}" for name, is_set in flags.items() if is_set]


def format_size(size_bytes: int) -> str:
    """Format a size in binary units: ``812 B``, ``4.1 KiB``, ``63 MiB``."""
    amount, units = float(size_bytes), ["B", "KiB", "MiB", "GiB", "TiB"]
    while amount >= 1024 and len(units) > 1:
        amount /= 1024
        units.pop(0)
    return f"{amount:.1f} {units[0]}" if units[0] != "B" and amount < 10 else f"{amount:.0f} {units[0]}"


def natural_key(name: str) -> tuple[int, str]:
    """Return a natural sort key for a node name, so that ``n2`` precedes ``n10``."""
    return len(name), name


def join_names(names: Sequence[str], limit: int = 3) -> str:
    """Format names as ``n1, n2 and n3`` or, beyond `limit`, as ``n1, n2 and 7 more``."""
    *first, last = names if len(names) <= limit else [*names[: limit - 1], f"{len(names) - limit + 1} more"]
    return f"{', '.join(first)} and {last}" if first else last

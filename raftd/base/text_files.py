"""Decoding of the text files that users write: tables, lists, JSON and configuration files."""

import re

import webencodings

SAVE_AS_UTF8 = "save the file as UTF-8"


def decode_text(data: bytes) -> str:
    """Decode UTF-8, or the encoding that a byte order mark names. Invalid bytes become surrogate escapes.

    Raises:
        ValueError: UTF-16 text is truncated or corrupt.
    """
    return webencodings.decode(data, "utf-8", "surrogateescape")[0]


def has_invalid_bytes(text: str) -> bool:
    """Return whether `decode_text` met bytes that are not UTF-8. Their meaning depends on an unknown encoding."""
    return not text.isascii() and re.search("[\udc80-\udcff]", text) is not None


def validate_text(text: str) -> str:
    """Return a decoded document. Raises ValueError, naming the line, if it has invalid bytes or is binary."""
    if has_invalid_bytes(text) or "\0" in text:
        lines = enumerate(text.split("\n"), 1)
        number = next(number for number, line in lines if has_invalid_bytes(line) or "\0" in line)
        raise ValueError(f"line {number} is not UTF-8 text; {SAVE_AS_UTF8}")
    return text


def split_list(text: str) -> list[str]:
    """Split hosts at commas and whitespace. The text may come from a file with comments: ``"$(cat hosts.txt)"``."""
    return re.split(r"\s*,\s*|\s+", re.sub(r"(?m)(^|\s)#.*", "", text.removeprefix("\ufeff")).strip())

"""Finds the placeholders in the texts of an array, and text that looks like a placeholder but would not be replaced.

Such text is the same for all tasks. After ``mv {} {#}.old``, all files but one would be gone.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches
from itertools import product

from raftctl.client.errors import InvalidRequest
from raftd.scheduler.state.file_names import from_utf8
from raftd.scheduler.state.model import MAX_KIND_CHARS, ArraySpec
from raftd.scheduler.state.values import PARTS, any_of, fill, label_of, placeholders

__all__ = [
    "MAX_KIND_CHARS",
    "PARTS",
    "any_of",
    "fill",
    "from_utf8",
    "label_of",
    "misspelt_in",
    "placeholders",
    "refuse_escape",
    "refuse_mistakes",
    "unknown_in",
    "used_in",
]

_OF_PARALLEL = r"""(?xs) (?<!\$) \{ (?:
      0?[#%] | \#\# | -?\d*[+./]+ | -\d+                           # {#} {%} {+/} {..} {2.} {-1}
    | \d*=.*=                                                      # {= s/a/b/ =}
    | %%?\.[a-z]\w* | :-\w+ | //?[^\s/,{}]+/[^\s/,{}]*             # {%.txt} {:-default} {/old/new}
    ) \}"""

_OF_POSITION = r"""(?x)
      (?<![]$)@]) (?<!\\\w) \{1\}          # but not ${1}, HEAD@{1}, [0-9]{1} and \d{1}
    | (?<![^\s/_='">}]) \{[1-9]\d?\}       # only if it cannot be the repetition in a{2}
    """

_NAMED = r"(?<!\$)\{ *(%s)(?:\+?[./]*|[.:!][^\s{}]+) *\}"
"""A name in braces, also in the forms ``{ lr }``, ``{lr..}`` and ``{lr:.3f}``, but not ``{n++}`` of awk."""

_OF_AWK = ("print", "next", "exit")


def used_in(texts: Sequence[str], names: tuple[str, ...]) -> dict[str, tuple[str, str]]:
    """Return those of the `placeholders` for these names that are in one of the texts."""
    known = placeholders(names)
    return {one: known[one] for text in texts for one in any_of(tuple(known)).findall(text)}


def unknown_in(texts: Sequence[str], names: tuple[str, ...]) -> list[str]:
    """Return the words in braces, such as ``{sample}``, that are not `placeholders` for these names."""
    found = [one for text in texts for one in re.finditer(r"(?<!\$)\{([^\W\d][\w-]*)[./]*\}", text)]
    return [one[0] for one in found if one[0] not in placeholders(names) and one[1] not in _OF_AWK]


def misspelt_in(texts: Sequence[str], names: tuple[str, ...]) -> list[str]:
    """Return the texts in braces that are nearly `placeholders` for these names, such as ``{Sample Id}``."""
    letter = rf"[\w{re.escape(''.join(names).replace(' ', ''))}-]"  # a column can be called "mass (kg)"
    words = rf"(?!print |-){letter}+(?: +{letter}+)*"
    found = [one for text in texts for one in re.finditer(_NAMED % words, text)]
    return [one[0] for one in found if one[0] not in placeholders(names) and _is_similar(one[1], names)]


def refuse_mistakes(texts: Sequence[str], names: tuple[str, ...]) -> None:
    """Raise InvalidRequest for a placeholder that only GNU parallel knows, and for a misspelt one.

    Args:
        names: the names of the parameters of the array.
    """
    known = placeholders(names)
    for text in texts:
        found = re.findall(_OF_PARALLEL, text)
        if "{0}" not in text:  # otherwise, it is a format of Python
            found += re.findall(_OF_POSITION, text)
        found += misspelt_in([text], names)
        if wrong := next((one for one in found if one not in known), None):
            own = " ".join(one for one, (name, _) in known.items() if name in (names or ("",)))
            raise InvalidRequest(
                f"{wrong} would not be replaced, so all tasks would get the same text",
                f"one of {own}; if you mean the text itself, write {{text}} and add --each 'text={wrong}'",
            )


def refuse_escape(option: str, path: str, array: ArraySpec | None) -> None:
    """Raise InvalidRequest if a value would lead out of the directory with which a path such as ``logs/{}`` begins.

    If the path begins with a placeholder, the user wants the values to choose the directory.
    """
    if array is None or any_of(tuple(placeholders(array.names))).match(path):
        return
    columns = {one.name: one.values for one in array.parameters}
    choices = {
        one: [PARTS[part](value) for value in columns[name]]
        for one, (name, part) in used_in([path], array.names).items()
        if name in columns
    }
    wrong = [text for texts in choices.values() for text in texts if ".." in text.split("/")]
    # Values can also add up to `..`, as in `{a}{b}`. Only the dots and slashes at their ends matter for that, so few
    # combinations need to be tried.
    ends = [{re.sub(r"(?s)[^./](.*[^./])?", "x", text) for text in texts} for texts in choices.values()]
    for combination in product(*ends):
        filled = path
        for one, text in zip(choices, combination, strict=True):
            filled = filled.replace(one, text)
        if filled.split("/").count("..") > path.split("/").count(".."):
            wrong.append("..")
    if wrong:
        raise InvalidRequest(
            f"{option} {path}: a value would put {wrong[0][:200]!r} into the path, and so leave its directory",
            "change the value, or use only its last part, as in {/} and {name/}",
        )


def _is_similar(word: str, names: Sequence[str]) -> bool:
    word, names = word.lower(), [name.lower() for name in names]
    is_reordered = sorted(word) in map(sorted, names)  # {rl} for {lr}
    return is_reordered or (word not in _OF_AWK and bool(get_close_matches(word, names, cutoff=0.75)))

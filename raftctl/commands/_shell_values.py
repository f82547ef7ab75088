"""Passes the values of ``--each`` and ``--each-line`` to a command line that runs in a shell.

In ``raftctl run --each-line files.txt 'sort {} | uniq'``, the shell must not read the name of a file as code. It would
split ``a b.txt`` into two words, and run the command in ``$(id).txt``. So the shell gets such values as arguments.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from raftctl.client.models import ArrayRange

_REFERENCES = {"": '"${%d}"', '"': "${%d}", "'": "'\"${%d}\"'"}
"""How a command line refers to an argument of the shell, by the quote that is open at this place."""


def shell_words(line: str, array: ArrayRange | None) -> tuple[str, ...]:
    """Return the program and the arguments that run a command line in a shell, for each task of an array.

    Values without special characters stay in the command line, so that lists show a shorter command.
    """
    places = [
        f"{{{parameter.name}}}"
        for parameter in (array.parameters if array is not None else ())
        if any(shlex.quote(value) != value for value in parameter.values)
    ]
    if not places:
        return "sh", "-c", line
    return "sh", "-c", _with_references(line, places), "sh", *places


def _with_references(line: str, places: Sequence[str]) -> str:
    """Replace the first of `places` by a reference to the shell's first argument, and so on."""
    quotes = [""]  # the open quote of the command line, and that of each open parenthesis in it

    def replaced(found: re.Match[str]) -> str:
        text, quote = found[0], quotes[-1]
        if text in places:
            return _REFERENCES[quote] % (places.index(text) + 1)
        if text.startswith("\\"):
            if quote == "'" and text == "\\'":  # a backslash has no effect in single quotes
                quotes[-1] = ""
        elif text in ("'", '"'):
            quotes[-1] = {"": text, text: ""}.get(quote, quote)
        elif (text == "$(" and quote != "'") or (text == "(" and not quote):
            quotes.append("")
        elif text == ")" and not quote and len(quotes) > 1:
            quotes.pop()
        return text

    return re.sub("|".join([*map(re.escape, places), r"""\\[^{]|\$\(|['"()]"""]), replaced, line)

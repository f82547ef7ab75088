"""Finds the shell variables that a command reads but does not set, without parsing it.

A name that also occurs as a bare word counts as set, which covers ``f=1``, ``for f in`` and ``read f`` alike.

``set -u`` alone is not enough: it does not reach a child shell, and a failed ``$(basename $f)`` does not stop the
enclosing command. Exporting the parameters instead would split file names, and let a CSV column replace ``PATH``.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from itertools import takewhile

_OTHER_LANGUAGE = r"[gm]?awk|g?sed|perl|php|[jy]q|R|Rscript"
"""Programs whose code has its own ``$NAME`` syntax."""

_QUOTED_CODE = rf"\b({_OTHER_LANGUAGE})\s([^'|;&\n]*'[^']*')+"
_VARIABLE = r"(?<![\\$])\$(?:\{[#!]?)?([A-Za-z_]\w*)"
# Not part of a variable, an option, a path or a placeholder, and not f=$f.
_BARE_WORD = r'(?<![-\w./$])(?<!\$\{)(?<!\$\{[#!])(\w+)(?![-\w./}]|="?\$\{?\1\b)'


def find_unset_variables(args: Sequence[str]) -> list[str]:
    """Return each NAME that a command reads as ``$NAME`` or ``${NAME``, and that occurs nowhere as a bare word."""
    shell_args = takewhile(lambda arg: not re.fullmatch(_OTHER_LANGUAGE, os.path.basename(arg)), args)
    text = re.sub(_QUOTED_CODE, "", " ".join(shell_args))
    bare_words = set(re.findall(_BARE_WORD, text))
    return [name for name in dict.fromkeys(re.findall(_VARIABLE, text)) if name not in bare_words]

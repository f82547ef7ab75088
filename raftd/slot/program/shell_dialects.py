"""Finds the syntax of bash or zsh that another shell would accept with another meaning.

A shell reports most foreign syntax itself, such as ``<(...)``. But dash prints ``{1..3}`` as it is, and takes
``[[ -f x ]]`` for a missing command, and thus for false.
"""

import re
from typing import NamedTuple

_QUOTED = r"""(?s)"(?:\\.|[^"\\])*"|'[^']*'|\\."""

_COMMAND = r"(?:^|[\n;&|({]|\bdo\s|\bthen\s)\s*"


class _Extensions(NamedTuple):
    """Patterns for syntax that is special only outside of quotes, and for what double quotes expand too."""

    unquoted: str
    expanded: str


_NOT_SH = _Extensions(
    unquoted=rf"""(?x)
          (?<!\$) \{{ [^\s{{}}]* (?:,|\.\.) [^\s{{}}]* \}}                    # {{a,b}} and {{1..3}}
        | &> | \$' | \w\+= | \becho\s+-n?[eE]
        | (?<![^\s;&|(]) (?: \[\[(?=\s) | (?:\[|test)\s[^;&|]*== )      # conditions
        | (?<![^\s;&|]) \(\(
        | {_COMMAND} (?:source|declare|typeset|let|shopt|pushd|mapfile|readarray) \s
    """,
    expanded=r"\$\{?(?:RANDOM|SECONDS|HOSTNAME|OSTYPE|E?UID|PIPESTATUS|BASH\w*)\b|\$\[",
)

_ONLY_ZSH = _Extensions(
    unquoted=rf"\*\*/|{_COMMAND}(?:setopt|print)\s",
    expanded=r"\$\{?\w+(?::[ehlrtu]\b|\[[-\d$])|\$\{?(?:pipestatus|ZSH\w*)\b",  # $f:r, and $a[1], which is the first
)

_ECHO_ESCAPE = r"""\becho\s(?!-n?e)(?:[^;&|'"]|'[^'\\]*'|"[^"\\]*")*(?:'[^'\\]*|"[^"\\]*)(\\[0abcefnrtv])"""
"""zsh and dash interpret these escapes, but bash does not."""


def find_unportable_syntax(line: str, shell: str, substitute: str) -> str:
    """Return a piece of a line for `shell` (bash or zsh) that differs in `substitute` (bash or sh), or ""."""
    unquoted = re.sub(_QUOTED, lambda match: match[0][0] * 2, line)
    expanded = re.sub(_QUOTED, lambda match: match[0] if match[0][0] == '"' else "''", line)
    dialects = [_NOT_SH] * (substitute == "sh") + [_ONLY_ZSH] * (shell == "zsh")
    for extensions in dialects:
        if match := re.search(extensions.unquoted, unquoted) or re.search(extensions.expanded, expanded):
            return match[0].strip("\n\t ;|")
    match = re.search(_ECHO_ESCAPE, line) if "bash" in (shell, substitute) else None
    return match[1] if match else ""

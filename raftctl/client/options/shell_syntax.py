"""An approximate shell parser that finds commands and the variables that they expand.

It accepts any text and ignores control flow. That suits detecting mistakes, but not security decisions.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

ESCAPED_DOLLAR = "\0"
"""Stands for a ``$`` that is escaped or starts no expansion. Arguments cannot contain NUL."""

_TOKEN = re.compile(r"""(?xs)
      (?P<arithmetic> (?: \$ | (?<![\w)\]]) ) \(\( (?: [^()] | \( (?: [^()] | \([^()]*\) )* \) )* \)\) )
    | (?P<variable> \$ (?: \w+ | [$#] | \{ [^{}'"`$\\]* ) )
    | \\. | \$\( | .""")
_UNQUOTED_TOKEN = re.compile(r"""(?xs)
      ' (?P<literal> [^']* ) '
    | (?<![^\s;&|(]) \# [^\n]*
    | <<-?[ ]* (?P<quote> ['"\\]?) (?P<end> \w+) ['"]? (?P<rest> [^\n]*) (?P<body> .*?) \n\t* (?P=end) (?![^\n])
    """)
"""Matches syntax that double quotes disable: a single-quoted string, a comment or a here-document."""

_EXPANSION = re.compile(r"\$(?:\{[#!]?(\w+)(?:\[([^]]*))?(:?[-+=?])?|(\w+))")
_OPERAND = re.compile(r"(?<![$#])\b(\w+)\b(?!\()(\s*=(?!=))?")
_SUBSTITUTION = re.compile(r"\$\((?!\()(?:[^()]|\([^()]*\))*\)|`[^`]*`|\$\{[^{}]*\}")


@dataclass
class Word:
    """A shell word.

    Attributes:
        text: the word without its quotes, and with ``?`` in place of each expansion.
        variables: the name and operator of each expanded variable, such as ``("x", ":-")`` for ``${x:-1}``.
    """

    text: str = ""
    variables: list[tuple[str, str]] = field(default_factory=list)


def parse_commands(code: str) -> list[list[Word]]:
    """Return the simple commands in shell code, including those in subshells and command substitutions."""
    commands = [command := [Word()]]
    # For each open parenthesis or backtick: its closer, the enclosing command and its quote state.
    stack: list[tuple[str, list[Word], bool]] = []
    position, is_quoted = 0, False
    while token := (not is_quoted and _UNQUOTED_TOKEN.match(code, position)) or _TOKEN.match(code, position):
        text, position, word = token[0], token.end(), command[-1]
        if token.re is _UNQUOTED_TOKEN:
            word.text += token["literal"] or ""
            if token["end"]:
                command += [_parse_here_document(token["body"], is_literal=bool(token["quote"])), Word()]
                code, position = token["rest"] + code[position:], 0
        elif is_quoted and text.startswith("(("):  # not arithmetic, but it may contain expansions
            word.text, position = word.text + "(", token.start() + 1
        elif token.lastgroup:
            word.text += "?"
            for enclosing in (command, *(entry[1] for entry in stack)):
                enclosing[-1].variables += _find_variables(token)
        elif text == '"':
            is_quoted = not is_quoted
        elif stack and text == stack[-1][0] and not is_quoted:
            _, command, is_quoted = stack.pop()
        elif text in ("$(", "`") or (text == "(" and not is_quoted):
            word.text += "?"
            stack.append(("`" if text == "`" else ")", command, is_quoted))
            commands.append(command := [Word()])
            is_quoted = False
        elif not is_quoted and (text in ";&|)\n" or (text.isspace() and word.text.endswith("{"))):
            commands.append(command := [Word()])
        elif not is_quoted and text in " \t<>":
            command.append(Word())
        elif text != "\\\n":
            word.text += text[-1].replace("$", ESCAPED_DOLLAR)
    return [words for command in commands if (words := [word for word in command if word.text])]


def _parse_here_document(body: str, *, is_literal: bool) -> Word:
    if is_literal:
        return Word(body)
    return Word("?", [variable for token in _TOKEN.finditer(body) for variable in _find_variables(token)])


def _find_variables(token: re.Match[str]) -> list[tuple[str, str]]:
    """Return the variables in a token. They need no ``$`` in arithmetic and subscripts."""
    expansions = _EXPANSION.findall(token[0]) if token.lastgroup else []
    arithmetic = _SUBSTITUTION.sub("0", token["arithmetic"] or "")
    operands = _OPERAND.findall(" ".join([arithmetic, *(subscript for _, subscript, _, _ in expansions)]))
    return [*((braced or plain, operator) for braced, _, operator, plain in expansions), *operands]

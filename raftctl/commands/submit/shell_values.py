"""Passes the values of an array to a command line that runs in a shell.

In ``raftctl run --each-line files.txt 'sort {} | uniq'``, the shell must not read the name of a file as code. It would
split ``a b.txt`` into two words, and run the command in ``$(id).txt``. So the shell gets such values in variables.
"""

import os
import re
import shlex
from collections.abc import Mapping, Sequence

from raftctl.cli.options import Invocation
from raftctl.cli.output import say
from raftctl.client.models import ArrayRange, Value
from raftctl.client.placeholders import PARTS, any_of, fill, used_in
from raftctl.errors import UsageError

_REFERENCES = {"": '"${%s}"', '"': "${%s}", "'": "'\"${%s}\"'"}
"""How a command line refers to a variable. The key is the quote that is open at the placeholder."""
_LITERALS = {"": "%s", '"': '"%s"', "'": "'%s'"}
"""The same for a value that has its own quotes."""


def user_shell(asked: Invocation, array: ArrayRange | None) -> str:
    """Return the shell that should run a command line: that of the user, unless it could run a value as code.

    Wherever bash and zsh expect a number, as in ``[[ "$n" -gt 1 ]]``, they run the command in ``a[$(id)]``.
    """
    for parameter in array.parameters if array is not None else ():
        if risky := next(filter(re.compile(r"(?s)\[.*[$`]").search, parameter.values), ""):
            say(asked, f"note: this runs in sh, because bash and zsh could run the value {risky!r} as code")
            return "sh"
    return os.environ.get("SHELL", "sh")


def shell_words(line: str, array: ArrayRange | None) -> tuple[str, ...]:
    """Return the program and the arguments that run a command line in a shell, for each task of an array.

    Values without special characters stay in the command line, so that lists show a shorter command.

    Raises:
        UsageError: a value has special characters, and the command line uses a syntax with other rules for quotes.
    """
    values = {one.name: one.values for one in array.parameters} if array is not None else {}
    variables = {
        placeholder: variable
        for placeholder, variable, name, part in _variables(line, array)
        # zsh replaces =ls by the path of this program.
        if any(shlex.quote(text) != text or text[0] == "=" for text in map(PARTS[part], values.get(name, ())))
    }
    return _words(line, variables)


def words_like(line: str, array: ArrayRange | None, earlier: Sequence[str]) -> tuple[str, ...]:
    """Return what `shell_words` would return with the same variables as in the arguments of an earlier task.

    One new value with a blank changes the arguments of all tasks of an array, but not what they do.
    """
    assigned = {word.partition("=")[0] for word in earlier}
    return _words(
        line, {one: variable for one, variable, *_ in _variables(line, array) if variable in assigned}
    )


def _variables(line: str, array: ArrayRange | None) -> list[tuple[str, str, str, str]]:
    """Return each placeholder of a command line with its variable, its name, and its key in `PARTS`."""
    used = used_in([line], array.names if array is not None else ())
    return [(one, f"RAFTCTL_VALUE_{number}", *used[one]) for number, one in enumerate(used, 1)]


def _words(line: str, variables: Mapping[str, str]) -> tuple[str, ...]:
    if not variables:
        return "sh", "-c", line
    assignments = [f"{variable}={placeholder}" for placeholder, variable in variables.items()]
    return "env", *assignments, "sh", "-c", _with_references(line, variables)


def quoted_line(line: str, index: int | None, values: Sequence[Value]) -> str:
    """Return a command line for people, with the values of one task in quotes where they need any."""
    used = used_in([line], tuple(value.name for value in values))
    texts = {placeholder: fill(placeholder, index, values) for placeholder in used}
    if index is None or all(shlex.quote(text) == text for text in texts.values()):
        return fill(line, index, values)
    return _with_references(line, {one: shlex.quote(text) for one, text in texts.items()}, _LITERALS)


def _with_references(line: str, variables: Mapping[str, str], forms: Mapping[str, str] = _REFERENCES) -> str:
    """Replace each placeholder by a reference to its variable, quoted as its position requires."""
    placeholders = any_of(tuple(variables)).pattern
    # $'...' needs no rules of its own, unless it contains \' or a placeholder.
    token = re.compile(rf"(?s)[\\$]?(?:{placeholders})|\\.|\$\(|<<<?|\$'(?=[^']*(?:\\'|{placeholders}))|.")
    quotes = [""]  # the open quote of the command line, and that of each open parenthesis in it
    result, at = "", 0
    while found := token.match(line, at):
        text, quote = found[0], quotes[-1]
        if text in variables:
            result, at = result + forms[quote] % variables[text], found.end()
            continue
        if quote == "'":  # only a further single quote has a meaning here
            text = text[0]
            quotes[-1] = "" if text == "'" else quote
        elif text == "`" or text[1:] in variables or (text in ("<<", "$'") and not quote):
            raise UsageError(
                f"values with blanks or special characters cannot be put into a command line that contains {text!r}",
                f"""sh -c '... "$1" ...' sh {next(iter(variables))}""",
            )
        elif not quote and re.fullmatch(r"[\s;&|(]?#", line[max(at - 1, 0) : found.end()]):  # a comment
            text = line[at:].partition("\n")[0]
        elif text in ("'", '"'):
            quotes[-1] = {"": text, text: ""}.get(quote, quote)
        elif text == "$(" or (text == "(" and not quote):
            quotes.append("")
        elif text == ")" and not quote and len(quotes) > 1:
            quotes.pop()
        result, at = result + text, at + len(text)
    return result

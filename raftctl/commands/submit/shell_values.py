"""Passes the values of an array to a command line that runs in a shell.

In ``raftctl run --each-line files.txt 'sort {} | uniq'``, the shell must not read the name of a file as code. It would
split ``a b.txt`` into two words, and run the command in ``$(id).txt``. So the shell gets such values in variables.
"""

import re
import shlex
from collections.abc import Iterable, Mapping, Sequence

from raftctl.client.models import ArrayRange, Value
from raftctl.client.placeholders import MODIFIERS, fill, find_placeholders, placeholder_regex
from raftctl.errors import UsageError

_REFERENCE_FORMATS = {"": '"${%s}"', '"': "${%s}", "'": "'\"${%s}\"'"}
"""How a command line refers to a variable. The key is the quote that is open at the placeholder."""
_LITERAL_FORMATS = {"": "%s", '"': '"%s"', "'": "'%s'"}
"""The same for a value that has its own quotes."""

_EVALUATING_SYNTAX = re.compile(r"""(?x)
      \$?\(\( | \$\[ | \[\[(?=\s)                   # arithmetic, and conditions
    | \$\{(?!\w+\})                                 # ${x:1}, ${!x} and others, but not ${x}
    | \$\#?\w+\[ | \]\+?= | \w=\(                   # the subscripts of arrays
    | >&(?=\s*[^\s;&|)]*\$)                          # bash expands this name of a file twice
    | \b(?: S?RANDOM | SECONDS | OPTIND | HISTCMD | LINES | COLUMNS | SHLVL | E?[UG]ID ) (?=\+?=\S*\$)  # numbers
    | (?<![^\s;&|(){`'"\\]) (?:
          (?: let | declare | typeset | integer | float ) (?=\s)
        | (?: local | export | readonly ) (?=\s+-)
        # An argument is the name of a variable, which can have a subscript; or a number, which zsh computes.
        | (?: local | export | readonly | read | unset | getopts | wait
            | exit | return | shift | break | continue | repeat ) (?=(?:[ \t][^\n;&|<>]*)?[ \t][^\s=;&|<>]*\$)
        | (?: test | \[ ) (?=\s(?:[^\n;&|]*\s)?(?:-[vt]|["']?\$\S*)\s+["']?\$)
        # With -v, with a format that contains a value, or with a format for a number.
        | printf? (?=\s+(?:--\s+)? (?: -[vf] | (?:\$?'[^']*|"[^"]*|[^\s'"]*) (?:\$(?!')|%[-+ \#\d.]*[*ldiouxXeEfgGn]) ))
    )""")
"""Finds the syntax with which bash or zsh run a command in the value of a variable, as in ``a[$(id)]``.

Each placeholder must be replaced by ``$?`` first. Quotes do not count, because of ``sh -c 'echo $(($1))' sh {}``.
"""

_UNSAFE_VALUE = re.compile(r"[$`\\]|(?<![^<>=])\(")
"""Finds the start of a command in a value. Half of it is enough, because the next value can contain the rest.

``echo`` can turn a backslash and a number into ``$``.
"""


def build_shell_argv(line: str, array: ArrayRange | None) -> tuple[str, ...]:
    """Return the program and the arguments that run a command line in a shell, for each task of an array.

    Values without special characters stay in the command line, so that lists show a shorter command.

    Raises:
        UsageError: the shell could run a value as code. Or a value has special characters, and the command line uses
            a syntax with other rules for quotes.
    """
    if array is None:
        return _build_argv(line, {})
    expansions = _collect_values(line, array)
    if expansions and (
        syntax := _EVALUATING_SYNTAX.search(placeholder_regex(tuple(expansions)).sub("$?", line))
    ):
        for placeholder, values in expansions.items():
            if unsafe := next(filter(_UNSAFE_VALUE.search, values), ""):
                raise UsageError(
                    f"the shell could run the value {unsafe!r} of {placeholder} as code, "
                    f"because the command line contains {syntax[0]!r}",
                    f"leave out this value, or write the command line without {syntax[0]!r}",
                )
    variables = {
        placeholder: variable
        for placeholder, variable in _assign_variables(line, array).items()
        if _needs_variable(line, placeholder, expansions[placeholder])
    }
    argv = _build_argv(line, variables)
    # The node replaces each placeholder that is left. The name of a column can be chosen to match a reference.
    if collisions := find_placeholders(argv[-1:], array.names).keys() - (
        expansions.keys() - variables.keys()
    ):
        raise UsageError(
            f"{min(collisions)} cannot be put into this command line", "give the value another name"
        )
    return argv


def _collect_values(line: str, array: ArrayRange) -> dict[str, list[str]]:
    """Return the values of each placeholder of a command line. One number stands for all indexes."""
    values = {key.name: key.values for key in array.parameters}
    used = find_placeholders([line], array.names)
    return {
        key: [*map(MODIFIERS[modifier], values.get(name, ["0"]))] for key, (name, modifier) in used.items()
    }


def _needs_variable(line: str, placeholder: str, values: Sequence[str]) -> bool:
    """Return whether the shell would not read one of these values as plain text, if it stood in the command line."""
    escaped = re.escape(placeholder)
    # In `$dir{}`, the value would be a part of the name. In `echo {}>file`, a number would be a file descriptor.
    if re.search(rf"\$\w+{escaped}|\s{escaped}[<>]", line):
        return True
    # At the start of a line, a value could end a here-document. The shell would run the lines after it.
    delimiters = " ".join(re.findall(r"<<-?\s*(\S+)", line)) if re.search(rf"\n\t*\w*{escaped}", line) else ""
    # zsh replaces =ls by the path of this program.
    return any(shlex.quote(value) != value or value[0] == "=" or value in delimiters for value in values)


def build_comparable_argv(line: str, array: ArrayRange | None, prior_argv: Sequence[str]) -> tuple[str, ...]:
    """Return what `build_shell_argv` would return with the same variables as in the arguments of an earlier task.

    One new value with a blank changes the arguments of all tasks of an array, but not what they do.
    """
    assigned = {arg.partition("=")[0] for arg in prior_argv}
    try:
        return _build_argv(
            line, {key: name for key, name in _assign_variables(line, array).items() if name in assigned}
        )
    except UsageError:  # so the earlier task has another command line
        return _build_argv(line, {})


def _assign_variables(line: str, array: ArrayRange | None) -> dict[str, str]:
    """Return the variable for each placeholder of a command line."""
    used = find_placeholders([line], array.names if array is not None else ())
    return {placeholder: f"RAFTCTL_VALUE_{index}" for index, placeholder in enumerate(used, 1)}


def _build_argv(line: str, variables: Mapping[str, str]) -> tuple[str, ...]:
    if not variables:
        return "sh", "-c", line
    assignments = [f"{variable}={placeholder}" for placeholder, variable in variables.items()]
    return "env", *assignments, "sh", "-c", _substitute(line, variables)


def format_shell_line(line: str, index: int | None, values: Sequence[Value]) -> str:
    """Return a command line for people, with the values of one task in quotes where they need any."""
    used = find_placeholders([line], tuple(value.name for value in values))
    texts = {placeholder: fill(placeholder, index, values) for placeholder in used}
    if index is None or all(shlex.quote(text) == text for text in texts.values()):
        return fill(line, index, values)
    return _substitute(line, {key: shlex.quote(text) for key, text in texts.items()}, _LITERAL_FORMATS)


def _substitute(
    line: str, variables: Mapping[str, str], formats: Mapping[str, str] = _REFERENCE_FORMATS
) -> str:
    """Replace each placeholder by a reference to its variable, quoted as its position requires."""
    placeholders = placeholder_regex(tuple(variables))
    tokenizer = re.compile(
        rf"(?s)[\\$]?(?:{placeholders.pattern})|\\.|\$\(|<<<?|(?<![^\s;&|(])case(?=\s)"
        r"""|\$\{[^{}'"`$\\]*"""  # in ${x%% #*} and ${x%)}, no comment begins and no parenthesis ends
        rf"|\$'(?=[^']*(?:\\'|{placeholders.pattern}))|."  # other $'...' need no rules of their own
    )
    quotes = [""]  # the open quote of the command line, and that of each open parenthesis in it
    result, pos, at_word_start = "", 0, True
    while match := tokenizer.match(line, pos):
        text, quote = match[0], quotes[-1]
        if text in variables:
            result, pos, at_word_start = result + formats[quote] % variables[text], match.end(), False
            continue
        if text == "#" and at_word_start and not quote:  # a line break in a value would end the comment
            comment = line[pos:].partition("\n")[0]
            result += placeholders.sub(lambda inner: formats[""] % variables[inner[0]], comment)
            pos += len(comment)
            continue
        if quote == "'":  # only a further single quote has a meaning here
            text = text[0]
            quotes[-1] = "" if text == "'" else quote
        elif text == "`" or text[1:] in variables or (text in ("<<", "$'") and not quote):
            raise _unsupported_syntax_error(text, variables)
        elif text == "case" and not quote and '"' in quotes:  # its patterns end with a single parenthesis
            raise _unsupported_syntax_error('"$(case', variables)
        elif text in ("'", '"'):
            quotes[-1] = {"": text, text: ""}.get(quote, quote)
        elif text == "$(" or (text == "(" and not quote):
            quotes.append("")
        elif text == ")" and not quote and len(quotes) > 1:
            quotes.pop()
        result, pos = result + text, pos + len(text)
        if text != "\\\n":
            at_word_start = text in (*" \t\n;&|(", "$(")
    if quotes[-1]:  # for example, the quote is in a comment that follows a parenthesis without a blank
        raise _unsupported_syntax_error(f"an unmatched {quotes[-1]}", variables)
    return result


def _unsupported_syntax_error(syntax: str, placeholders: Iterable[str]) -> UsageError:
    first = next(iter(placeholders))
    return UsageError(
        f"values that need quotes cannot be put into a command line that contains {syntax}",
        f"""sh -c '... "$1" ...' sh {first}""",
    )

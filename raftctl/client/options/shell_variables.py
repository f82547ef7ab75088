"""Finds variables on a job array's command line that look as if they vary between its tasks, but that nothing sets.

An assignment counts wherever it appears in the same shell, because functions, loops and traps run out of order.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from itertools import dropwhile, pairwise, takewhile

from raftctl.client.options.shell_syntax import ESCAPED_DOLLAR, Word, parse_commands
from raftd.spec.arrays import SLURM_RANGE_VARIABLES, SLURM_TASK_ID
from raftd.spec.shells import SHELLS

_SLURM_PREFIX = "SLURM_ARRAY_"
_PREDEFINED = (SLURM_TASK_ID, *SLURM_RANGE_VARIABLES, "argv", "pipestatus", "status")  # the last are zsh's

_KEYWORDS = ("!", "if", "then", "elif", "else", "while", "until", "do", "time", "command", "builtin")
_DECLARATIONS = ("export", "local", "declare", "typeset", "readonly", "let", "eval")
_READERS = ("read", "readarray", "mapfile", "getopts")
_ASSIGNMENT = r"(\w+)(\[.*\])?\+?="

_OPTIONAL = r"""(?x)
      \b(\w+) (?: =\$\(\( | \+\+ | \s*[-+]= | ="\$\{?\1\}?\s ) | \+\+(\w+)   # n=$((n+1))  ((n++))  all="$all $x"
    | \b(\w+) ="?\$\{?\3\}? [,:$]                                            # csv=$csv,$x
    | \$\{(\w+):?\+ | (?:\[|\btest) [\s!]+ -[nzv] \s+ "?\$?\{?(\w+)          # ${x:+-f $x}  [ -n "$x" ]
    """
"""Matches variables that may be unset: counters, accumulators and those that the code tests."""

_FOREIGN_BINDING = r"""(?x)
      ((?<!-)\b|-v) NAME \s*                                                 # awk -v f=1 and Hydra's f=1,
        ( [-+.]?=(?![=~] | \S*\$\{?NAME\b) | \+\+ | \sin\b )                 # but not --f=1 or f=$f
    | \b (my|our|for|foreach|as) \s* [([]? (\$\w+,\s*)* \$NAME\b             # Perl, PHP and jq
    | \$NAME (,\s*\$\w+)* \)\s*= | \bsort\s*\{[^}]*\$(?=[ab]\b)NAME\b        # Perl
    | \+\+\$?NAME\b | \$NAME \s* (\|\||//)=                                  # awk and Perl
    | --(arg|argjson|slurpfile|rawfile) \s NAME\b                            # jq
    | \b (Rscript|R) \s (?s:.*) [\w)\]]\$NAME\b                              # a column in R
    | \b g?sed \s (?s:.*) (?<![^\s,;{e]) \$\{?                               # the last line in sed: $d
        (?= [acdilnpqrw](?![\w./]) | [sy]\W ) NAME\b
    """
"""Matches a command whose program has its own ``$NAME``."""


class VariableScanner:
    """Scans one command for unset parameters, Slurm array variables and lower-case variables.

    Args:
        parameters: the array's parameter names.
        inherited: the variables that tasks inherit. They cannot stand in for a parameter or a Slurm array variable.
    """

    def __init__(self, parameters: Sequence[str], inherited: AbstractSet[str] = frozenset()) -> None:
        self._parameters = set(filter(str.isidentifier, parameters))
        self._inherited = inherited
        self._has_unknown_assignments = False

    def scan_command(self, argv: Sequence[str]) -> list[tuple[str, bool]]:
        """Return each unset variable's name, and whether a shell would expand it."""
        found = list(self._scan_argv(argv, set(), set(), is_code=True))
        return [item for item in found if self._is_per_task(item[0]) or not self._has_unknown_assignments]

    def scan_text(self, text: str) -> list[str]:
        """Return the parameters and Slurm array variables in a string that no shell expands, such as a file name."""
        return [name for name, _ in self._scan_code(f': "{text}"', set(), is_code=False)]

    def _is_per_task(self, name: str) -> bool:
        return name in self._parameters or name.startswith(_SLURM_PREFIX)

    def _scan_argv(
        self, argv: Sequence[str], assigned: AbstractSet[str], exported: AbstractSet[str], *, is_code: bool
    ) -> Iterator[tuple[str, bool]]:
        """Scan arguments that the calling shell, if any, has already expanded."""
        code_index = _find_shell_code(argv)
        exported = exported | {match[1] for arg in argv[:code_index] if (match := re.match(_ASSIGNMENT, arg))}
        runs_arguments = _strip_prefixes(argv)[:1] in (["trap"], ["eval"])
        for index, arg in enumerate(argv):
            if index == code_index:
                yield from self._scan_code(arg.replace(ESCAPED_DOLLAR, "$"), exported, is_code=is_code)
            elif "$" in arg:  # either code, as for ssh, or a constant that was meant to be expanded
                for name, is_expanded in self._scan_code(arg, assigned, is_code=is_code and runs_arguments):
                    if not re.search(_FOREIGN_BINDING.replace("NAME", name), " ".join(argv)):
                        yield name, is_expanded

    def _scan_code(
        self, code: str, inherited: AbstractSet[str], *, is_code: bool
    ) -> Iterator[tuple[str, bool]]:
        """Scan text in shell syntax. `is_code` is whether a shell is known to run it."""
        commands = parse_commands(code)
        argvs = [[word.text for word in command] for command in commands]
        assigned = inherited | {name for command in commands for name in _find_assignments(command)}
        exported = inherited | {name for argv in argvs for name in _find_exports(argv, assigned)}
        harmless = {*_PREDEFINED, *_find_optional(code)}
        for command, argv in zip(commands, argvs, strict=True):
            self._has_unknown_assignments |= is_code and _assigns_unknown_names(argv)
            for name, default in (variable for word in command for variable in word.variables):
                if name in self._parameters or not is_code:
                    is_mistake = self._is_per_task(name)
                else:
                    is_local = name[0].islower() and name not in self._inherited
                    is_mistake = (
                        (is_local or self._is_per_task(name)) and not default and name not in harmless
                    )
                if is_mistake and name not in assigned:
                    yield name, is_code
            yield from self._scan_argv(argv, assigned, exported, is_code=is_code)


def _strip_prefixes(argv: Sequence[str]) -> list[str]:
    """Return a command without the keywords and assignments that precede its program."""
    return list(dropwhile(lambda arg: arg in _KEYWORDS or re.match(_ASSIGNMENT, arg), argv))


def _find_shell_code(argv: Sequence[str]) -> int | None:
    """Return the index of CODE in a command such as ``nice bash -lc CODE``."""
    is_shell = has_option = False
    for index, (previous, arg) in enumerate(pairwise(("", *argv))):
        if is_shell and (arg.startswith(("-", "+")) or re.fullmatch(r"[-+][a-z]*[oO]", previous)):
            has_option |= bool(re.match(r"-[a-z]*c", arg))
        elif has_option:
            return index
        else:
            is_shell = os.path.basename(arg) in SHELLS
    return None


def _find_assignments(command: Sequence[Word]) -> Iterator[str]:
    """Yield the variables that a command sets in its own shell. ``f=1 program`` and ``f=$f`` set none."""
    program, *args = _strip_prefixes([word.text for word in command]) or [""]
    for word in command:
        yield from (name for name, operator in word.variables if operator.endswith("="))
        match = re.match(_ASSIGNMENT, word.text)
        # A number is the descriptor in `f=$(ls) 2>/dev/null`.
        is_assignment = program in ("", *_DECLARATIONS) or program.isdecimal()
        if match and is_assignment and (match[1], "") not in word.variables:
            yield match[1]
    if program in _READERS:
        yield from args
    elif program in ("for", "select"):
        yield from takewhile(lambda arg: arg != "in", args)
    elif program == "printf" and args[:1] == ["-v"]:
        yield from args[1:2]


def _find_exports(argv: Sequence[str], assigned: AbstractSet[str]) -> AbstractSet[str]:
    """Return the assigned variables that a command exports."""
    line = " ".join(_strip_prefixes(argv))
    if re.match(r"set .*(-\w*a|allexport)", line):
        return assigned
    if re.match(r"export |(declare|typeset|local) -\w*x", line):
        return assigned & {arg.partition("=")[0] for arg in argv}
    return set()


def _find_optional(code: str) -> list[str]:
    """Return the names that need no assignment: those matching `_OPTIONAL`, and the keys of associative arrays."""
    keys = re.findall(r"\[(\w+)\]", code) if re.search(r"(declare|typeset|local) -\w*A", code) else []
    return [*map("".join, re.findall(_OPTIONAL, code)), *keys]


def _assigns_unknown_names(argv: Sequence[str]) -> bool:
    """Return whether a command can set any variable, like ``source FILE`` and ``export $(cat FILE)``."""
    program, *args = _strip_prefixes(argv) or [""]
    is_computed = program in _DECLARATIONS and any(arg.startswith("?") for arg in args)
    return is_computed or program in (".", "source", "eval")

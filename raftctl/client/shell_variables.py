"""Finds variables that look as if they vary between a job array's tasks, but that nothing sets.

These are the array's parameters, as in ``mv {f} $f.new``, and Slurm's array variables. An assignment counts wherever it
appears in the same shell, because functions, loops and traps run out of order.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from itertools import dropwhile, pairwise

from raftctl.client.shell_syntax import ESCAPED_DOLLAR, Word, parse_commands
from raftd.spec.file_names import SHELLS

SLURM_PREFIX = "SLURM_ARRAY_"

_MAX_SCRIPT_BYTES = 64 * 1024

_KEYWORDS = ("!", "if", "then", "elif", "else", "while", "until", "do", "time")
_DECLARATIONS = ("export", "local", "declare", "typeset", "readonly", "let", "eval")
_READERS = ("read", "readarray", "mapfile", "getopts")
_SOURCE = (".", "source")
_WRAPPER = r"""(?x) env | exec | nice | nohup | time | timeout | stdbuf | taskset | srun | mpirun | mpiexec
    | uv | poetry | pixi | conda | (micro)?mamba | apptainer | singularity"""
_INTERPRETER = r"python[\d.]*|Rscript|perl|ruby|julia"
_ASSIGNMENT = r"(\w+)(\[.*\])?\+?="

_FOREIGN_BINDING = r"""(?x)
      ((?<!-)\b|-v) NAME \s*                                                 # awk -v f=1 and Hydra's f=1,
        ( [-+.]?=(?![=~] | \S*\$\{?NAME\b) | \+\+ | \sin\b )                 # but not --f=1 or f=$f
    | \b (my|our|for|foreach|as) \s* [([]? (\$\w+,\s*)* \$NAME\b             # Perl, PHP and jq
    | \$NAME (,\s*\$\w+)* \)\s*= | \bsort\s*\{[^}]*\$(?=[ab]\b)NAME\b        # Perl
    | \+\+\$?NAME\b | \$NAME \s* (\|\||//)=                                  # awk and Perl
    | --(arg|argjson|slurpfile|rawfile) \s NAME\b                            # jq
    | \b (Rscript|R) \s (?s:.*) [\w)\]]\$NAME\b                              # a column in R
    """
"""Matches a command whose program has its own ``$NAME``."""

_SLURM_LOOKUP = rf"""(?mx) ^[^#\n]*?
    (?: environ | environ\.get | getenv | ENV ) [([{{] ["']? ({SLURM_PREFIX}\w+) ["']? [)\]}}]
    (?! \s* (?: or\b | is\b | \|\| | // | [=:] ) )"""
"""Matches a lookup in Python, R, Perl or Julia that is not followed by a default or a test."""


class VariableScanner:
    """Scans one command and the local scripts that it runs.

    Scanning methods yield each unset variable's name and its script, which is empty for the command itself.

    Args:
        parameters: the array's parameter names.
        directory: the base for relative script paths.
    """

    def __init__(self, parameters: Sequence[str], directory: str = "") -> None:
        self._parameters = set(filter(str.isidentifier, parameters))
        self._directory = directory
        self._scanned: set[str] = set()

    def scan_command(self, argv: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Scan a command that starts with an empty environment."""
        return self._scan_argv(argv, set(), set(), "")

    def scan_text(self, text: str) -> Iterator[tuple[str, str]]:
        """Scan a string that is not a command, such as a file name."""
        return self._scan_code(f': "{text}"', set(), "")

    def _scan_argv(
        self, argv: Sequence[str], assigned: AbstractSet[str], exported: AbstractSet[str], script: str
    ) -> Iterator[tuple[str, str]]:
        """Scan arguments that the calling shell, if any, has already expanded."""
        code_index = _find_shell_code(argv)
        exported = exported | {match[1] for arg in argv[:code_index] if (match := re.match(_ASSIGNMENT, arg))}
        for index, arg in enumerate(argv):
            if index == code_index:
                yield from self._scan_code(arg.replace(ESCAPED_DOLLAR, "$"), exported, script)
                continue
            yield from ((name, script) for name in _find_lookups(arg) if name not in exported)
            if "$" in arg:  # either code, as for ssh, or a constant that was meant to be expanded
                for name, source in self._scan_code(arg, assigned, script):
                    if not re.search(_FOREIGN_BINDING.replace("NAME", name), " ".join(argv)):
                        yield name, source
        if code_index is None and (command := _strip_prefixes(argv)):
            visible = exported | assigned if command[0] in _SOURCE else exported
            # Searching PATH for every command in a script would be slow, and would mostly find system tools.
            yield from self._scan_script(_find_script_candidates(command, search_path=not script), visible)

    def _scan_code(self, code: str, inherited: AbstractSet[str], script: str) -> Iterator[tuple[str, str]]:
        commands = parse_commands(code)
        argvs = [[word.text for word in command] for command in commands]
        assigned = inherited | {name for command in commands for name in _find_assignments(command)}
        exported = inherited | {name for argv in argvs for name in _find_exports(argv, assigned)}
        for command, argv in zip(commands, argvs, strict=True):
            for name, default in (variable for word in command for variable in word.variables):
                # A script's own variables are unrelated to the parameter names.
                is_parameter = name in self._parameters and not script
                if name not in assigned and (is_parameter or (name.startswith(SLURM_PREFIX) and not default)):
                    yield name, script
            if argv[0] == "cd" and "?" not in argv[-1]:
                self._directory = os.path.join(self._directory, os.path.expanduser(argv[-1]))
            yield from self._scan_argv(argv, assigned, exported, script)

    def _scan_script(
        self, candidates: Iterable[tuple[str, str]], exported: AbstractSet[str]
    ) -> Iterator[tuple[str, str]]:
        """Scan the script that a command runs, if this machine has it."""
        for script, interpreter in candidates:
            path = os.path.normpath(os.path.join(self._directory, os.path.expanduser(script)))
            code = "" if path in self._scanned else _read_script(path)
            if not code:
                continue
            self._scanned.add(path)
            shebang = re.match(r"#!.*", code)
            programs = re.findall(r"\w+", interpreter or (shebang[0] if shebang else "sh"))
            if set(programs).intersection(SHELLS):
                yield from self._scan_code(code, exported, script)
            else:
                yield from ((name, script) for name in _find_lookups(code) if name not in exported)
            if interpreter:  # the remaining arguments are the script's
                return


def _strip_prefixes(argv: Sequence[str]) -> list[str]:
    """Return a command without the keywords and assignments that precede its program."""
    return list(dropwhile(lambda arg: arg in _KEYWORDS or re.match(_ASSIGNMENT, arg), argv))


def _find_shell_code(argv: Sequence[str]) -> int | None:
    """Return the index of CODE in a command such as ``nice bash -lc CODE``."""
    is_shell = has_option = False
    for index, (previous, arg) in enumerate(pairwise(("", *argv))):
        if is_shell and (arg.startswith("-") or re.fullmatch(r"-[a-z]*[oO]", previous)):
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
        if match and program in ("", *_DECLARATIONS) and (match[1], "") not in word.variables:
            yield match[1]
    if program in _READERS:
        yield from args
    elif program in ("for", "select"):
        yield from args[:1]
    elif program == "printf" and args[:1] == ["-v"]:
        yield from args[1:2]
    elif program in ("[", "[[", "test") and {"-n", "-z", "-v"}.intersection(args):
        # Code that tests for a Slurm variable has its own fallback.
        tested = (*args, *(name for word in command for name, _ in word.variables))
        yield from (name for name in tested if name.startswith(SLURM_PREFIX))


def _find_exports(argv: Sequence[str], assigned: AbstractSet[str]) -> AbstractSet[str]:
    """Return the assigned variables that a command exports."""
    line = " ".join(_strip_prefixes(argv))
    if re.match(r"set .*(-\w*a|allexport)", line):
        return assigned
    if re.match(r"export |(declare|typeset|local) -\w*x", line):
        return assigned & {arg.partition("=")[0] for arg in argv}
    return set()


def _find_lookups(code: str) -> list[str]:
    """Return the Slurm array variables that non-shell code reads, but never sets or tests for."""
    names = re.findall(_SLURM_LOOKUP, code) if SLURM_PREFIX in code else []
    return [name for name in names if not re.search(rf"""{name}["'](,|\] *=| (not )?in |\):|\) is )""", code)]


def _find_script_candidates(argv: Sequence[str], *, search_path: bool) -> Iterator[tuple[str, str]]:
    """Yield the paths that could be a command's script, each with its interpreter if the command names one."""
    interpreter = ""
    for index, arg in enumerate(argv):
        name = "sh" if index == 0 and arg in _SOURCE else os.path.basename(arg)
        if name in SHELLS or re.fullmatch(_INTERPRETER, name):
            interpreter = name
        elif interpreter:
            yield arg, interpreter
        elif index == 0 or re.fullmatch(_WRAPPER, os.path.basename(argv[0])):
            if arg.endswith(".py"):  # `uv run` needs neither a slash nor a shebang
                yield arg, "python"
            if "/" in arg:
                yield arg, ""
            elif search_path and (path := shutil.which(arg)):
                yield path, ""


def _read_script(path: str) -> str:
    """Return the start of a text file, or an empty string for anything else."""
    try:
        if not stat.S_ISREG(os.stat(path).st_mode):  # opening a named pipe would block
            return ""
        with open(path, encoding="latin-1") as file:
            code = file.read(_MAX_SCRIPT_BYTES)
    except (OSError, ValueError):  # not a path, or only the nodes can read it
        return ""
    return "" if "\0" in code else code

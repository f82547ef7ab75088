"""Suggested corrections ("did you mean") for command lines that typer rejects.

`hint_validation` checks every generated suggestion. `other_tools` covers foreign commands such as ``get pods``.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from raftctl.base.hints import prog, with_target_note
from raftctl.cli import root
from raftctl.cli.aliases import get_aliases
from raftctl.cli.hint_validation import format_command
from raftctl.cli.other_tools import find_equivalent
from raftctl.cli.parse_errors import Mistake, ParseError
from raftctl.cli.programs import guess_argv, is_assignment, looks_unsplit
from raftctl.discovery.cluster_files import cluster_names

RESOURCES = ("task", "job", "node", "cluster", "blob")

_SYNONYMS = {
    "up": ("create", "new", "init"),
    "add": ("create", "new", "join"),
    "down": ("delete", "destroy", "rm", "remove"),
    "remove": ("delete", "destroy", "rm"),
    "cancel": ("delete", "rm", "remove", "kill", "stop", "abort"),
    "list": ("ls", "ps", "all", "get", "show"),
    "info": ("show", "get", "describe", "inspect", "status", "view"),
    "logs": ("log", "output", "tail"),
    "retry": ("rerun", "restart", "again"),
    "drain": ("evict",),
}
"""Maps each subcommand to its names in other tools."""

_MAX_SUGGESTIONS = 3
_SIMILARITY_CUTOFF = 0.8
"""The minimum similarity for a typo correction. A lower value would correct ``cron`` to ``config``."""

_EXAMPLE = r"(?m)^ +(raftctl .*?)(?: {2,}.*)?$"
_UNQUALIFIED_ID = r"(^|,)(\d+(-\d+)?|last)(,|$)"
_ID_PATTERNS = {"task": r"t\d.*|last", "job": r"j\d+", "node": r"[nw]\d+|leader"}


def suggest_correction(error: ParseError, argv: Sequence[str]) -> str:
    """Return a hint for a usage error, or an empty string if there is nothing better than ``--help``.

    Args:
        error: an error whose context is known.
        argv: the arguments after ``raftctl``.
    """
    _, args = _split_options(argv, root.get_root())
    group = error.context.command_path.split()[1:]
    by_option = error.mistake is Mistake.UNKNOWN_OPTION and find_equivalent([*group, error.argument])
    if example := by_option or find_equivalent(args):
        return f"{prog()} {example}"
    if error.mistake is Mistake.MISSING_ARGUMENT:
        if error.argument == "ID" and (line := format_command([*argv, "last"])):
            return line
        match = re.search(_EXAMPLE, error.context.command.help or "")
        return with_target_note(match[1]) if match else ""
    guesses = _find_candidates(error, argv)
    lines = [line for guess in guesses if (line := format_command(guess))]
    if not lines and error.mistake is Mistake.UNKNOWN_COMMAND:  # the arguments are wrong too
        lines = [line for guess in guesses if (line := _format_help_command(guess))]
    return ", or ".join(lines[:_MAX_SUGGESTIONS])


def _format_help_command(argv: Sequence[str]) -> str:
    """Replace a command's arguments by ``--help``. Dropping only the wrong ones could change its meaning."""
    has_subcommand = len(argv) > 1 and argv[1] in _list_subcommands(argv[0])
    return format_command([*argv[: 2 if has_subcommand else 1], "--help"])


def _find_candidates(error: ParseError, argv: Sequence[str]) -> list[list[str]]:
    """Return unvalidated candidate corrections, each as an argv."""
    group, argument = error.context.command_path.removeprefix("raftctl").strip(), error.argument
    if error.mistake is Mistake.UNKNOWN_COMMAND:
        rest = _args_after(argv, argument)
        return _correct_subcommand(group, argument, rest) if group else _correct_command(argument, rest)
    if error.mistake is Mistake.UNKNOWN_OPTION:
        corrections = _correct_option(argument, list_options(error.context.command), argv)
        return corrections if group else corrections + _move_options_last(argv)
    if error.mistake is Mistake.EXTRA_ARGUMENT:
        return _relocate_argument(group, argument)
    return []


def suggest_run(argv: Sequence[str]) -> str:
    """Rewrite ``submit PROGRAM`` or ``run NAME=VALUE PROGRAM`` as a valid ``run``, or return an empty string."""
    global_args, (name, *rest) = _split_options(argv, root.get_root())
    command = root.get_root().get_command(None, "submit" if name == "submit" else "run")
    if name == "submit":
        rest = insert_separator(rest, list_options(command))
    options, program = _split_options(rest, command)
    modes: list[list[str]] = [[]]
    if name == "submit":
        kind, _, *arguments = program  # skip the -- separator
        program = arguments if kind == "shell" else [kind, *arguments]
        run_options = [arg for arg in options if arg not in ("--wait", "--follow")]
        if run_options == options:  # `submit` without --wait corresponds to `run -d`
            # A bare `submit echo hello` is the exception: that user expects to see the output.
            modes = [["-d"]] if run_options or kind == "shell" or looks_unsplit(kind) else [[], ["-d"]]
        options = run_options
    while program and is_assignment(program[0]):
        options += ["--env", program.pop(0)]
    lines = (
        format_command([*global_args, "run", *mode, *options, *(guess_argv(program) or program)])
        for mode in modes
    )
    return next(filter(None, lines), "") if program else ""


def list_options(command: Any) -> dict[str, bool]:
    """Map each of a command's flags to whether it takes a value."""
    return {
        name: not parameter.is_flag
        for parameter in command.params
        if parameter.param_type_name == "option"
        for name in (*parameter.opts, *parameter.secondary_opts)
    }


def _split_options(argv: Sequence[str], command: Any) -> tuple[list[str], list[str]]:
    """Split `argv` into the leading options for `command` and the remainder."""
    takes_value = list_options(command)
    index = 0
    while index < len(argv) and argv[index].startswith("-"):
        index += 2 if takes_value.get(argv[index]) else 1
    return [arg for arg in argv[:index] if arg != "--"], list(argv[index:])


def insert_separator(argv: Sequence[str], options: Mapping[str, bool]) -> list[str]:
    """Insert ``--`` after KIND, so that unknown options become task arguments.

    Args:
        argv: the arguments after ``submit``.
        options: the result of `list_options` for ``submit``. These flags are moved to the front.

    Returns:
        The corrected arguments, or `argv` unchanged if an unknown option precedes KIND.
    """
    submit_options: list[str] = []
    rest: list[str] = []
    remaining = iter(argv)
    for arg in remaining:
        if arg == "--":
            rest += remaining
        elif arg.partition("=")[0] in options:
            submit_options.append(arg)
            if options[arg.partition("=")[0]] and "=" not in arg:
                submit_options += itertools.islice(remaining, 1)
        elif not arg.startswith("--") and arg[:2] in options:  # an attached value, as in -ojson
            submit_options.append(arg)
        else:
            rest.append(arg)
    if not rest or rest[0].startswith("-"):
        return list(argv)
    return [*submit_options, rest[0], "--", *rest[1:]]


def _args_after(argv: Sequence[str], arg: str) -> list[str]:
    """Return the arguments after the first occurrence of `arg`."""
    return list(argv[argv.index(arg) + 1 :]) if arg in argv else []


def _correct_subcommand(group: str, unknown: str, rest: list[str]) -> list[list[str]]:
    """Return candidate corrections for an unknown subcommand of `group`."""
    names = _list_subcommands(group)
    matches = [name for name in names if unknown in (name, *_SYNONYMS.get(name, ()))]
    # Outside the job group, bare numbers and `last` would select tasks.
    needs_group = group == "job" and any(re.search(_UNQUALIFIED_ID, arg) for arg in rest)
    if not matches and group == "job" and unknown in _list_subcommands("task"):
        return _correct_subcommand("task", unknown, ["jID"] if needs_group else rest)  # they also accept jobs
    aliases = {} if needs_group else get_aliases(group)
    return [
        [*aliases[name].expansion.split(), *rest] if name in aliases else [group, name, *rest]
        for name in matches or _correct_typo(unknown, names)
    ]


def _correct_command(unknown: str, rest: list[str]) -> list[list[str]]:
    """Return candidate corrections for an unknown top-level command."""
    if (resource := unknown.removesuffix("s")) in RESOURCES:  # nodes
        return [[resource, "list", *rest]]
    if rest:
        by_noun = rest[0].removesuffix("s"), rest[1:]  # describe node n1
        by_id = _classify_id(rest[0]), rest  # stop t3
        for resource, args in (by_noun, by_id):
            if resource in RESOURCES and (matches := _correct_subcommand(resource, unknown, args)):
                return matches
    groups = [name for name, entry in root.COMMANDS.items() if not entry.command]
    if matches := [[name, unknown, *rest] for name in groups if unknown in _list_subcommands(name)]:
        return matches
    if similar := _correct_typo(unknown, root.COMMANDS):
        return [[*similar, *rest]]
    return [["run", *program]] if (program := guess_argv([unknown, *rest])) else []


def _correct_option(unknown: str, flags: Collection[str], argv: Sequence[str]) -> list[list[str]]:
    """Return candidate corrections for a misspelled long option. Later occurrences may belong to the program."""
    # Compare without the dashes, which would make all short names look similar.
    names = [flag.removeprefix("--") for flag in flags if flag.startswith("--")]
    for index, arg in enumerate(argv):
        if arg.partition("=")[0] == unknown:
            return [
                [*argv[:index], f"--{name}{arg.removeprefix(unknown)}", *argv[index + 1 :]]
                for name in _correct_typo(unknown.removeprefix("--"), names)
            ]
    return []


def _list_subcommands(group: str) -> list[str]:
    return [*getattr(root.load_command(group), "commands", ()), *get_aliases(group)]


def _correct_typo(unknown: str, names: Collection[str]) -> list[str]:
    """Return at most one name: an anagram of `unknown` if possible, otherwise the closest match."""
    anagrams = [name for name in names if sorted(name) == sorted(unknown)]
    return anagrams[:1] or get_close_matches(unknown, names, n=1, cutoff=_SIMILARITY_CUTOFF)


def _classify_id(arg: str) -> str:
    """Return an id's resource type (``task`` for t17), or an empty string if `arg` is not an id."""
    return next((resource for resource, pattern in _ID_PATTERNS.items() if re.fullmatch(pattern, arg)), "")


def _move_options_last(argv: Sequence[str]) -> list[list[str]]:
    """Move leading options after the command: ``-n 5 cluster up`` becomes ``cluster up -n 5``."""
    start = next((index for index, arg in enumerate(argv) if arg in root.COMMANDS), 0)
    return [[*argv[start:], *argv[:start]]] if start else []


def _relocate_argument(command: str, extra: str) -> list[list[str]]:
    """Return a command line that accepts the unexpected argument `extra`, if there is one.

    For example, ``status t3`` becomes ``task info t3``, and ``status B`` becomes ``-c B status`` if B is a cluster.
    """
    if extra in cluster_names():
        return [["-c", extra, *command.split()]]
    resource = _classify_id(extra)
    return [[resource, "info", extra]] if resource else []

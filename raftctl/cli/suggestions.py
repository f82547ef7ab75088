"""What was probably meant by a command line that raftctl does not understand.

`suggest_correction` is used when typer has refused a command line. It returns commands that can be typed instead. Each of them
was parsed by `parsing` first. `other_tools` knows the words of other tools: ``get pods``, ``ps -a``.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from raftctl.cli import root
from raftctl.cli.hint_validation import format_command
from raftctl.cli.other_tools import find_equivalent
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
"""For subcommands such as ``list`` in ``raftctl task list``: the names that other tools use for the same command."""

_MAX_SHOWN = 3
_CLOSE = 0.8
"""How similar a word must be to a command to count as a typing error. With less, ``cron`` would become ``config``."""

_UNKNOWN_COMMAND = r"(?i)no such command '(.*?)'"
_UNKNOWN_OPTION = r"(?i)no such option: (\S+)"
_EXTRA = r"(?i)unexpected extra arguments?(?:\(s\))? \((\S+).*\)"
_EXAMPLE = r"(?m)^ +(raftctl .*?)(?: {2,}.*)?$"
_IDS = {"task": r"t\d.*|last", "job": r"j\d+", "node": r"[nw]\d+|leader"}


def suggest_correction(message: str, context: Any, words: Sequence[str]) -> str:
    """Return the commands to suggest; empty if there is no better one than ``--help``.

    Args:
        message: what typer says.
        context: typer's context of the command or group that refused the words.
        words: everything that was typed after ``raftctl``.
    """
    _, typed = _split_options(words, root.get_root())
    unknown = re.search(_UNKNOWN_OPTION, message)
    group = context.command_path.split()[1:]
    if example := (unknown and find_equivalent([*group, unknown[1]])) or find_equivalent(typed):
        return example
    lines = [line for meant in _meant(message, context, words) if (line := format_command(meant))]
    if not lines and "missing argument 'ID" in message and (line := format_command([*words, "last"])):
        return line
    if not lines and "missing argument" in message.lower():
        return shown[1] if (shown := re.search(_EXAMPLE, context.command.help or "")) else ""
    return ", or ".join(lines[:_MAX_SHOWN])


def _meant(message: str, context: Any, words: Sequence[str]) -> list[list[str]]:
    """Return the command lines that may have been meant, without ``raftctl``. They may be invalid."""
    group = context.command_path.removeprefix("raftctl").strip()
    if unknown := re.search(_UNKNOWN_COMMAND, message):
        rest = _after(words, unknown[1])
        return _of_group(group, unknown[1], rest) if group else _of_root(unknown[1], rest)
    if not group and re.search(_UNKNOWN_OPTION, message):
        return _options_last(words)
    if extra := re.search(_EXTRA, message):
        return _other_place(group, extra[1])
    return []


def suggest_run(words: Sequence[str]) -> str:
    """Return the ``run`` that was meant by ``submit PROGRAM``, or by ``run NAME=VALUE PROGRAM``; empty if none.

    Args:
        words: everything that was typed after ``raftctl``.
    """
    before, (name, *rest) = _split_options(words, root.get_root())
    command = root.get_root().get_command(None, "submit" if name == "submit" else "run")
    if name == "submit":
        rest = insert_separator(rest, list_options(command))
    options, program = _split_options(rest, command)
    modes: list[list[str]] = [[]]
    if name == "submit":
        kind, _, *arguments = program  # the second word is --
        program = arguments if kind == "shell" else [kind, *arguments]
        own = [word for word in options if word not in ("--wait", "--follow")]
        if own == options:  # like this `submit`, `run -d` does not wait
            # But a user who types only `submit echo hello` wants to see the output.
            modes = [["-d"]] if own or kind == "shell" or looks_unsplit(kind) else [[], ["-d"]]
        options = own
    while program and is_assignment(program[0]):
        options += ["--env", program.pop(0)]
    lines = (
        format_command([*before, "run", *mode, *options, *(guess_argv(program) or program)]) for mode in modes
    )
    return next(filter(None, lines), "") if program else ""


def list_options(command: Any) -> dict[str, bool]:
    """Return the options of a command, and whether each takes a value."""
    return {
        name: not parameter.is_flag
        for parameter in command.params
        if parameter.param_type_name == "option"
        for name in (*parameter.opts, *parameter.secondary_opts)
    }


def _split_options(words: Sequence[str], command: Any) -> tuple[list[str], list[str]]:
    """Return the options of `command` at the beginning of these words, and the other words."""
    takes_value = list_options(command)
    at = 0
    while at < len(words) and words[at].startswith("-"):
        at += 2 if takes_value.get(words[at]) else 1
    return [word for word in words[:at] if word != "--"], list(words[at:])


def insert_separator(words: Sequence[str], options: Mapping[str, bool]) -> list[str]:
    """Put ``--`` between KIND and its arguments. Then unknown options are passed to the task as arguments.

    Args:
        words: what was typed after ``submit``.
        options: the options of submit, and whether each takes a value. They are moved to the front.

    Returns:
        The corrected words; `words` unchanged if an unknown option stands before KIND.
    """
    own: list[str] = []
    rest: list[str] = []
    left = iter(words)
    for word in left:
        if word == "--":
            rest += left
        elif word.partition("=")[0] in options:
            own.append(word)
            if options[word.partition("=")[0]] and "=" not in word:
                own += itertools.islice(left, 1)
        elif not word.startswith("--") and word[:2] in options:  # for example -ojson
            own.append(word)
        else:
            rest.append(word)
    if not rest or rest[0].startswith("-"):
        return list(words)
    return [*own, rest[0], "--", *rest[1:]]


def _after(words: Sequence[str], word: str) -> list[str]:
    """Return the words after the first occurrence of `word`."""
    return list(words[words.index(word) + 1 :]) if word in words else []


def _of_group(group: str, typed: str, rest: list[str]) -> list[list[str]]:
    """Return the command lines that may have been meant, if a group has no command with the name `typed`."""
    names = _commands_of(group)
    meant = [name for name in names if typed in (name, *_SYNONYMS.get(name, ()))]
    if not meant and group == "job" and typed in _commands_of("task"):
        return [["task", typed, *rest]]  # commands for tasks also accept jobs: `raftctl task retry j1`
    return [[group, name, *rest] for name in meant or _mistyped(typed, names)]


def _of_root(typed: str, rest: list[str]) -> list[list[str]]:
    """Return the command lines that may have been meant, if ``raftctl`` has no command with the name `typed`."""
    if (noun := typed.removesuffix("s")) in RESOURCES:  # nodes
        return [[noun, "list", *rest]]
    if (
        rest
        and (noun := rest[0].removesuffix("s")) in RESOURCES
        and (meant := _of_group(noun, typed, rest[1:]))
    ):
        return meant  # describe node n1
    if rest and (noun := _noun_of(rest[0])) and (meant := _of_group(noun, typed, rest)):
        return meant  # stop t3
    if groups := [
        name for name in root.COMMANDS if typed in _commands_of(name) and not root.COMMANDS[name].command
    ]:
        return [[name, typed, *rest] for name in groups]
    if close := _mistyped(typed, root.COMMANDS):
        return [[*close, *rest]]
    return [["run", *program]] if (program := guess_argv([typed, *rest])) else []


def _commands_of(group: str) -> list[str]:
    return list(getattr(root.load_command(group), "commands", ()))


def _mistyped(typed: str, names: Collection[str]) -> list[str]:
    """Return the name that has the same letters, or else one that is very similar, if there is one."""
    swapped = [name for name in names if sorted(name) == sorted(typed)]
    return swapped[:1] or get_close_matches(typed, names, n=1, cutoff=_CLOSE)


def _noun_of(word: str) -> str:
    """Return what an id names: ``task`` for t17. Empty for other words."""
    return next((noun for noun, pattern in _IDS.items() if re.fullmatch(pattern, word)), "")


def _options_last(words: Sequence[str]) -> list[list[str]]:
    """Return the command line with the options after the command: ``-n 5 cluster up`` becomes ``cluster up -n 5``."""
    start = next((at for at, word in enumerate(words) if word in root.COMMANDS), 0)
    return [[*words[start:], *words[:start]]] if start else []


def _other_place(command: str, extra: str) -> list[list[str]]:
    """Return a command line that accepts an argument which ``command`` refuses, if there is one.

    If B is a cluster, ``status B`` becomes ``-c B status``. ``status t3`` becomes ``task info t3``.
    """
    if extra in cluster_names():
        return [["-c", extra, *command.split()]]
    noun = _noun_of(extra)
    return [[noun, "info", extra]] if noun else []

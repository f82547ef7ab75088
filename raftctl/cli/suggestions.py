"""What was probably meant by a command line that raftctl does not understand.

`correction` is used when typer has refused a command line. It returns commands that can be typed instead. Each of them
was parsed by `parsing` first. `other_tools` knows the words of other tools: ``get pods``, ``ps -a``.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from raftctl.cli.other_tools import as_program, translations, with_own_options
from raftctl.cli.parsing import command_line

NOUNS = ("task", "job", "node", "cluster", "blob")

_SYNONYMS = {
    "up": ("create", "new", "init"),
    "add": ("create", "new", "join"),
    "down": ("delete", "destroy", "rm", "remove"),
    "remove": ("delete", "destroy", "rm"),
    "cancel": ("delete", "rm", "remove", "kill", "stop", "abort"),
    "list": ("ls", "ps", "all"),
    "info": ("show", "get", "describe", "inspect", "status", "view"),
    "logs": ("log", "output", "tail"),
    "retry": ("rerun", "restart", "again"),
    "drain": ("evict",),
}
"""For subcommands such as ``list`` in ``raftctl task list``: the names that other tools use for the same command."""

_SHOW = ("get", "show", "describe", "inspect")
_DELETE = ("delete", "rm", "remove", "stop")
_MAX_SHOWN = 3
_CLOSE = 0.8
"""How similar a word must be to a command to be taken for it, although this machine has a program with this name."""

_UNKNOWN_COMMAND = r"(?i)no such command '(.*?)'"
_UNKNOWN_OPTION = r"(?i)no such option: (\S+)"
_EXTRA = r"(?i)unexpected extra arguments?(?:\(s\))? \((\S+).*\)"
_EXAMPLE = r"(?m)^ +(raftctl .*?)(?: {2,}.*)?$"
_IDS = {"task": r"t\d.*|last", "job": r"j\d+", "node": r"[nw]\d+|leader"}


def correction(message: str, context: Any, words: Sequence[str]) -> str:
    """Return the commands to suggest; empty if there is no better one than ``--help``.

    Args:
        message: what typer says.
        context: typer's context of the command or group that refused the words.
        words: everything that was typed after ``raftctl``.
    """
    translated = list(map(command_line, translations(words)))
    if translated and all(translated):
        return ", then ".join(translated)
    lines = [
        line
        for meant in _meant(message, context, words)
        if (line := command_line(meant) or command_line(with_own_options(meant)))
    ]
    if not lines and "missing argument 'ID" in message and (line := command_line([*words, "last"])):
        return line
    if not lines and "missing argument" in message.lower():
        return example[1] if (example := re.search(_EXAMPLE, context.command.help or "")) else ""
    return ", or ".join(lines[:_MAX_SHOWN])


def _meant(message: str, context: Any, words: Sequence[str]) -> list[list[str]]:
    """Return the command lines that may have been meant, without ``raftctl``. They may be invalid."""
    group = context.command_path.removeprefix("raftctl").strip()
    if unknown := re.search(_UNKNOWN_COMMAND, message):
        rest = _after(words, unknown[1])
        return _of_group(context.command, group, unknown[1], rest) if group else _of_root(unknown[1], rest)
    if not group and re.search(_UNKNOWN_OPTION, message):
        return _options_last(words)
    if extra := re.search(_EXTRA, message):
        return _other_place(group, extra[1])
    return []


def with_separator(words: Sequence[str], options: Mapping[str, bool]) -> list[str]:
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


def _of_group(command: Any, group: str, typed: str, rest: list[str]) -> list[list[str]]:
    """Return the command lines that may have been meant, if a group has no command with the name `typed`."""
    from raftctl.cli import root

    names = list(command.commands)
    meant = [name for name in names if typed in _SYNONYMS.get(name, ())]
    if not meant and group == "job" and typed in getattr(root.load("task"), "commands", {}):
        return [["task", typed, *rest]]  # commands for tasks also accept jobs: `raftctl task retry j1`
    meant = meant or get_close_matches(typed, names, n=1)
    return [[*group.split(), name, *rest] for name in meant]


def _of_root(typed: str, rest: list[str]) -> list[list[str]]:
    """Return the command lines that may have been meant, if ``raftctl`` has no command with the name `typed`."""
    from raftctl.cli import root

    if typed in (*_SHOW, *_DELETE) and rest:
        return [_of_noun(typed, rest)]
    if typed.removesuffix("s") in NOUNS:
        return [[typed.removesuffix("s"), "list", *rest]]
    groups = [name for name in root.words() if typed in getattr(root.load(name), "commands", {})]
    if rest and (noun := _noun_of(rest[0])) in groups:
        groups = [noun]
    close = get_close_matches(typed, root.words(), n=1)
    program = as_program([typed, *rest])
    if program and not groups and not get_close_matches(typed, root.words(), n=1, cutoff=_CLOSE):
        return [["run", *program]]
    return [[name, typed, *rest] for name in groups] or [[name, *rest] for name in close]


def _of_noun(verb: str, rest: list[str]) -> list[str]:
    """Return the command that means the same as ``get nodes``, ``describe node n1`` or ``delete t1``."""
    noun = _noun_of(rest[0])
    if not noun:
        noun, rest = rest[0].removesuffix("s"), rest[1:]
        noun = noun if noun in NOUNS else "task"  # raftctl does not have this noun, for example kubectl's pod
    if verb in _SHOW:
        return [noun, "info" if rest and not rest[0].startswith("-") else "list", *rest]
    return [noun, {"cluster": "down", "node": "remove", "blob": "remove"}.get(noun, "cancel"), *rest]


def _noun_of(word: str) -> str:
    """Return what an id names: ``task`` for t17. Empty for other words."""
    return next((noun for noun, pattern in _IDS.items() if re.fullmatch(pattern, word)), "")


def _options_last(words: Sequence[str]) -> list[list[str]]:
    """Return the command line with the options after the command: ``-n 5 cluster up`` becomes ``cluster up -n 5``."""
    from raftctl.cli import root

    start = next((at for at, word in enumerate(words) if word in root.words()), 0)
    return [[*words[start:], *words[:start]]] if start else []


def _other_place(command: str, extra: str) -> list[list[str]]:
    """Return a command line that accepts an argument which ``command`` refuses, if there is one.

    If B is a cluster, ``status B`` becomes ``-c B status``. ``status t3`` becomes ``task info t3``.
    """
    from raftctl.discovery.cluster_files import cluster_names

    if extra in cluster_names():
        return [["-c", extra, *command.split()]]
    noun = _noun_of(extra)
    return [[noun, "info", extra]] if noun else []

"""Hints for command lines that the parser rejects: "did you mean" for an unknown command or option.

Other schedulers' commands are never translated, because that could change their meaning, as by losing the GPU in
``sbatch -p gpu``.
"""

import shlex
from collections.abc import Collection, Sequence
from difflib import get_close_matches

from raftctl.base.hints import prog
from raftctl.cli import root
from raftctl.cli.aliases import get_aliases
from raftctl.cli.parse_errors import Mistake, ParseError

_SIMILARITY_CUTOFF = 0.8
"""The minimum similarity for a typo correction. A lower value would correct ``fill`` to ``kill``."""


def suggest_correction(error: ParseError, argv: Sequence[str]) -> str:
    """Return the hint for a usage error.

    A correction repeats the other arguments, because omitting one could change the command's meaning.

    Args:
        argv: the arguments after ``raftctl``.
    """
    if error.context is None:
        return "raftctl --help"
    names = [arg.partition("=")[0] for arg in argv]
    if error.argument in names and (corrections := _find_corrections(error)):
        index = names.index(error.argument)
        value = argv[index].removeprefix(error.argument)
        return ", or ".join(
            shlex.join(["raftctl", *argv[:index], *group, name + value, *argv[index + 1 :]])
            for *group, name in map(str.split, corrections)
        )
    usage = f"{error.context.command_path} --help"
    if error.mistake is Mistake.UNKNOWN_COMMAND and not error.context.parent:
        return f"{usage}, or to run a program: {prog()} run PROGRAM"
    if error.mistake is Mistake.UNKNOWN_OPTION and error.context.info_name == "submit":
        return f"{usage}, or put -- before the task's arguments: {prog()} submit KIND -- ARGS"
    return usage


def _find_corrections(error: ParseError) -> list[str]:
    """Return what the unknown command or option may stand for, such as ``node drain`` for ``drain``."""
    unknown = error.argument
    if error.mistake is Mistake.UNKNOWN_OPTION:
        # Compare without the dashes, which would make all short names look similar.
        flags = (
            flag for option in error.context.command.params for flag in option.opts + option.secondary_opts
        )
        names = [flag[2:] for flag in flags if flag.startswith("--")]
        return [f"--{name}" for name in _find_closest(unknown.removeprefix("--"), names)]
    if error.context.parent:
        return _find_closest(unknown, _list_subcommands(error.context.info_name))
    groups = [name for name, entry in root.COMMANDS.items() if not entry.command]
    subcommands = [f"{group} {unknown}" for group in groups if unknown in _list_subcommands(group)]
    return subcommands or _find_closest(unknown, root.COMMANDS)


def _list_subcommands(group: str) -> list[str]:
    return [*getattr(root.load_command(group), "commands", ()), *get_aliases(group)]


def _find_closest(unknown: str, names: Collection[str]) -> list[str]:
    """Return at most one name: an anagram of `unknown` if possible, otherwise the closest match."""
    anagrams = [name for name in names if sorted(name) == sorted(unknown)]
    return anagrams[:1] or get_close_matches(unknown, names, n=1, cutoff=_SIMILARITY_CUTOFF)

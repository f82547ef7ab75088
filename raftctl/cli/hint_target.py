"""Adds target flags to suggested commands, so that a pasted hint reaches the same cluster.

Hints are plain text, because many come from nodes. Write them without target flags: `dispatch` qualifies error hints,
`output.suggest` qualifies messages, and everything else calls `raftctl.base.hints.qualify`.
"""

import re
from functools import partial

from raftctl.cli import root
from raftctl.discovery.target import Target

_COMMAND = r"""(?<![\w./-])raftctl ((?:'[^']*'|"[^"]*"|[,;:.](?=\S)|[^,;:.()`|&\n])+)"""
"""Matches a command up to the next unquoted punctuation, so that a ``raftctl`` among its arguments is skipped."""


def add_target(hint: str, target: Target) -> str:
    """Add the flags for `target` to each command that does not already select a cluster."""
    return hint if target == Target() else re.sub(_COMMAND, partial(_qualify_command, target), hint)


def _qualify_command(target: Target, match: re.Match[str]) -> str:
    argv = match[1].split()
    start = next((index for index, arg in enumerate(argv) if arg in root.COMMANDS), None)
    if start is None or (start and not argv[0].startswith("-")):  # prose, as in "raftctl has version 1"
        return match[0]
    names = {argv[start], " ".join(argv[start : start + 2])}
    # The -c in `run sh -c ...` belongs to the user's program.
    flags = {arg.partition("=")[0] for arg in (argv[:start] if names & {"run", "submit"} else argv)}
    if names & root.UNTARGETED_COMMANDS or flags & {"-c", "--cluster", "--join-file", "--help"}:
        return match[0]
    if "cluster down" in names and set(argv[start + 2 :]) - {"--purge"}:  # has NAME or --all
        return match[0]
    # For a remote cluster, keep the flags: a local command then fails instead of acting on the default cluster.
    if names & root.LOCAL_COMMANDS and target.cluster and not target.join_file:
        target = Target(target.cluster)
    elif "--address" in flags:
        target = Target(target.cluster, join_file=target.join_file)
    return f"{target.command_prefix} {match[1]}"

"""Shell completion: the script for each shell, and the candidates that it asks for when Tab is pressed.

The scripts call ``raftctl __complete SHELL WORD LINE``. It prints a candidate on each line, followed by a tab and a
description, or exits with code FILES if the shell should complete file names. It never prints an error, and ends after
`TIMEOUT_S` at the latest.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.metadata import entry_points
from typing import Any, TypeAlias

from msgspec.structs import replace

from raftctl.cli import root
from raftctl.cli.options import GlobalOptions, OutputFormat
from raftctl.client.async_client import AsyncClient
from raftctl.cluster.up_options import ALLOW_NONE
from raftctl.discovery.cluster_files import ClusterDirectory, cluster_names
from raftctl.discovery.cluster_record import DEFAULT_ALLOW
from raftctl.discovery.find import locate
from raftd.errors import RaftdError
from raftd.scheduler.state.model import Settings

FILES_EXIT_CODE = 3
TIMEOUT_S = 3.0
MAX_RECENT_IDS = 30
RPC_TIMEOUT_S = 1.0
"""How long to wait for a node that is asked for the newest tasks or jobs."""

_BASH = """\
_raftctl() {
    local IFS=$'\\n' found
    found=$(raftctl __complete bash "$2" "${COMP_LINE:0:COMP_POINT}" 2>/dev/null)
    if [ $? = 3 ]; then COMPREPLY=(); return; fi
    compopt +o default 2>/dev/null
    case "$found" in *=) compopt -o nospace 2>/dev/null ;; esac
    COMPREPLY=($found)
}
complete -o default -F _raftctl raftctl
"""

_ZSH = """\
#compdef raftctl
_raftctl() {
    local found line
    local -a values shown
    found=$(raftctl __complete zsh '' "${(j: :)words[1,CURRENT]}" 2>/dev/null)
    if (( $? == 3 )); then _files; return; fi
    for line in ${(f)found}; do
        values+=("${line%%$'\\t'*}")
        shown+=("${line/$'\\t'/  -- }")
    done
    if [[ $found == *= ]]; then compadd -S '' -l -d shown -a values; else compadd -l -d shown -a values; fi
}
compdef _raftctl raftctl
"""

_FISH = """\
function __raftctl_complete
    set -l found (raftctl __complete fish '' (commandline -cp) 2>/dev/null)
    if test $status = 3
        __fish_complete_path (commandline -ct)
    else
        printf '%s\\n' $found
    end
end
complete -c raftctl -f -a '(__raftctl_complete)'
"""

SCRIPTS = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH}

Candidates = Mapping[str, str]
"""Words that can complete what the user is typing, each with a description."""


Completer: TypeAlias = Callable[[GlobalOptions], Candidates]
"""Returns the possible values of a parameter, for the cluster that the command line means."""


class CompleteFiles(Exception):
    """Raised if the word at the cursor is the name of a file. The shell then completes it itself."""


def main(arguments: Sequence[str]) -> None:
    """Print the candidates for a command line, and exit.

    Args:
        arguments: the shell, the word that the shell replaces, and the command line up to the cursor.
    """
    signal.signal(signal.SIGALRM, lambda *_: os._exit(0))
    signal.setitimer(signal.ITIMER_REAL, TIMEOUT_S)
    code = 0
    try:
        shell, replaced, line = arguments
        words = split_line(line)
        for value, description in complete(words).items():
            # bash replaces only the part of the word after the last `=` or `:`, so leave out the rest.
            described = f"{value}\t{description}" if description else value
            shown = value[len(words[-1]) - len(replaced) :] if shell == "bash" else described
            sys.stdout.buffer.write(shown.encode(errors="replace") + b"\n")
        sys.stdout.flush()
    except CompleteFiles:
        code = FILES_EXIT_CODE
    except Exception:
        code = 0  # hide errors: they would appear in the middle of the line that the user is typing
    os._exit(code)  # a normal exit would take time to close the connection


def split_line(line: str) -> list[str]:
    """Return the words after ``raftctl``; the last one is being typed, and may be empty."""
    for quote in ("", "'", '"'):
        try:
            words = shlex.split(line + quote)
            break
        except ValueError:  # the line ends inside of a quoted word
            continue
    else:
        words = line.split()
    if line[-1:].isspace() and not quote:
        words.append("")
    start = next((at for at, word in enumerate(words) if os.path.basename(word) == "raftctl"), 0)
    return words[start + 1 :] or [""]


def complete(words: Sequence[str]) -> Candidates:
    """Return the candidates for the last word.

    Raises:
        CompleteFiles: the last word is the name of a file.
    """
    typed, place = words[-1], _Place(root.get_root())
    for word in words[:-1]:
        place.pass_word(word)
    option, equals, value = typed.partition("=")
    if place.option is None and equals and option.startswith("--") and not place.only_arguments:
        place.pass_word(option)
        return {f"{option}={one}": text for one, text in _matching(place.values(), value).items()}
    return _matching(place.candidates(typed), typed)


def _matching(found: Candidates, typed: str) -> Candidates:
    return {value: text for value, text in found.items() if value.startswith(typed)}


@dataclass(slots=True)
class _Place:
    """The position of the cursor in a command line: what the words before it mean.

    Attributes:
        command: the command or group that the words name.
        path: name of this command, such as ``node list``.
        option: the option whose value is at the cursor; None if there is none.
        only_arguments: whether ``--`` was typed, after which there are no options.
        arguments: how many arguments of the command were typed.
        asked: the typed options that choose the cluster.
    """

    command: Any
    path: str = ""
    option: Any = None
    only_arguments: bool = False
    arguments: int = 0
    options: GlobalOptions = field(default_factory=GlobalOptions)

    def pass_word(self, word: str) -> None:
        """Process one word. Call this for each word before the cursor, from left to right."""
        if self.option is not None:
            if self.option.name in ("cluster", "address", "join_file"):
                self.options.set_option(self.option.name, word)
            self.option = None
        elif word == "--":
            self.only_arguments = True
        elif word.startswith("-") and not self.only_arguments:
            found = self._options().get(word)
            self.option = None if found is None or found.is_flag else found
        elif hasattr(self.command, "list_commands"):
            self.command = self.command.get_command(None, word)
            self.path = f"{self.path} {word}".strip()
            if self.command is None:
                raise LookupError(word)
        else:
            self.arguments += 1

    def candidates(self, typed: str) -> Candidates:
        """Return the candidates for the word at the cursor."""
        if self.option is not None:
            return self.values()
        if typed.startswith("-") and not self.only_arguments:
            shown = {name: _first_line(one.help) for name, one in self._options().items() if not one.hidden}
            rest = {name: _first_line(one.help) for name, one in self._options().items() if one.hidden}
            return shown if _matching(shown, typed) else rest
        if hasattr(self.command, "list_commands"):
            return self._subcommands()
        return self.values()

    def values(self) -> Candidates:
        """Return the values of the option or argument at the cursor."""
        parameter = self.option
        if parameter is None:
            arguments = [one for one in self.command.params if one.param_type_name == "argument"]
            if not arguments:
                return {}
            parameter = arguments[min(self.arguments, len(arguments) - 1)]
        source = _SOURCES.get(f"{self.path} {parameter.name}") or _SOURCES.get(parameter.name)
        return {} if source is None else source(self.options)

    def _options(self) -> dict[str, Any]:
        return {
            name: one for one in self.command.params if one.param_type_name == "option" for name in one.opts
        }

    def _subcommands(self) -> Candidates:
        if not self.path:
            return {name: word.help for name, word in root.COMMANDS.items()}
        return {name: _first_line(one.help) for name, one in self.command.commands.items() if not one.hidden}


def _first_line(text: str | None) -> str:
    return (text or "").partition("\n")[0].rstrip(".")


# --- values -----------------------------------------------------------------------------------------------------------


def _files(_: GlobalOptions) -> Candidates:
    raise CompleteFiles


def _fixed(*values: str) -> Completer:
    return lambda _: dict.fromkeys(values, "")


def _clusters(_: GlobalOptions) -> Candidates:
    return dict.fromkeys(cluster_names(), "")


def _nodes(options: GlobalOptions) -> Candidates:
    record = ClusterDirectory(options.cluster_name()).read() if options.target.is_local else None
    return {} if record is None else {**dict.fromkeys(record.names, ""), "leader": "the current leader"}


def _tasks(options: GlobalOptions) -> Candidates:
    return {"last": "what you submitted last", **asyncio.run(_newest(options, jobs=False))}


def _jobs(options: GlobalOptions) -> Candidates:
    return {"last": "your newest job", **asyncio.run(_newest(options, jobs=True))}


def _work(options: GlobalOptions) -> Candidates:
    return {**_jobs(options), **_tasks(options)}


async def _newest(options: GlobalOptions, *, jobs: bool) -> Candidates:
    """Return the newest tasks or jobs that any node knows. If none answers soon, return nothing."""
    endpoints = locate(options.target)
    absent = endpoints.absent()
    running = tuple((name, address) for name, address in endpoints.addresses if name not in absent)
    if not running:
        return {}
    client = AsyncClient(replace(endpoints, addresses=running), timeout_s=RPC_TIMEOUT_S)
    try:
        async with client, asyncio.timeout(RPC_TIMEOUT_S):
            if jobs:
                return {
                    job.job_id: f"{job.name or job.kind or 'graph'} ({job.ended}/{job.total})"
                    async for job in client.jobs(newest_first=True, limit=MAX_RECENT_IDS, stale=True)
                }
            tasks = client.tasks(newest_first=True, limit=MAX_RECENT_IDS, stale=True)
            return {task.task_id: f"{task.title} ({task.state})" async for task in tasks}
    except (RaftdError, TimeoutError):
        return {}


def _kinds(_: GlobalOptions) -> Candidates:
    return dict.fromkeys(sorted(entry_points(group="raftd.tasks").names), "")


_SOURCES: dict[str, Completer] = {
    **dict.fromkeys(("node", "nodes", "old", "replaced", "sender", "receiver", "groups"), _nodes),
    **dict.fromkeys(
        ("scene", "assemble", "config", "stdin", "file", "to", "cwd", "args", "join_file"), _files
    ),
    **dict.fromkeys(("cluster", "cluster_name"), _clusters),
    "cluster up nodes": _fixed(),
    "ids": _work,
    "after": _work,
    "after_each": _work,
    "task": _tasks,
    "job": _jobs,
    "job cancel ids": _jobs,
    "kind": _kinds,
    "allow": _fixed(*DEFAULT_ALLOW, ALLOW_NONE),
    "changes": _fixed(*(f"{name}=" for name in Settings.__struct_fields__)),
    "state": _fixed("pending", "running", "succeeded", "failed", "cancelled", "scheduled"),
    "for_": _fixed("leader", "healthy", "idle"),
    "output": _fixed(*OutputFormat),
    "shell": _fixed(*SCRIPTS),
}
"""Functions that return the possible values of parameters.

A key is the name of a parameter, such as ``shell``. It can begin with a command, as in ``cluster up nodes``, and is
then only valid for that command. Parameters that are not listed have no candidates.
"""

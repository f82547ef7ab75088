"""Renamed commands and options. The old spellings work for one release, hidden and with a warning.

They are registered with the parser, rather than replaced in argv, so that values and program arguments are never
affected.
"""

from copy import copy
from typing import Any

from raftctl.cli import output

RENAMED = {
    "--at-once": "--max-running",
    "--zone": "--timezone",
    "--lacking": "--under-replicated",
    "node pause": "node freeze",
    "node resume": "node thaw",
}
"""Maps each 0.4.0 spelling to its replacement."""


def add_old_spellings(path: str, command: Any) -> None:
    """Add a hidden copy of each renamed option and subcommand to the command at `path`."""
    options = {flag: option for option in command.params for flag in option.opts}
    for old, new in RENAMED.items():
        if new in options:
            alias = copy(options[new])
            alias.opts, alias.hidden = [old], True
            command.params.append(alias)
        elif new.rpartition(" ")[0] == path:
            alias = copy(command.commands[new.split()[-1]])
            alias.name, alias.hidden = old.split()[-1], True
            command.add_command(alias)
    if not options.keys().isdisjoint(RENAMED.values()):
        _record_flags(command)


def _record_flags(command: Any) -> None:
    """Make a command record the flags that it parses. It cannot warn yet, because hints are parsed too."""
    parse_args = command.parse_args

    def parse_and_record(ctx: Any, args: list[str]) -> Any:
        try:
            extra_args = parse_args(ctx, list(args))
        except Exception as error:  # typer does not export NoSuchOption
            if suggestions := getattr(error, "possibilities", None):
                suggestions[:] = [flag for flag in suggestions if flag not in RENAMED]
            raise
        _, _, params = command.make_parser(ctx).parse_args(args)
        ctx.meta[__name__] = [param.opts[0] for param in params]
        return extra_args

    command.parse_args = parse_and_record


def warn_if_used(ctx: Any) -> None:
    """Warn once about each old spelling in a parsed command line."""
    used = {ctx.command_path.removeprefix("raftctl "), *ctx.meta.get(__name__, ())}
    for old in sorted(used & RENAMED.keys()):
        output.print_error(f"warning: `{old}` is deprecated; use `{RENAMED[old]}`")

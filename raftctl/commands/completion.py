"""``raftctl completion``: print a shell completion script."""

from __future__ import annotations

from typing import Annotated

import typer

from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.completion import SCRIPTS
from raftctl.cli.options import GlobalOptions
from raftctl.errors import UsageError

app = CommandGroup()


@app.command()
async def completion(
    options: GlobalOptions, shell: Annotated[str, typer.Argument(metavar="SHELL", help="bash, zsh or fish.")]
) -> None:
    """Print a shell completion script.

    It completes commands, options, files, clusters, nodes, and recent task and job ids.

    Examples:
      eval "$(raftctl completion bash)"      in ~/.bashrc
      eval "$(raftctl completion zsh)"       in ~/.zshrc, after compinit
      raftctl completion fish | source       in ~/.config/fish/config.fish
    """
    if shell not in SCRIPTS:
        raise UsageError(f"unsupported shell {shell!r}", f"one of: {', '.join(SCRIPTS)}")
    output.write_data(SCRIPTS[shell])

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
    options: GlobalOptions,
    shell: Annotated[str, typer.Argument(metavar="SHELL", help="bash, zsh or fish.")],
) -> None:
    """Print a script that completes commands with Tab.

    It also completes the names of clusters and nodes, and the ids of recent tasks and jobs. Add the command for your
    shell to its startup file.

    Examples:
      eval "$(raftctl completion bash)"      in ~/.bashrc
      eval "$(raftctl completion zsh)"       in ~/.zshrc, after compinit
      raftctl completion fish | source       in ~/.config/fish/config.fish
    """
    if shell not in SCRIPTS:
        raise UsageError(f"there is no completion for {shell!r}", f"one of: {', '.join(SCRIPTS)}")
    output.write_data(SCRIPTS[shell])

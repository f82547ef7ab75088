"""The classes of ``raftctl``'s groups and commands. They expand aliases, and report mistakes as `ParseError`."""

from typing import Any

import typer.core

from raftctl.cli.aliases import get_aliases
from raftctl.cli.parse_errors import Mistake, ParseError


class AliasGroup(typer.core.TyperGroup):
    """A command group that also accepts its aliases."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Require a subcommand, except in the root group, which prints its help."""
        if not args and ctx.parent:
            raise ParseError(f"{ctx.command_path} requires a subcommand", ctx)
        return super().parse_args(ctx, args)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the name, command and remaining arguments, after expanding an alias."""
        name, *rest = args
        if alias := get_aliases(ctx.info_name if ctx.parent else "").get(name):
            root = ctx.find_root()
            root.obj.prefer_jobs = alias.prefer_jobs
            return root.command.resolve_command(root, [*alias.expansion.split(), *rest])
        if self.get_command(ctx, name) is None:
            raise ParseError(f"no such command {name!r}", ctx, Mistake.UNKNOWN_COMMAND, name)
        return super().resolve_command(ctx, args)


class BaseCommand(typer.core.TyperCommand):
    """A command that names the first argument that it did not expect."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        # Set only here, so that typer still rejects extra arguments if it ever stops calling this method.
        ctx.allow_extra_args = True
        if extra := super().parse_args(ctx, args):
            raise ParseError(f"unexpected argument {extra[0]!r}", ctx)
        return []

"""Alternative spellings that people guess. They run a canonical command, which help and hints show instead."""

from typing import Any, NamedTuple

import typer.core


class Alias(NamedTuple):
    """An alias's meaning.

    Attributes:
        expansion: the arguments that replace the alias.
        prefer_jobs: whether bare numbers and ``last`` select jobs. ``job cancel 3`` must not cancel t3.
    """

    expansion: str
    prefer_jobs: bool = False


ALIASES = {
    "up": Alias("cluster up"),
    "ps": Alias("task list"),
    "watch": Alias("status --watch"),
    "task logs": Alias("logs"),
    "task wait": Alias("wait"),
    "task cancel": Alias("cancel"),
    "task retry": Alias("retry"),
    "task pause": Alias("pause"),
    "task resume": Alias("resume"),
    "task result": Alias("result"),
    "job wait": Alias("wait", prefer_jobs=True),
    "job cancel": Alias("cancel", prefer_jobs=True),
    "node kill": Alias("kill"),
}


def get_aliases(group: str) -> dict[str, Alias]:
    """Return a group's aliases by their last word. The root group's name is empty."""
    return {name.split()[-1]: alias for name, alias in ALIASES.items() if name.rpartition(" ")[0] == group}


class AliasGroup(typer.core.TyperGroup):
    """A command group that also accepts its `ALIASES`."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the name, command and remaining arguments, after expanding an alias."""
        alias = get_aliases(ctx.info_name if ctx.parent else "").get(args[0])
        if alias is None:
            return super().resolve_command(ctx, args)
        root = ctx.find_root()
        root.obj.prefer_jobs = alias.prefer_jobs
        return root.command.resolve_command(root, [*alias.expansion.split(), *args[1:]])

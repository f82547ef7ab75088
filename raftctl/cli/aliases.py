"""Alternative spellings that people guess. They run a canonical command, which help and hints show instead."""

from typing import NamedTuple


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

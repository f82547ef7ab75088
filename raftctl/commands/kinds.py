"""``raftctl kinds``: explain the kinds of tasks and their arguments.

The descriptions are the docstrings of the kinds that are installed on this machine. If a cluster answers, the command
also shows which nodes offer a kind.
"""

from __future__ import annotations

import inspect
from typing import Annotated, Any

import typer

from raftctl.cli import output
from raftctl.cli.options import Invocation, invocation
from raftctl.cli.running import run
from raftctl.errors import CliError
from raftd.errors import ExitCode, InvalidArguments, RaftdError
from raftd.tasks import registry
from raftd.tasks.registry import Registry, TaskKind

app = typer.Typer(add_completion=False)

LOOK_TIMEOUT_S = 1.0


@app.command()
def kinds(
    ctx: typer.Context,
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="Show the whole description of this kind.")
    ] = None,
) -> None:
    """Explain the kinds of tasks and their arguments.

    Examples:
      raftctl kinds
      raftctl kinds render-tile
    """
    asked = invocation(ctx)
    if name is not None:
        print_kind(asked, name)
        return
    installed, offers = registry.load(), run(_offers(asked))
    values = [_data(installed, one, offers) for one in _names(installed, offers)]

    def draw() -> Any:
        from raftctl.views import style

        table = style.table("Task kinds", "KIND", "NODES", "DESCRIPTION")
        for value in values:
            nodes = "?" if value["nodes"] is None else " ".join(value["nodes"]) or "none"
            table.add_row(value["kind"], nodes, value["description"].partition("\n")[0])
        return table

    output.emit(asked, values, [value["kind"] for value in values], draw)
    if not asked.machine:
        output.say(asked, "\nfor the arguments of one: raftctl kinds NAME")


def print_kind(asked: Invocation, name: str) -> None:
    """Print what a kind does, its arguments, and which nodes run it. Raises CliError if there is no such kind."""
    installed, offers = registry.load(), run(_offers(asked))
    names = _names(installed, offers)
    if name not in names:
        raise CliError(f"there is no kind {name!r}", f"one of: {', '.join(names)}", ExitCode.NOT_FOUND)
    value = _data(installed, name, offers)
    where = "" if offers is None else f"\n\n{_where(installed, name, offers)}"
    output.emit(asked, value, [name], lambda: f"{name}: {value['description']}{where}")


def _names(installed: Registry, offers: dict[str, list[str]] | None) -> list[str]:
    return sorted({*installed.kinds, *installed.broken, *(offers or {})})


async def _offers(asked: Invocation) -> dict[str, list[str]] | None:
    """Return which nodes run each kind of task, by the name of the kind; None if no cluster answers."""
    from raftctl.cli.running import connect

    try:
        async with connect(asked, timeout_s=LOOK_TIMEOUT_S) as client:
            rows = (await client.status(recent_count=0)).nodes
    except RaftdError:
        if asked.cluster is not None or asked.address is not None:
            raise  # the user has named this cluster, so it is an error that it does not answer
        return None
    return {kind: [row.name for row in rows if kind in row.kinds] for row in rows for kind in row.kinds}


def _data(installed: Registry, name: str, offers: dict[str, list[str]] | None) -> dict[str, Any]:
    kind = installed.kinds.get(name)
    if kind is not None:
        text = description(kind)
    elif name in installed.broken:
        text = f"It cannot be loaded: {installed.broken[name]}"
    else:
        text = "The package that contains it is not installed on this machine."
    return {
        "kind": name,
        "description": text,
        "must_be_allowed": None if kind is None else kind.opt_in,
        "nodes": None if offers is None else offers.get(name, []),
    }


def description(kind: TaskKind) -> str:
    """Return the docstring of a kind. If it has only one line, add which arguments the kind needs.

    The kind's error for a call without arguments names the arguments.
    """
    text = (inspect.getdoc(kind.run) or "It has no description.").partition("\n\nRaises:")[0]
    if "\n" in text:
        return text
    try:
        kind.check(())
    except InvalidArguments as error:
        return f"{text}\n\nArguments: {error.message}" + (
            f"\n\nExample:\n  {error.try_}" if error.try_ else ""
        )
    return text


def _where(installed: Registry, name: str, offers: dict[str, list[str]]) -> str:
    if nodes := offers.get(name):
        return f"Nodes that run it: {' '.join(nodes)}"
    kind = installed.kinds.get(name)
    return f"No node runs it. To change that: {'raftctl cluster restart' if kind is None else kind.how_to_offer()}"

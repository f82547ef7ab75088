"""``raftctl kinds``: describe task kinds and their arguments.

Descriptions come from the docstrings of locally installed kinds. If the cluster is reachable, the command also shows
which nodes offer each kind.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Annotated, Any

import typer

from raftctl import views
from raftctl.api.task_client import TaskClient
from raftctl.base.hints import prog, with_target_note
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.errors import CliError
from raftd.errors import ExitCode, InvalidArguments, RaftdError
from raftd.tasks import registry
from raftd.tasks.kind import enable_hint
from raftd.tasks.registry import Registry, TaskKind

app = CommandGroup()

PROBE_TIMEOUT_S = 1.0


@app.command()
async def kinds(
    options: GlobalOptions,
    client: TaskClient,
    name: Annotated[str | None, typer.Argument(metavar="NAME", help="Describe this kind in full.")] = None,
) -> None:
    """Describe task kinds and their arguments.

    Examples:
      raftctl kinds
      raftctl kinds render-tile
    """
    installed, offers = registry.load(), await _fetch_offers(options, client)
    names = sorted({*installed.kinds, *installed.broken, *(offers or {})})
    rows = {kind: _dump_kind(installed, kind, offers) for kind in names}
    if name is None:
        output.emit(options, list(rows.values()), rows, lambda: _render_table(rows.values()))
        if not options.for_scripts:
            output.notify(options, f"\nfor details: {prog()} kinds NAME")
    elif name in rows:
        footer = "" if offers is None else f"\n\n{_describe_availability(installed, name, offers)}"
        output.emit(options, rows[name], [name], lambda: f"{name}: {rows[name]['description']}{footer}")
    else:
        raise CliError(f"task kind {name!r} not found", f"one of: {', '.join(rows)}", ExitCode.NOT_FOUND)


def _render_table(rows: Iterable[dict[str, Any]]) -> Any:
    table = views.style.make_table("Task kinds", "KIND", "NODES", "DESCRIPTION")
    for row in rows:
        nodes = "?" if row["nodes"] is None else " ".join(row["nodes"]) or "none"
        table.add_row(row["kind"], nodes, row["description"].partition("\n")[0])
    return table


async def _fetch_offers(options: GlobalOptions, client: TaskClient) -> dict[str, list[str]] | None:
    """Map each task kind to the nodes that offer it, or return None if the default cluster is unavailable."""
    try:
        timeout_s = options.timeout_s(PROBE_TIMEOUT_S)
        view = await client._internal.cluster.view(
            timeout=timeout_s, recent_count=0, leader_timeout=timeout_s
        )
    except RaftdError:
        if not options.target.is_default:
            raise  # an explicitly selected cluster must be reachable
        return None
    rows = [row for row in view.status.nodes if row.slots]
    return {kind: [row.name for row in rows if kind in row.kinds] for row in rows for kind in row.kinds}


def _dump_kind(installed: Registry, name: str, offers: dict[str, list[str]] | None) -> dict[str, Any]:
    kind = installed.kinds.get(name)
    if kind is not None:
        text = describe_kind(kind)
    elif name in installed.broken:
        text = f"Failed to load: {installed.broken[name]}"
    else:
        text = "Not installed on this machine."
    return {
        "kind": name,
        "description": text,
        "opt_in": None if kind is None else kind.opt_in,
        "nodes": None if offers is None else offers.get(name, []),
    }


def describe_kind(kind: TaskKind) -> str:
    """Return a kind's docstring.

    A one-line docstring is extended with usage information, taken from the kind's error for an empty argument list.
    """
    text = (inspect.getdoc(kind.run) or "No description.").partition("\n\nRaises:")[0]
    if "\n" in text:
        return text
    try:
        kind.check(())
    except InvalidArguments as error:
        text += f"\n\nArguments: {error.message}"
        if error.hint:
            text += f"\n\nExample:\n  {error.hint}"
    return text


def _describe_availability(installed: Registry, name: str, offers: dict[str, list[str]]) -> str:
    if nodes := offers.get(name):
        return f"Available on: {' '.join(nodes)}"
    kind = installed.kinds.get(name)
    hint = f"{prog()} cluster restart" if kind is None else with_target_note(enable_hint(kind))
    return f"Not available on any node. To enable it: {hint}"

"""``raftctl version``: show the versions of raftctl and of the nodes."""

from __future__ import annotations

import platform
from typing import TYPE_CHECKING, Any

import typer

import raftctl
from raftctl.cli import output
from raftctl.cli.options import Invocation, invocation
from raftctl.cli.running import run
from raftd.errors import RaftdError

if TYPE_CHECKING:
    from raftctl.client.nodes import NodeInfo

app = typer.Typer(add_completion=False)


@app.command()
def version(ctx: typer.Context) -> None:
    """Show the versions of raftctl and of the nodes.

    Examples:
      raftctl version
      raftctl version -o json
    """
    asked = invocation(ctx)
    infos = run(_infos(asked))
    nodes = {name: info.version for name, info in infos.items()}
    value: dict[str, Any] = {
        "raftctl": raftctl.__version__,
        "python": platform.python_version(),
        "nodes": nodes,
        "format": max((info.format for info in infos.values()), default=0) or None,
    }
    lines = [f"raftctl {raftctl.__version__} (Python {platform.python_version()})"]
    by_version: dict[str, list[str]] = {}
    for name, found in nodes.items():
        by_version.setdefault(found, []).append(name)
    lines += [f"raftd {found} on {', '.join(names)}" for found, names in by_version.items()]
    if len(by_version) > 1:
        lines.append("Until all nodes have the newest version, each of them can go back to the old one.")
    output.emit(asked, value, [raftctl.__version__], lambda: "\n".join(lines))


async def _infos(asked: Invocation) -> dict[str, NodeInfo]:
    from raftctl.cli.running import connect
    from raftctl.client.errors import NodeUnreachable

    try:
        async with connect(asked) as client:
            # This also asks the workers.
            view = await client.cluster_view(timeout_s=asked.timeout_s(1.0), recent_count=0, stale=True)
    except NodeUnreachable:
        return {}  # no node runs
    except RaftdError:
        if asked.cluster is not None or asked.address is not None:
            raise
        return {}  # the user has not named a cluster, so there may be none
    return dict(sorted(view.infos.items()))

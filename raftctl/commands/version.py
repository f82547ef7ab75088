"""``raftctl version``: show client and node versions."""

from __future__ import annotations

import platform
from typing import Any

import raftctl
from raftctl.api.task_client import TaskClient
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.client.nodes import NodeInfo
from raftd.errors import NodeUnreachable, RaftdError

app = CommandGroup()


@app.command()
async def version(options: GlobalOptions, client: TaskClient) -> None:
    """Show client and node versions.

    Examples:
      raftctl version
      raftctl version -o json
    """
    infos = await _fetch_node_infos(options, client)
    nodes = {name: info.version for name, info in infos.items()}
    payload: dict[str, Any] = {
        "raftctl": raftctl.__version__,
        "python": platform.python_version(),
        "nodes": nodes,
        "format": max((info.format for info in infos.values()), default=0) or None,
    }
    lines = [f"raftctl {raftctl.__version__} (Python {platform.python_version()})"]
    by_version: dict[str, list[str]] = {}
    for name, release in nodes.items():
        by_version.setdefault(release, []).append(name)
    lines += [f"raftd {release} on {', '.join(names)}" for release, names in by_version.items()]
    if len(by_version) > 1:
        lines.append("Nodes can be rolled back until all of them are upgraded.")
    output.emit(options, payload, [raftctl.__version__], lambda: "\n".join(lines))


async def _fetch_node_infos(options: GlobalOptions, client: TaskClient) -> dict[str, NodeInfo]:
    try:
        # The cluster view also covers workers.
        view = await client._internal.cluster.view(
            timeout=options.timeout_s(1.0), recent_count=0, stale=True, must_probe=lambda _: True
        )
    except NodeUnreachable:
        return {}  # all nodes are down
    except RaftdError:
        if not options.target.is_default:
            raise
        return {}  # the default cluster need not exist
    if view.unresponsive:
        output.notify(options, f"note: version unknown, no response from: {', '.join(view.unresponsive)}")
    return dict(sorted(view.infos.items()))

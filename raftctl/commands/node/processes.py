"""Process control: ``raftctl node start``, ``stop``, ``restart``, ``freeze`` and ``thaw``."""

import signal
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Annotated

import typer

from raftctl.api.task_client import TaskClient
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.start_errors import NodesFailed
from raftctl.commands.cluster.local import open_launcher
from raftctl.commands.node.names import Nodes, check_leader_alias, resolve_local_nodes
from raftctl.commands.node.restarts import RestartPolicy, validate_flags

START_TIMEOUT_S = 30.0

app = CommandGroup()


@app.command()
async def start(options: GlobalOptions, client: TaskClient, nodes: Nodes) -> None:
    """Start nodes that are down, and resume frozen ones.

    Examples:
      raftctl node start n2
      raftctl node start n2 n3
    """
    with open_launcher(options, START_TIMEOUT_S) as launcher:
        check_leader_alias(nodes, _select_nodes(launcher, "down", "frozen"), "down or frozen", "node start")
        names = await resolve_local_nodes(options, client, launcher.directory.require(), nodes)
        await _start(options, launcher, names, "started")


@app.command()
async def stop(options: GlobalOptions, client: TaskClient, nodes: Nodes) -> None:
    """Stop nodes with SIGTERM; `node start` starts them again.

    Running tasks get their --grace. To end the wait, press Ctrl-C and repeat the command.

    Examples:
      raftctl node stop n2
      raftctl node stop leader
    """
    with open_launcher(options) as launcher:
        names = await resolve_local_nodes(options, client, launcher.directory.require(), nodes)
        report_changes(options, names, await launcher.stop(names), "stopped", "already down")


@app.command()
async def restart(
    options: GlobalOptions,
    client: TaskClient,
    nodes: Nodes,
    drain: Annotated[bool, typer.Option("--drain", help="Wait for running tasks without a limit.")] = False,
    now: Annotated[bool, typer.Option("--now", help="Interrupt running tasks, which are requeued.")] = False,
) -> None:
    """Let the nodes' running tasks finish, and restart the nodes.

    After a minute, this lists the remaining tasks. Without a terminal, it then fails.

    Examples:
      raftctl node restart n2
      raftctl node restart leader --now
    """
    validate_flags(drain=drain, now=now)
    with open_launcher(options, START_TIMEOUT_S) as launcher:
        names = await resolve_local_nodes(options, client, launcher.directory.require(), nodes)
        await launcher.refresh()
        await launcher.check_rolling_restart()
        policy = RestartPolicy(options, client, launcher.directory, drain=drain, now=now)
        async with AsyncExitStack() as drains:
            for name in names:
                await drains.enter_async_context(policy.prepare_next([name]))
            await launcher.stop(names)
            await _start(options, launcher, names, "restarted")


@app.command()
async def freeze(options: GlobalOptions, client: TaskClient, nodes: Nodes) -> None:
    """Freeze nodes with SIGSTOP; `node thaw` continues them.

    Examples:
      raftctl node freeze leader
      raftctl node freeze n2 n3
    """
    with open_launcher(options) as launcher:
        names = await resolve_local_nodes(options, client, launcher.directory.require(), nodes)
        report_changes(
            options,
            names,
            await launcher.signal(names, signal.SIGSTOP),
            "froze",
            "already frozen",
            key="frozen",
        )


@app.command()
async def thaw(options: GlobalOptions, client: TaskClient, nodes: Nodes) -> None:
    """Resume frozen nodes with SIGCONT.

    Examples:
      raftctl node thaw n1
      raftctl node thaw n2 n3
    """
    with open_launcher(options) as launcher:
        check_leader_alias(nodes, _select_nodes(launcher, "frozen"), "frozen", "node thaw")
        names = await resolve_local_nodes(options, client, launcher.directory.require(), nodes)
        report_changes(options, names, await launcher.signal(names, signal.SIGCONT), "thawed", "not frozen")


def _select_nodes(launcher: Launcher, *states: str) -> list[str]:
    """Return the nodes whose process is in one of `states`."""
    directory = launcher.directory
    return [name for name in directory.require().names if directory.processes.status(name).label in states]


async def _start(options: GlobalOptions, launcher: Launcher, names: Sequence[str], verb: str) -> None:
    """Start nodes, reporting the successes before raising for any failures."""
    result = await launcher.start_nodes(names)
    failed = [failure.node for failure in result.failures]
    if running := [name for name in names if name not in failed]:
        report_changes(options, running, result.started, verb, "already running")
    if failed:
        raise NodesFailed(result.failures)


def report_changes(
    options: GlobalOptions,
    names: Sequence[str],
    changed: Sequence[str],
    verb: str,
    noop_reason: str,
    key: str = "",
) -> None:
    """Print which nodes changed and which were already in the target state (not an error).

    JSON output lists the changed nodes under `key`, which defaults to `verb`.
    """
    unchanged = ", ".join(name for name in names if name not in changed)
    if unchanged and changed:
        output.notify(options, f"{unchanged}: {noop_reason}")
    text = f"{verb} {', '.join(changed)}" if changed else f"{unchanged}: {noop_reason}"
    output.emit(
        options, {"cluster": options.cluster_name(), key or verb: list(changed)}, changed, lambda: text
    )

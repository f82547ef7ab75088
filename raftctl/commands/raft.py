"""``raftctl raft``: terms, logs, elections, members, leadership and snapshots."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, Annotated

import typer

from raftctl.cli import output
from raftctl.cli.options import Invocation, OutputFormat, invocation
from raftctl.cli.running import run, stop_when_stdout_closes
from raftctl.commands.node.membership import no_member
from raftctl.errors import CliError
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.nodes import Leadership, Membership, SnapshotTaken

app = typer.Typer(
    add_completion=False, help="Show terms, logs and members; transfer the leadership.", no_args_is_help=True
)

LEADER = "leader"
SNAPSHOT_TIMEOUT_S = 60.0


@app.callback()
def group() -> None:
    """Show terms, logs and members; transfer the leadership."""


@app.command()
def status(ctx: typer.Context) -> None:
    """Show the role, term and log of every node.

    For the leader it also shows how much of the log each follower has. The command waits one second for the answers of
    the nodes, or as long as --timeout says.

    Examples:
      raftctl raft status
      raftctl raft status -o wide
    """
    run(_status(invocation(ctx)))


@app.command()
def timeline(
    ctx: typer.Context,
    lines: Annotated[
        int, typer.Option("-n", "--lines", metavar="N", min=1, help="Print the last N events.")
    ] = 40,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Continue with new events until Ctrl-C.")
    ] = False,
) -> None:
    """Show the elections, votes and faults of all nodes.

    Every node keeps its latest events until its process ends. The command says which nodes do not answer, and from when
    on the events of the others are known.

    Examples:
      raftctl raft timeline
      raftctl raft timeline --follow
    """
    run(_timeline(invocation(ctx), lines, follow=follow))


@app.command()
def log(
    ctx: typer.Context,
    node: Annotated[
        str | None, typer.Argument(metavar="NODE", help="A node like n1, or leader. [default: all nodes]")
    ] = None,
    lines: Annotated[
        int, typer.Option("-n", "--lines", metavar="N", min=1, max=500, help="Show the last N entries.")
    ] = 20,
) -> None:
    """Show the last entries of the Raft logs.

    A ? marks entries that are not committed. Without NODE, the logs of all nodes are side by side, and entries that
    differ are marked, too. Each node answers from its
    own log, also if it is cut off from the others.

    Examples:
      raftctl raft log
      raftctl raft log n3 -n 50
    """
    run(_log(invocation(ctx), node, lines))


@app.command()
def members(ctx: typer.Context) -> None:
    """List the members of the cluster, and which vote.

    Without a leader the answer comes from any node, and may be out of date.

    Examples:
      raftctl raft members
      raftctl raft members -o json
    """
    run(_members(invocation(ctx)))


@app.command("transfer-leader")
def transfer_leader(
    ctx: typer.Context,
    node: Annotated[
        str | None,
        typer.Argument(metavar="NODE", help="The new leader. [default: the one with the most complete log]"),
    ] = None,
) -> None:
    """Make another voter the leader.

    Examples:
      raftctl raft transfer-leader
      raftctl raft transfer-leader n2
    """
    run(_transfer(invocation(ctx), node))


@app.command()
def snapshot(
    ctx: typer.Context,
    node: Annotated[
        str | None, typer.Argument(metavar="NODE", help="A node like n1. [default: the leader]")
    ] = None,
) -> None:
    """Make a node write a snapshot now.

    The node then deletes the log entries that the snapshot contains. Nodes also do this by themselves.

    Examples:
      raftctl raft snapshot
      raftctl raft snapshot n2
    """
    run(_snapshot(invocation(ctx), node))


async def _status(asked: Invocation) -> None:
    from raftctl.cli.running import connect
    from raftctl.client.routing.survey import NODE_ANSWERS_S
    from raftctl.views import data, raft

    async with connect(asked) as client:
        infos, silent = await client.admin.ask_all_nodes(timeout_s=asked.timeout_s(NODE_ANSWERS_S))
        name = client.cluster
    wide = asked.format is OutputFormat.WIDE
    output.emit(
        asked,
        data.raft(infos, silent, name),
        sorted(infos),
        lambda: raft.page(infos, silent, name, wide=wide),
    )


async def _timeline(asked: Invocation, lines: int, *, follow: bool) -> None:
    from raftctl.cli.running import connect
    from raftctl.client.routing.survey import NODE_ANSWERS_S
    from raftctl.commands.status.event_lines import print_events, say_what_is_missing
    from raftctl.views import data, raft_events

    if follow:
        output.check_lines(asked)
    async with connect(asked) as client:
        updates = client.admin.watch_raft(follow=follow, answer_s=asked.timeout_s(NODE_ANSWERS_S))
        async with aclosing(updates):
            first = await anext(updates)
            shown = first.events[-lines:]
            say_what_is_missing(asked, first, shown)
            if not follow:
                output.emit(
                    asked,
                    [data.raft_event(event) for event in shown],
                    [event.message for event in shown],
                    lambda: raft_events.lines(shown),
                )
                return
            print_events(asked, shown)
            async with stop_when_stdout_closes():
                async for update in updates:
                    say_what_is_missing(asked, update, ())
                    print_events(asked, update.events)


async def _log(asked: Invocation, node: str | None, lines: int) -> None:
    from raftctl.cli.running import connect
    from raftctl.client.routing.survey import NODE_ANSWERS_S
    from raftctl.views import data, raft_log

    async with connect(asked) as client:
        timeout_s = asked.timeout_s(NODE_ANSWERS_S)
        silent: tuple[str, ...] = ()
        if node is None:
            infos, silent = await client.admin.ask_all_nodes(timeout_s=timeout_s)
            names = sorted(infos)
        else:
            names = [await _named(client, await client.admin.members(), node)]
        logs = await asyncio.gather(
            *(client.admin.read_log(name, entry_count=lines, timeout_s=timeout_s) for name in names)
        )
    output.emit(
        asked,
        {"logs": [data.plain(one) for one in logs], "silent": sorted(silent)},
        names,
        lambda: raft_log.page(logs, silent, lines),
    )


async def _members(asked: Invocation) -> None:
    from raftctl.cli.running import connect
    from raftctl.views import data, raft

    async with connect(asked) as client:
        found = await client.admin.members()
        name = client.cluster
    names = [member.name for member in found.members]
    output.emit(asked, data.membership(found, name), names, lambda: raft.members(found, name))


async def _transfer(asked: Invocation, node: str | None) -> None:
    from raftctl.cli.running import connect

    async with connect(asked) as client:
        before = await client.admin.members()
        target = await _named(client, before, node) if node is not None else ""
        if before.leads and target == before.answered_by:
            leader, term = target, (await client.admin.node_info(target)).term
        else:
            if target:
                await _check_answers(asked, client, target)
            found: Leadership = await client.admin.transfer_leadership(target)
            leader, term = found.leader, found.term
        name = client.cluster
    previous = before.answered_by if before.leads else None
    value = {"cluster": name, "leader": leader, "term": term, "previous": previous}
    text = (
        f"{leader} is already the leader" if leader == previous else f"{leader} is the leader in term {term}"
    )
    output.emit(asked, value, [leader], lambda: text)


async def _check_answers(asked: Invocation, client: AsyncClient, target: str) -> None:
    """Raise CliError if the node does not answer.

    Without this check, the leader would try for a whole election timeout to transfer the leadership to this node.
    """
    from raftctl.client.routing.survey import NODE_ANSWERS_S
    from raftctl.commands.cluster.local import why_silent
    from raftctl.discovery.find import find_endpoints

    infos, _ = await client.admin.ask_all_nodes(timeout_s=asked.timeout_s(NODE_ANSWERS_S))
    if target not in infos:
        raise CliError(
            f"{target} {why_silent(asked, target)} and cannot become the leader",
            find_endpoints(asked.cluster, asked.address).wake(target),
            ExitCode.UNAVAILABLE,
        )


async def _snapshot(asked: Invocation, node: str | None) -> None:
    from raftctl.cli.running import connect
    from raftctl.views import data, raft

    async with connect(asked) as client:
        chosen = await _named(client, await client.admin.members(), LEADER if node is None else node)
        timeout_s = asked.timeout_s(SNAPSHOT_TIMEOUT_S)
        taken: SnapshotTaken = await client.admin.take_snapshot(chosen, timeout_s=timeout_s)
        name = client.cluster
    output.emit(asked, data.snapshot(taken, name), [taken.node], lambda: raft.snapshot(taken))


async def _named(client: AsyncClient, membership: Membership, word: str) -> str:
    """Return the name of a node; `word` may be ``leader``.

    Raises:
        RaftdError: there is no such node (exit code 3), or there is no leader (exit code 4).
    """
    if word == LEADER:
        if not membership.leads:
            raise await client.admin.why_no_leader()
        return membership.answered_by
    if membership.member(word) is None:
        # A node that has not joined yet, or was removed, can still be asked about itself.
        infos, _ = await client.admin.ask_all_nodes()
        if word not in infos:
            raise no_member(word, membership, (await client.status(recent_count=0, stale=True)).nodes)
    return word

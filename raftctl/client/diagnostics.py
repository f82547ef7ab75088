"""Private operations with which the CLI and the dashboard inspect a cluster and its nodes.

`timeout` is the total timeout in seconds (None uses the client's), and `node` is a node name or address.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from raftctl.base.arguments import Duration, to_ms, to_s
from raftctl.base.hints import prog
from raftctl.base.identifiers import parse_id
from raftctl.client import nodes as n
from raftctl.client import wire
from raftctl.client.connection import Connected, get_connection
from raftctl.client.models import ExecutingRow, Status, Task, TaskState
from raftctl.client.reads.cluster_view import LEADER_TIMEOUT_S, RECENT_COUNT, ClusterView, view_cluster
from raftctl.client.reads.history import AttemptHistory, read_history
from raftctl.client.reads.pagination import list_tasks
from raftctl.client.reads.raft_watch import RaftWatcher
from raftctl.client.routing import diagnosis, probe, timeouts
from raftctl.client.routing.channels import Req, Res, UnaryRpc
from raftctl.discovery.endpoints import ProbeFailure
from raftd import errors
from raftd.pb import admin_pb2 as admin
from raftd.pb import scheduler_pb2 as pb


async def cluster_view(
    client: Connected,
    *,
    timeout: Duration | None = None,
    recent_count: int = RECENT_COUNT,
    stale: bool = False,
    leader_timeout: Duration = LEADER_TIMEOUT_S,
    must_probe: Callable[[str], bool] = lambda _: False,
    max_executing: int | None = 0,
) -> ClusterView:
    """Query the nodes and combine the responses. Without a leader, the view is marked stale.

    Args:
        timeout: seconds to wait for the leader's response.
        recent_count: the maximum number of recently finished tasks to include.
        stale: do not query the leader.
        leader_timeout: seconds to wait for an election if there is no leader.
        must_probe: selects, by name, the workers to probe even in a large cluster.
        max_executing: how many tasks to list in `Status.executing`; None for all.
    """
    sender = get_connection(client).sender
    timeout_s = sender.resolve_timeout(timeout)
    return await view_cluster(
        sender.router,
        timeout_s,
        recent_count,
        stale=stale,
        leader_timeout_s=to_s(leader_timeout),
        must_probe=must_probe,
        max_executing=max_executing,
    )


def extend_timeout(client: Connected, timeout_s: float) -> float:
    """Adapt a fixed timeout for a few requests to the client's distance from the cluster."""
    return get_connection(client).router.latency.extend(timeout_s)


async def brief_status(client: Connected, task_ids: Iterable[str] = (), *, stale: bool = False) -> Status:
    """Return a status with the counts, and either the *Executing* rows of `task_ids` or, by default, the nodes."""
    request = pb.StatusRequest(
        options=pb.ReadOptions(stale=stale), max_executing=0, task_ids=map(parse_id, task_ids)
    )
    return await probe.fetch_status(get_connection(client).sender.call, request)


async def executing_rows(
    client: Connected, tasks: Iterable[Task], *, stale: bool = False
) -> dict[str, ExecutingRow]:
    """Return the status rows of the running `tasks`, by task id. Unlike a task record, a row has the current usage."""
    attempts = {(task.task_id, task.attempts[-1].number) for task in tasks if task.state is TaskState.RUNNING}
    if not attempts:
        return {}
    status = await brief_status(client, (task_id for task_id, _ in attempts), stale=stale)
    return {row.task_id: row for row in status.executing if (row.task_id, row.attempt) in attempts}


def with_progress(task: Task, row: ExecutingRow | None) -> Task:
    """Add the progress from a task's status row, which a task listing omits."""
    return task if row is None else replace(task, progress=row.progress, progress_message=row.message)


async def demand(
    client: Connected,
    slots: int = 1,
    *,
    labels: Mapping[str, str] | None = None,
    kinds: Iterable[str] = (),
    time_limit: Duration = 0,
) -> n.Demand:
    """Return the backlog and the number of additional workers that it would fill, for autoscaling.

    Args:
        slots: slots per worker.
        labels: the workers' labels, including ``mem`` and ``gpus`` if applicable.
        kinds: the task kinds that the workers allow. Empty means all.
        time_limit: a worker's lifetime in seconds, or 0 for no limit.

    Raises:
        InvalidRequest: the slot count or labels are invalid.
    """
    limit_ms = to_ms(time_limit)
    request = pb.GetDemandRequest(slots=slots, labels=labels, kinds=kinds, time_limit_ms=limit_ms)
    return wire.DEMAND.from_message(
        await get_connection(client).sender.call(lambda s: s.scheduler.GetDemand, request)
    )


async def attempt_history(client: Connected, *, timeout: Duration | None = None) -> AttemptHistory:
    """Return a compact history of all retained attempts. Works without a leader.

    It is read from a follower to offload the leader, so it may lag. To catch up, `watch` from its ``next_index``.
    """
    sender = get_connection(client).sender
    return await read_history(sender.router, sender.resolve_timeout(timeout))


async def diagnose(client: Connected) -> errors.RaftdError:
    """Diagnose why the cluster has no leader. The error, including its hint, is returned rather than raised."""
    return await diagnosis.explain(
        get_connection(client).router, errors.NoLeader("no leader", f"{prog()} raft status")
    )


async def probe_leader(
    client: Connected, *, timeout: Duration = timeouts.CLUSTER_PROBE_S
) -> n.NodeInfo | None:
    """Return the leader's `NodeInfo`, or None if no known, reachable node is the leader."""
    results = await probe.probe_all(get_connection(client).router, to_s(timeout))
    await results.query_reported_leader()
    return probe.find_leader(results.infos.values())


async def probe_nodes(
    client: Connected, *, timeout: Duration = timeouts.CLUSTER_PROBE_S
) -> tuple[dict[str, n.NodeInfo], dict[str, ProbeFailure]]:
    """Discover all members; return the reachable ones' `NodeInfo` and the evidence about the others, by name.

    Raises:
        NodeUnreachable: no node responds.
    """
    router = get_connection(client).router
    results = await probe.probe_all(router, to_s(timeout))
    if not results.infos:
        raise diagnosis.unreachable_error(router, results.failures())
    await probe.discover_members(router, to_s(timeout))
    await results.query_new()
    return results.infos, results.failures()


def is_connected(client: Connected, name: str) -> bool:
    """Return whether a member responded to this client's last direct request."""
    nodes = get_connection(client).router.nodes
    return nodes.responded_recently(nodes.address_of(name) or "", math.inf)


async def node_info(client: Connected, node: str, *, timeout: Duration | None = None) -> n.NodeInfo:
    """Return a node's self-reported identity and state. Works without a leader.

    Specify workers by name. A member proxies the request, because clients only send their tokens to members.

    Raises:
        NodeNotFound: no node has this name.
        NodeUnreachable: the node does not respond.
    """
    sender = get_connection(client).sender
    limit_s, request = sender.resolve_timeout(timeout), admin.NodeInfoRequest()
    try:
        address, worker = await probe.resolve_address(sender.router, node, limit_s), ""
    except errors.NodeNotFound:
        address, worker = sender.router.nodes.best, node
    response = await sender.router.call_node(address, lambda s: s.admin.NodeInfo, request, limit_s, worker)
    if response.raft_role == "leader" and not worker:
        # Otherwise the first node to respond stays the proxy, even if it has not joined and knows no workers.
        sender.router.nodes.set_leader(response.name, address)
    return wire.NODE_INFO.from_message(response)


def watch_raft(
    client: Connected, *, follow: bool = True, response_timeout: Duration = timeouts.CLUSTER_PROBE_S
) -> AsyncGenerator[n.RaftUpdate, None]:
    """Stream Raft events, such as elections, votes and partitions, from all nodes. Works without a leader.

    The first update contains all retained events. At most five updates per second follow.

    Args:
        follow: keep streaming new events.
        response_timeout: the timeout for each node's first response, in seconds.

    Raises:
        NodeUnreachable: no node responds.
    """
    return RaftWatcher(get_connection(client).router, to_s(response_timeout)).watch(follow=follow)


async def read_log(
    client: Connected,
    node: str,
    *,
    entry_count: int = 20,
    only_terms: bool = False,
    timeout: Duration | None = None,
) -> n.NodeLog:
    """Return the tail of a node's Raft log. Works without a leader.

    Args:
        entry_count: the number of entries, at most 500.
        only_terms: omit entry contents, which is much cheaper for the node.
    """
    request = admin.ReadRaftLogRequest(entry_count=entry_count, only_terms=only_terms)
    response = await _call(client, node, lambda s: s.admin.ReadRaftLog, request, timeout)
    return wire.NODE_LOG.from_message(response)


async def take_snapshot(client: Connected, node: str, *, timeout: Duration | None = None) -> n.SnapshotTaken:
    """Make a node snapshot its state and compact its log. Return the snapshot's metadata."""
    request = admin.TakeSnapshotRequest()
    response = await _call(client, node, lambda s: s.admin.TakeSnapshot, request, timeout)
    name = get_connection(client).router.nodes.name_of(node) if ":" in node else node
    return n.SnapshotTaken(name, response.index, response.term, response.size_bytes, response.first_index)


async def _call(
    client: Connected, node: str, method: UnaryRpc[Req, Res], request: Req, timeout: Duration | None
) -> Res:
    """Send an RPC to one node, without retries."""
    sender = get_connection(client).sender
    limit_s = sender.resolve_timeout(timeout)
    return await sender.router.call_node(
        await probe.resolve_address(sender.router, node, limit_s), method, request, limit_s
    )


async def search_tasks(
    client: Connected,
    text: str,
    *,
    states: Sequence[TaskState],
    job_id: str,
    task_ids: Sequence[str],
    owner: str,
    limit: int | None,
    stale: bool,
) -> AsyncGenerator[Task, None]:
    """Yield matching tasks, newest first. Unlike in `AsyncClient.tasks`, stale reads avoid the leader."""
    request = pb.ListTasksRequest(
        states=[wire.encode_state(state) for state in states],
        job_id=job_id,
        owner=owner,
        task_ids=task_ids,
        search=text,
        newest_first=True,
        options=pb.ReadOptions(stale=stale),
    )
    connection = get_connection(client)
    async for task in list_tasks(connection.follower if stale else connection.sender, request, limit):
        yield task

"""``raftctl node cordon``, ``uncordon``, ``drain``, ``label`` and ``declare-dead``: which tasks a node gets."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import aclosing, contextmanager
from typing import Any

from raftctl.base.text import count_of, printable
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.cli.running import connect, only_timeout_s, run
from raftctl.client import errors
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Status
from raftctl.cluster.faults import LEADER, check_leader_is_meant
from raftctl.errors import UsageError

_LOOK_S = 1.0


def set_eligibility(asked: Invocation, nodes: list[str], eligibility: str) -> None:
    """Cordon nodes, or make them ready again."""
    run(_set_eligibility(asked, nodes, eligibility))


def uncordon_all(asked: Invocation) -> None:
    """Make all nodes ready, also those that join later."""
    run(_uncordon_all(asked))


async def _uncordon_all(asked: Invocation) -> None:
    async with connect(asked) as client:
        # First the setting: otherwise, a node that joins in between would stay cordoned.
        await client.admin.set_settings({"cordon_new_nodes": 0})
        rows = (await client.status(recent_count=0)).nodes
        names = [row.name for row in rows if row.eligibility not in ("ready", "") and not row.is_removed]
        for name in names:
            await client.admin.set_eligibility(name, "ready")
    value = [{"node": name, "eligibility": "ready"} for name in names]
    output.emit(
        asked, value, names, lambda: f"{', '.join(names) or 'no other node'} and new nodes get new tasks now"
    )


async def _set_eligibility(asked: Invocation, nodes: list[str], eligibility: str) -> None:
    values: list[dict[str, Any]] = []
    async with connect(asked) as client:
        names = await _named(client, nodes)
        if eligibility == "ready" and LEADER in nodes:
            rows = (await client.status(recent_count=0)).nodes
            held = [row.name for row in rows if row.eligibility != "ready"]
            check_leader_is_meant(nodes, held, "cordoned", "node uncordon", names)
        for node in names:
            running = await client.admin.set_eligibility(node, eligibility)
            values.append({"node": node, "eligibility": eligibility, "running": running})
    output.emit(
        asked,
        values if len(values) > 1 else values[0],
        [value["node"] for value in values],
        lambda: "\n".join(_line(value) for value in values),
    )


def _line(value: dict[str, Any]) -> str:
    if value["eligibility"] == "ready":
        return f"{value['node']} gets new tasks again"
    rest = f", but finishes {count_of(value['running'], 'running task')}" if value["running"] else ""
    return f"{value['node']} gets no new tasks{rest}"


def drain(asked: Invocation, nodes: list[str], deadline_ms: int, *, wait: bool) -> None:
    """Give nodes no new tasks. After `deadline_ms`, put their running tasks back into the queue; 0 means never."""
    run(_drain(asked, nodes, deadline_ms, wait=wait))


async def _drain(asked: Invocation, nodes: list[str], deadline_ms: int, *, wait: bool) -> None:
    async with connect(asked) as client:
        names = await _named(client, nodes)
        left = {
            node: await client.admin.set_eligibility(node, "draining", deadline_ms=deadline_ms)
            for node in names
        }
        if wait:
            timeout_s = only_timeout_s(asked)
            try:
                async with asyncio.timeout(timeout_s):
                    left = await _until_empty(asked, client, left)
            except TimeoutError:
                raise errors.WaitTimedOut(
                    f"timed out after {timeout_s:g} s; tasks still run on {', '.join(names)}, and the drain continues",
                    f"raftctl node drain {' '.join(names)}",
                ) from None
    values = [{"node": node, "eligibility": "draining", "running": running} for node, running in left.items()]
    output.emit(
        asked,
        values if len(values) > 1 else values[0],
        names,
        lambda: "\n".join(
            f"{node} is drained" if not running else f"{node} is draining: {count_of(running, 'task')} left"
            for node, running in left.items()
        ),
    )


@contextmanager
def drained(asked: Invocation, node: str) -> Iterator[None]:
    """Wait until no task runs on a node. It gets new tasks again at the end, unless an operator had cordoned it."""
    was_ready = run(_hold(asked, node))
    try:
        run(_wait_until_empty(asked, node))
        yield
    finally:
        if was_ready:
            run(_make_ready(asked, node))


async def _hold(asked: Invocation, node: str) -> bool:
    """Give a node no new tasks. Return whether it got new tasks before."""
    async with connect(asked) as client:
        rows = (await client.status(recent_count=0)).nodes
        was_ready = any(row.name == node and row.eligibility == "ready" for row in rows)
        if was_ready:
            await client.admin.set_eligibility(node, "draining")
    return was_ready


async def _wait_until_empty(asked: Invocation, node: str) -> None:
    async with connect(asked) as client:
        await _until_empty(asked, client, _left(await client.status(recent_count=0), (node,)))


async def _make_ready(asked: Invocation, node: str) -> None:
    async with connect(asked) as client:
        await client.admin.set_eligibility(node, "ready")


async def _until_empty(asked: Invocation, client: AsyncClient, left: dict[str, int]) -> dict[str, int]:
    """Wait until no task runs on these nodes. `left` says how many tasks run on each node now; return it updated."""
    shown = left
    while any(left.values()):
        if left != shown:
            shown = left
            output.say(asked, ", ".join(f"{node}: {count} left" for node, count in left.items() if count))
        await _until_change(client, set(left))
        left = _left(await client.status(recent_count=0), left)
    return left


def _left(status: Status, nodes: Iterable[str]) -> dict[str, int]:
    """Return how many tasks run on each of these nodes, or are reserved there."""
    # Count tasks, not slots: one task may occupy several.
    held = {row.name: row.reserved for row in status.nodes}
    return {
        node: held.get(node, 0) + len({row.task_id for row in status.executing if row.node == node})
        for node in nodes
    }


async def _until_change(client: AsyncClient, nodes: set[str]) -> None:
    """Wait until a task on one of these nodes starts or ends, but not longer than `_LOOK_S` seconds."""
    try:
        async with asyncio.timeout(_LOOK_S), aclosing(client.watch()) as batches:
            async for batch in batches:
                if batch.gap or any(change.node in nodes for change in batch.changes):
                    return
    except TimeoutError:
        return


def declare_dead(asked: Invocation, nodes: list[str]) -> None:
    """Start the tasks of unreachable nodes elsewhere at once."""
    run(_declare_dead(asked, nodes))


async def _declare_dead(asked: Invocation, nodes: list[str]) -> None:
    async with connect(asked) as client:
        for node in nodes:
            await client.admin.declare_node_dead(node)
    output.emit(
        asked, {"dead": nodes}, nodes, lambda: f"the tasks of {', '.join(nodes)} can start on other nodes now"
    )


def label(asked: Invocation, node: str, words: list[str]) -> None:
    """Set labels (``K=V``) and remove them (``K-``)."""
    set_: dict[str, str] = {}
    remove: list[str] = []
    for word in words:
        key, equals, value = word.partition("=")
        if equals and key:
            set_[key] = value
        elif not equals and word.endswith("-") and len(word) > 1:
            remove.append(word.removesuffix("-"))
        else:
            raise UsageError(
                f"{word!r} is not a label: write K=V to set one, K- to remove it",
                f"raftctl node label {node} gpu=yes zone-",
            )
    run(_label(asked, node, set_, remove))


async def _label(asked: Invocation, node: str, set_: dict[str, str], remove: list[str]) -> None:
    async with connect(asked) as client:
        [name] = await _named(client, [node])
        labels = await client.admin.set_labels(name, set_=set_, remove=remove)
    shown = " ".join(f"{key}={value}" for key, value in sorted(labels.items())) or "no labels"
    output.emit(asked, {"node": name, "labels": labels}, [name], lambda: f"{name}: {printable(shown)}")


async def _named(client: AsyncClient, words: list[str]) -> list[str]:
    """Return the names of these nodes, each once; ``leader`` becomes the leader's name."""
    names = []
    for word in words:
        name = word
        if word == LEADER:
            leader = (await client.status(recent_count=0)).leader
            if leader is None:
                raise await client.admin.why_no_leader()
            name = leader
        if name not in names:
            names.append(name)
    return names

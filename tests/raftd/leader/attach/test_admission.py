"""Which executors the leader admits.

``MemberCluster(n)`` runs the members n1, n2, ... with store ids 1, 2, ...; w1 and w2 are not members. Leases and
elections time out only when a test says so. A ``FakeExecutor`` has one slot by default. On ``attach``, it sends its
Hello and heartbeat 1. It records the acknowledged heartbeats in ``renewals``, its assignments in ``started``, the
acknowledged reports in ``recorded``, and why its stream closed in ``error``.

``HELLO`` is a valid Hello from n1. ``try_hello`` returns the error that rejects a Hello, or None if it is accepted.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from raftd.errors import (
    DuplicateStore,
    InvalidRequest,
    NameTaken,
    WrongIdentity,
)
from raftd.leader.attach.admission import register_command
from raftd.scheduler.rules.guards import MAX_KINDS, MAX_NAME_CHARS
from raftd.scheduler.state.model import NodeRole
from raftd.spec.limits import MAX_LABELS, MAX_SLOTS
from tests.raftd.leader.attach.attaching import HELLO, WAIT_S, attach_executor, try_hello
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.support.waiting import eventually

MAX_TEXT_CHARS = 256  # for label names, label values and addresses


@pytest.mark.parametrize(
    "overrides",
    [
        {"role": "unknown"},
        {"role": ""},
        {"role": "VOTER"},
        {"name": ""},
        {"name": "n" * (MAX_NAME_CHARS + 1)},
        {"store_id": 0},
        {"incarnation": 0},
        {"slots": 4_000_000_000},
        {"labels": {f"l{number}": "" for number in range(MAX_LABELS + 1)}},
        {"labels": {"l": "x" * (MAX_TEXT_CHARS + 1)}},
        {"labels": {"x" * (MAX_TEXT_CHARS + 1): ""}},
        {"kinds": tuple(f"k{number}" for number in range(MAX_KINDS + 1))},
        {"kinds": ("k" * (MAX_NAME_CHARS + 1),)},
        {"kinds": ("noop", "")},
        {"address": "h" * (MAX_TEXT_CHARS + 1)},
    ],
    ids=lambda overrides: next(iter(overrides)),
)
async def test_invalid_hello_is_rejected_without_log_entry(overrides: dict[str, Any]) -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        last_index = leader.node.status().last_index
        assert isinstance(await try_hello(leader, replace(HELLO, **overrides)), InvalidRequest)
        assert leader.node.status().last_index == last_index
        assert leader.sessions.session(replace(HELLO, **overrides).name) is None


async def test_largest_valid_hello_is_accepted() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        hello = replace(
            HELLO,
            slots=MAX_SLOTS,
            labels={f"l{number}": "x" * MAX_TEXT_CHARS for number in range(MAX_LABELS)},
            kinds=tuple(str(number).zfill(MAX_NAME_CHARS) for number in range(MAX_KINDS)),
            address=".".join(["h" * 62] * 4) + ":1",  # close to the length limits of a DNS name
        )
        assert await try_hello(leader, hello) is None


@pytest.mark.parametrize("role", ["voter", "learner", "worker"])
def test_hello_role_maps_to_node_role(role: str) -> None:
    assert register_command(replace(HELLO, role=role)).role is NodeRole[role.upper()]


async def test_impostor_does_not_displace_attached_executor() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        member = await attach_executor(leader, "n1", store_id=1)
        worker = await attach_executor(leader, "w1", store_id=101)

        # A member's name with another store, its store with another name, and a worker's name with another store.
        assert isinstance(await try_hello(leader, replace(HELLO, store_id=77)), WrongIdentity)
        assert isinstance(await try_hello(leader, replace(HELLO, name="n9")), WrongIdentity)
        impostor = replace(HELLO, name="w1", store_id=102, role="worker")
        assert isinstance(await try_hello(leader, impostor), NameTaken)

        assert member.error is None
        assert worker.error is None
        member.heartbeat(sequence=2)
        worker.heartbeat(sequence=2)
        await eventually(lambda: 2 in member.renewals and 2 in worker.renewals, WAIT_S, "both renewals")
        await member.detach()
        await worker.detach()


async def test_worker_with_duplicate_store_is_rejected() -> None:
    """Each process picks a random ``start_id``. Two of them for one incarnation imply a copied data directory."""
    async with MemberCluster(1) as cluster:
        member = await cluster.leader()
        first = replace(HELLO, store_id=9, name="w1", role="worker", start_id=77)
        assert await try_hello(member, first) is None
        assert await try_hello(member, first) is None, "the same worker may open a new stream"

        duplicate = replace(first, address="127.0.0.1:2", start_id=78)
        error = await try_hello(member, duplicate)
        assert isinstance(error, DuplicateStore)
        assert "raftctl node replace" in error.hint

        # With a new incarnation, it is an ordinary restart.
        assert await try_hello(member, replace(duplicate, incarnation=2)) is None


@pytest.mark.parametrize("is_registered", [True, False])
async def test_clone_is_rejected_after_other_executors_have_come_and_gone(is_registered: bool) -> None:
    """The original is either registered and disconnected, or connected and not yet registered."""
    async with MemberCluster(1) as cluster:
        member = await cluster.leader()
        original = FakeExecutor("w1", store_id=9)
        original.hello = replace(HELLO, store_id=9, name="w1", role="worker", start_id=77)
        if is_registered:
            assert await try_hello(member, original.hello) is None
        else:
            original.attach(member, hello_only=True)
            await eventually(lambda: member.leadership.sessions.session("w1"), WAIT_S, "a session")

        assert await try_hello(member, replace(HELLO, store_id=10, name="w2", role="worker")) is None

        assert isinstance(await try_hello(member, replace(original.hello, start_id=78)), DuplicateStore)
        await original.detach()

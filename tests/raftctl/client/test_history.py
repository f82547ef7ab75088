"""The history of all attempts comes from a follower, in parts, as columns of numbers."""

from __future__ import annotations

import pytest

from raftctl.client import errors
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import AttemptOutcome
from raftctl.client.reads import history
from raftctl.client.reads.history import AttemptRow
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.conftest import with_client
from tests.raftctl.fake_server import FakeCluster


@pytest.fixture
def ran(cluster: FakeCluster) -> FakeCluster:
    """Return a cluster with two attempts of one task, in two messages."""
    lost = pb.ListAttemptsResponse(
        task_ids=[17],
        numbers=[1],
        nodes=[0],
        slots=[3],
        started_at_ms=[1_000],
        ended_at_ms=[2_000],
        outcomes=[pb.ATTEMPT_OUTCOME_LOST],
        job_ids=[4],
        array_indexes=[0],
        names=[1],
        new_texts=["n1", "train"],
        next_index=9,
    )
    running = pb.ListAttemptsResponse(
        task_ids=[17],
        numbers=[2],
        nodes=[2],
        slots=[0],
        started_at_ms=[3_000],
        ended_at_ms=[0],
        outcomes=[pb.ATTEMPT_OUTCOME_UNSPECIFIED],
        job_ids=[0],
        array_indexes=[-1],
        names=[1],
        new_texts=["n2"],
        next_index=9,
    )
    cluster.history = [lost, running]
    return cluster


def test_the_history_is_read_from_a_follower(ran: FakeCluster) -> None:
    async def use(client: AsyncClient) -> None:
        found = await client.attempts()
        assert (len(found), found.next_index) == (2, 9)
        lost, running = AttemptOutcome.LOST, AttemptOutcome.RUNNING
        assert found.row(0) == AttemptRow("t17", 1, "n1", 3, 1_000, 2_000, lost, "j4", 0, "train")
        assert found.row(1) == AttemptRow("t17", 2, "n2", 0, 3_000, None, running, None, None, "train")

    with_client(ran, use)
    assert ran.nodes["n1"].calls["ListAttempts"] == 0, "n1 leads"


def test_another_node_sends_the_history_if_one_does_not_answer(
    ran: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "PAUSE_S", 0.01)
    ran.stop("n2")
    ran.stop("n3")

    async def use(client: AsyncClient) -> None:
        assert len(await client.attempts()) == 2
        ran.stop("n1")
        with pytest.raises(errors.NodeUnreachable):
            await client.attempts(timeout_s=0.1)

    with_client(ran, use)

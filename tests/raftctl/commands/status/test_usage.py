"""Reporting of live CPU and memory usage, and of the last output line."""

import pytest

from raftctl import Client
from raftd.executor.slot_states import USAGE_TTL_MS
from raftd.scheduler.attach.messages import UsageSample
from raftd.spec.resources import MIB
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.node import LONG_MS
from tests.support.waiting import wait_until

USAGE = (1.5, 120 * MIB)  # CPU cores, memory bytes
UNKNOWN = (None, None)
WAIT_S = 30
HOUR_MS = 3_600_000


def report_usage(cluster: ThreadedCluster, age_ms: int) -> None:
    """Send a heartbeat with a sample for the only attempt."""
    pool = cluster.nodes["n1"].slots
    [attempt] = cluster.call(pool.core.running)
    attempt.usage = UsageSample(milli_cores=1500, memory_bytes=120 * MIB)
    attempt.sampled_at_ms = pool.now_ms() - age_ms
    cluster.call(pool.attach.on_progress)


def read_usage(client: Client) -> tuple[float | None, int | None]:
    [row] = client.status().executing
    return row.cpu_cores, row.memory_bytes


@pytest.fixture(autouse=True)
def _sampled_task(cluster: ThreadedCluster) -> None:
    """Start anna's task t1, and wait until the leader reports `USAGE` for it."""
    cluster.submit(owner="anna")
    cluster.start_task("t1")
    with Client(cluster.endpoints) as client:
        assert read_usage(client) == UNKNOWN
        report_usage(cluster, age_ms=-HOUR_MS)  # dated in the future, so it cannot expire during a test
        wait_until(lambda: read_usage(client) == USAGE, WAIT_S, "the sample")


def test_commands_show_usage_while_task_runs(cli: CliRunner, cluster: ThreadedCluster) -> None:
    for command in (("status",), ("task", "info", "t1")):
        assert {"150%", "120M"} <= set(cli(*command).out.split())
    [row] = cli("status", "-o", "json").json()["executing"]
    for document in (row, cli("task", "info", "t1", "-o", "json").json()):
        assert (document["cpu_cores"], document["memory_bytes"]) == USAGE
    cluster.finish_task("t1")
    assert cli("task", "info", "t1", "-o", "json").json()["cpu_cores"] is None


def test_usage_is_hidden_from_other_submitters(cluster: ThreadedCluster) -> None:
    for name, expected in (("anna", USAGE), ("bob", UNKNOWN)):
        with Client(cluster.invite(name, "submitter")) as client:
            assert read_usage(client) == expected


def test_output_line_follows_the_permissions_of_the_output(cluster: ThreadedCluster) -> None:
    def read_line(name: str, role: str) -> str:
        with Client(cluster.invite(name, role)) as client:
            return client.status().executing[0].output_line

    index = cluster.index
    cluster.write_output("t1", stdout=b"epoch 1\nepoch 2\n")
    cluster.call(cluster.nodes["n1"].slots.attach.on_progress)
    with Client(cluster.endpoints) as client:
        wait_until(lambda: client.status().executing[0].output_line == "epoch 2", WAIT_S, "the line")
    assert cluster.index == index, "the line is not logged"
    assert read_line("anna", "submitter") == read_line("vera", "viewer") == "epoch 2"
    assert read_line("bob", "submitter") == ""


def test_stale_sample_is_dropped(cluster: ThreadedCluster) -> None:
    report_usage(cluster, age_ms=USAGE_TTL_MS + 1)
    with Client(cluster.endpoints) as client:
        wait_until(lambda: read_usage(client) == UNKNOWN, WAIT_S, "the sample to expire")


def test_usage_of_unresponsive_node_is_unknown(cluster: ThreadedCluster) -> None:
    session = cluster.nodes["n1"].member.leadership.sessions.session("n1")
    assert session is not None

    def is_unknown_without_heartbeats() -> bool:
        session.last_contact_ms -= LONG_MS  # repeated, because a heartbeat may arrive at any time
        return read_usage(client) == UNKNOWN

    with Client(cluster.endpoints) as client:
        wait_until(is_unknown_without_heartbeats, WAIT_S, "the sample to be hidden")

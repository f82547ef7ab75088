"""The output of calls on real nodes, under leader failures.

Every printed line is a unique number, so a lost or repeated line shows in the sorted output. There is one round per
fault. Short calls start and finish within a round; long calls span all rounds and print a batch in each.
"""

import io
import os
import signal
import sys
from pathlib import Path

import pytest

from raftctl import Client
from raftctl.calls.output import forwarding
from tests.support.process_cluster import ClusterFactory
from tests.support.waiting import wait_until

DEADLINE_S = 120
# (signal for the leader, `raftctl node` command that undoes it)
FAULTS = [(signal.SIGKILL, "start"), (signal.SIGSTOP, "thaw")] * 2
LONG_CALLS = 2
SHORT_CALLS = 150
LONG_LINES = 250  # per call and fault
SHORT_LINES = 5
TOTAL_LINES = len(FAULTS) * (LONG_CALLS * LONG_LINES + SHORT_CALLS * SHORT_LINES)


def test_each_line_arrives_once_despite_leader_failures(
    make_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def short_call(numbers: list[int]) -> None:
        for number in numbers:
            print(number)

    def long_call(rounds: list[list[int]]) -> None:
        for index, numbers in enumerate(rounds):
            wait_until((tmp_path / f"round-{index}").exists, DEADLINE_S, "the next round")
            short_call(numbers)
        wait_until((tmp_path / "end").exists, DEADLINE_S, "the end of the last round")

    def take(count: int) -> list[int]:
        """Return the next unused line numbers."""
        return [next(line_numbers) for _ in range(count)]

    def wait_for_lines(expected: set[int]) -> None:
        wait_until(lambda: expected <= set(received()), DEADLINE_S, "the running calls' lines")

    def received() -> list[int]:
        return [int(line) for line in stdout.getvalue().splitlines()]

    monkeypatch.setattr(forwarding, "READ_TIMEOUT_S", DEADLINE_S)  # a slow failover must not drop lines
    cluster = make_cluster(3, "--slots", "3", default_timers=True)
    cluster.run("node", "drain", "n1")  # n1 runs no calls, so its failures cause no reruns
    line_numbers = iter(range(TOTAL_LINES))
    # plans[call][round] lists the numbers that a long call prints in that round.
    plans = [[take(LONG_LINES) for _ in FAULTS] for _ in range(LONG_CALLS)]
    stdout = io.StringIO()
    monkeypatch.setattr(sys, "stdout", stdout)

    with Client(cluster.endpoints()) as client:
        client.admin.set_settings({"lease_ms": 30_000})  # a slow election must not cause reruns
        futures = client.map(long_call, plans)

        # In each round, n1 becomes the leader and fails while both kinds of calls print.
        for index, (fault, repair) in enumerate(FAULTS):
            wait_until(
                lambda: cluster.run("raft", "transfer-leader", "n1", code=None).code == 0,
                DEADLINE_S,
                "n1 to lead",
            )
            leader_pid = cluster.pid("n1")
            short_futures = client.map(short_call, [take(SHORT_LINES) for _ in range(SHORT_CALLS)])
            short_futures[0].result(DEADLINE_S)

            os.kill(leader_pid, fault)  # a command would take longer than the short calls
            (tmp_path / f"round-{index}").touch()
            client.gather(short_futures, timeout=DEADLINE_S)
            wait_for_lines({plan[index][-1] for plan in plans})
            cluster.run("node", repair, "n1")

        (tmp_path / "end").touch()
        client.gather(futures, timeout=DEADLINE_S)
        assert sorted(received()) == list(range(TOTAL_LINES))

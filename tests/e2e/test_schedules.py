"""A named limit and a schedule across repeated leader failures."""

import json
import re
from datetime import datetime
from itertools import pairwise
from pathlib import Path

import pytest

from tests.support.process_cluster import ClusterFactory
from tests.support.waiting import wait_until


@pytest.mark.timeout(600)
def test_limit_and_schedule_hold_across_failovers(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = make_cluster(3, "--slots", "2", default_timers=True)
    run_log = tmp_path / "dates"
    lock_log = tmp_path / "locks"
    run_log.touch()
    lock_log.touch()

    # The kernel releases the lock when a killed node's processes exit.
    lock_script = f"flock -n {tmp_path}/lock sleep 0.3; echo $? >>{lock_log}"
    job = cluster.run("run", "-d", "-q", "--array", "1-1000", "--limit", "db=1", lock_script).stdout.strip()

    # The first run takes longer than two periods, because an election may be too short for a time to be missed.
    cron_script = f"test -s {run_log} || sleep 5; echo $RAFTD_SCHEDULED_AT $RAFTD_TASK_ID >>{run_log}"
    cluster.run("run", "-d", "--name", "tick", "--cron", "*/2 * * * * *", cron_script)

    def wait_for_progress() -> None:
        before = {file: len(file.read_text().splitlines()) for file in (run_log, lock_log)}
        wait_until(
            lambda: all(len(file.read_text().splitlines()) >= count + 2 for file, count in before.items()),
            timeout_s=120,
            what="both jobs make progress",
        )

    for _ in range(3):
        wait_for_progress()
        leader = cluster.leader()
        cluster.run("node", "kill", leader)
        wait_for_progress()
        cluster.run("node", "start", leader)

    [schedule] = cluster.tasks("--state", "scheduled")
    cluster.run("cancel", schedule["task_id"], job)  # its name would also cancel an open run
    cluster.run("cluster", "wait", "--for", "idle", "--timeout", "120s")

    # `flock -n` exits with status 1 if the lock is taken.
    assert "1" not in lock_log.read_text().split(), "two tasks held the limit at once"
    # A run writes its line again if its node was killed before the result was recorded.
    runs = [line.split() for line in sorted(set(run_log.read_text().splitlines()))]
    scheduled_times = [scheduled_at for scheduled_at, _ in runs]
    assert len(set(scheduled_times)) == len(scheduled_times), "a scheduled time fired twice"

    # Every scheduled time either ran or was coalesced into the next run.
    events = [
        json.loads(line) for line in cluster.run("events", "--task", "tick", "-o", "json").stdout.splitlines()
    ]
    coalesced = {}  # the number of missed times that each run covers, by task id
    for event in events:
        if event["type"] == "fired":
            task_id = event["message"].split()[0]
            coalesced[task_id] = sum(map(int, re.findall(r"coalesced: (\d+)", event["message"])))
    assert list(coalesced) == [task_id for _, task_id in runs]
    assert any(coalesced.values())

    period_s = 2
    for (earlier, _), (later, task_id) in pairwise(runs):
        interval_s = (datetime.fromisoformat(later) - datetime.fromisoformat(earlier)).total_seconds()
        assert interval_s == period_s * (1 + coalesced[task_id])

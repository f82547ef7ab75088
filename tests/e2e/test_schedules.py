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
def test_no_lock_is_taken_twice_and_each_date_has_one_run_or_is_merged(
    cluster: ClusterFactory, tmp_path: Path
) -> None:
    three = cluster(3, "--slots", "2")
    dates, locks = tmp_path / "dates", tmp_path / "locks"
    dates.touch()
    locks.touch()
    # The kernel releases the lock when the processes of a killed node have ended.
    locking = f"flock -n {tmp_path}/lock sleep 0.3; echo $? >>{locks}"
    job = three.run("run", "-d", "-q", "--array", "1-1000", "--limit", "db=1", locking).stdout.strip()
    # The first run takes longer than two periods, because an election may be too short for a time to be missed.
    writing = f"test -s {dates} || sleep 5; echo $RAFTD_SCHEDULED_AT $RAFTD_TASK_ID >>{dates}"
    three.run("run", "-d", "--name", "tick", "--cron", "*/2 * * * * *", writing)

    def both_go_on() -> None:
        before = {file: len(file.read_text().splitlines()) for file in (dates, locks)}
        wait_until(
            lambda: all(len(file.read_text().splitlines()) >= count + 2 for file, count in before.items()),
            120,
            "further runs and locks",
        )

    for _ in range(3):
        both_go_on()
        leader = three.leader()
        three.run("node", "kill", leader)
        both_go_on()
        three.run("node", "start", leader)
    [schedule] = three.tasks("--state", "scheduled")
    three.run("cancel", schedule["task_id"], job)  # its name would also cancel an open run
    three.run("cluster", "wait", "--for", "idle", "--timeout", "120s")

    assert "1" not in locks.read_text().split(), "flock has found the lock taken"
    # A run writes its line again if its node was killed before the end was recorded.
    runs = [line.split() for line in sorted(set(dates.read_text().splitlines()))]
    assert len(dict(runs)) == len(runs), "a date has two runs"
    events = [
        json.loads(line) for line in three.run("events", "--task", "tick", "-o", "json").stdout.splitlines()
    ]
    merged = {
        event["message"].split()[0]: sum(map(int, re.findall(r"coalesced: (\d+)", event["message"])))
        for event in events
        if event["type"] == "fired"
    }
    assert list(merged) == [task_id for _, task_id in runs]
    assert any(merged.values())
    for (earlier, _), (date, task_id) in pairwise(runs):
        passed_s = (datetime.fromisoformat(date) - datetime.fromisoformat(earlier)).total_seconds()
        assert passed_s == 2 * (1 + merged[task_id])

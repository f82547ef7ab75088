"""Cluster-wide Raft history in ``events --raft``, ``raft log`` and ``events``."""

from __future__ import annotations

import json

import pytest

from raftd.errors import ExitCode
from raftd.pb import admin_pb2 as pb
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.command_process import spawn_command
from tests.raftctl.harness.shell import Shell
from tests.support.waiting import wait_until

ELECTED_US = 1_700_000_000_000_000


@pytest.fixture
def election(cluster: ThreadedCluster) -> ThreadedCluster:
    """Return a cluster in which n3 is down and n2 restarted during the election."""
    asks = pb.RaftEvent(
        time_us=ELECTED_US - 2_000, event="requested_votes", message="n1 requests votes in term 2"
    )
    votes = pb.RaftEvent(time_us=ELECTED_US - 1_500, event="voted", message="n2 votes for n1 in term 2")
    leads = pb.RaftEvent(
        time_us=ELECTED_US + 2_000, event="became_leader", message="n1 is the leader in term 2"
    )
    asks.number, votes.number, leads.number, leads.term = 1, 1, 2, 2
    cluster.nodes["n1"].override_response("WatchRaft", events=[asks, leads])
    cluster.nodes["n2"].override_response("WatchRaft", events=[votes], since_us=votes.time_us)
    cluster.stop("n3")
    return cluster


@pytest.mark.cluster(3)
def test_the_timeline_shows_the_events_of_all_nodes_and_what_is_missing(
    shell: Shell, election: ThreadedCluster
) -> None:
    ran = shell("events", "--raft")
    assert [line[14:] for line in ran.out.splitlines()] == [
        "n1 requests votes in term 2",
        "n2 votes for n1 in term 2",
        "n1 is the leader in term 2",
    ]
    silent, known = ran.err.splitlines()
    assert silent == "note: n3 is unreachable"
    assert known.startswith("note: n2 has no event history before ")

    last = json.loads(shell("events", "--raft", "-n", "1", "-o", "json").out)
    assert last["at"] == "2023-11-14T22:13:20.002000Z"
    assert last | {"at": ""} == {
        "index": None,
        "at": "",
        "node": "n1",
        "started_at": last["started_at"],
        "number": 2,
        "term": 2,
        "type": "became_leader",
        "peers": [],
        "entry": None,
        "message": "n1 is the leader in term 2",
    }


@pytest.mark.cluster(2)
def test_events_contain_the_elections_in_the_order_of_time(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit()
    index = cluster.index
    cluster.no_leader()
    cluster.lead("n2")
    shown = [json.loads(line) for line in shell("events", "-o", "json").out.splitlines()]
    found = [(one["type"], one["index"]) for one in shown if one["type"] in ("became_leader", "submitted")]
    assert found == [("became_leader", None), ("submitted", index), ("became_leader", None)]
    submitted = shell("events", "--from-index", "1").out
    assert "t1     submitted" in submitted
    assert "votes" not in submitted, "an index selects changes in the log"


@pytest.mark.cluster(2)
def test_raft_events_need_no_leader(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.no_leader()
    result = shell("events", "--raft", "-o", "json")
    assert result.code == 0
    assert {json.loads(line)["index"] for line in result.out.splitlines()} == {None}
    assert shell("events", "--raft", "--task", "t1").code == ExitCode.USAGE


@pytest.mark.parametrize("words", [("events", "--follow"), ("events", "--raft", "--follow")])
@pytest.mark.usefixtures("joined")
@pytest.mark.cluster(2)
def test_new_events_are_printed_until_ctrl_c(cluster: ThreadedCluster, words: tuple[str, ...]) -> None:
    with spawn_command(cluster, *words) as following:
        following.line("n1 is the leader in term 2")
        if "--raft" not in words:
            wait_until(cluster.watch_stream_count, 20, "the watch is open")
            cluster.submit()
            following.line("t1     submitted")
        cluster.lead("n2")
        following.line("n2 requests votes in term 3")
        assert following.interrupt() == ExitCode.INTERRUPTED
        assert len([line for line in following.out if "n1 is the leader" in line]) == 1, (
            "each event is printed once"
        )


@pytest.mark.cluster(3)
def test_the_logs_of_all_nodes_are_side_by_side(shell: Shell, cluster: ThreadedCluster) -> None:
    """n1 was cut off and has an entry that the others do not have. n3 lacks the last entry."""
    for name, terms, commit_index in (("n1", (1, 2, 2), 2), ("n2", (1, 2, 3, 3), 4), ("n3", (1, 2, 3), 2)):
        cluster.nodes[name].override_response(
            "ReadRaftLog",
            entries=[
                pb.RaftLogEntry(index=index, term=term, content="no-op" if term == 3 else "submit")
                for index, term in enumerate(terms, 1)
            ][-3:],
            commit_index=commit_index,
            last_index=len(terms),
        )
    rows = [
        line.split()
        for line in shell("raft", "log", "-n", "3").out.splitlines()
        if line.strip()[:1].isdigit()
    ]
    assert rows == [
        ["2", "2", "2", "2", "submit"],
        ["3", "2?", "3", "3?", "n1:", "submit;", "n2,", "n3:", "no-op"],
        ["4", "-", "3", "-", "no-op"],
    ]
    one = shell("raft", "log", "n1", "-o", "json").value
    assert one["unresponsive"] == []
    assert one["logs"][0]["node"] == "n1"
    assert one["logs"][0]["entries"][2] == {"index": 3, "term": 2, "content": "submit"}
    assert one["logs"][0]["commit_index"] == 2
    cluster.stop("n1")
    assert shell("raft", "log").out.endswith("unreachable: n1\n")

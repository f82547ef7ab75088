"""Table rendering at fixed console widths."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftctl.base.durations import format_time
from raftctl.base.text import format_size
from raftctl.client import models as m
from raftctl.client import nodes
from raftctl.views import failures, raft, status, tasks
from raftctl.views import nodes as node_views
from raftd.errors import NoQuorum
from tests.raftctl.views.samples import (
    NOW,
    make_attempt,
    make_node_info,
    make_node_row,
    make_task,
    make_view,
    render_text,
)

TIME_WIDTH = len("12:00:00")
FINISHED_AT = format_time(NOW - 58_000)
EXPECTED_STATUS = f"""\
n5 is lost. n3 is the leader; tasks keep running.
default  leader n3  term 4  quorum 4/5  queue 14 pending 2 running  commit 1204
n5 is lost; try: start n5 on its machine, or raftctl node replace n5

Nodes
NODE  STATE     BUSY
────────────────────
n1    follower   0/1
n2    follower   0/1
n3    leader     0/1
n4    follower   0/1
n5    lost         -

Executing
NODE  ID      TIME  PROGRESS       TASK
────────────────────────────────────────────────────────────────────────────────
n1    t17      4 s  ━━━━━───  62%  render-tile 17 --tiles 8x8 --width 400 --hei…
n2    t18      4 s  -              attempt 2: render-tile 18 --tiles 8x8 --widt…

Free Nodes
NODE  SLOTS
───────────
n3        1
n4        1

Jobs  and 5 more
ID      TASK              DONE      FINISHED    FAILED  NOTE
────────────────────────────────────────────────────────────────────────
j3      train             ━━━━────    52/100  5 failed  about 4 min left
j4      shell convert {{}}  ────────       0/9

Failed
ID      NODE  AT        FAILED TASK     REASON
────────────────────────────────────────────────
t15     n2    {FINISHED_AT}  render-tile 42  boom

Pending  and 12 more
ID      WAITING  TASK
───────────────────────────────
t19       1m01s  render-tile 42
t20       1m01s  render-tile 42

Recent  43 succeeded, 1 failed, 0 cancelled
ID      NODE  TOOK  AT        TASK
────────────────────────────────────────────
t16     n4    1.5s  {FINISHED_AT}  render-tile 42"""


def test_status_matches_golden_output() -> None:
    assert render_text(status.render_status(make_view(), "default", NOW)) == EXPECTED_STATUS


@pytest.mark.parametrize("width", [60, 80, 120, 200])
def test_rows_never_wrap(width: int) -> None:
    """Only the task title is truncated; ids, nodes and numbers stay complete."""
    text = render_text(status.render_status(make_view(), "default", NOW), width)
    lines = text.splitlines()
    assert max(map(len, lines)) <= width
    for word in ("t17", "t18", "Free Nodes", " 4 s", "succeeded", "lost", "52/100", "boom"):
        assert word in text
    assert sum(line.startswith(("n1 ", "n2 ")) for line in lines) == 4  # under Nodes and Executing


def test_stale_status_shows_reason_and_index() -> None:
    stale = replace(make_view(stale=True), problem=NoQuorum("no quorum: 2 of 5 voters are up"))
    lines = render_text(status.render_status(stale, "default", NOW), width=120).splitlines()
    assert "leader none" in lines[1]
    assert lines[2].startswith("STALE: no quorum")
    assert "index 1204" in lines[2]


def test_pending_table_distinguishes_delay_from_backoff() -> None:
    delayed = replace(make_task(19, m.TaskState.PENDING), not_before_ms=NOW + 60_000)
    failed = replace(delayed, attempts=(make_attempt(outcome=m.AttemptOutcome.FAILED),))
    cluster = replace(make_view(), status=replace(make_view().status, next_pending=(delayed, failed)))

    text = render_text(status.render_status(cluster, "default", NOW))
    assert "starts in 1m00s" in text
    assert "retry in 1m00s" in text


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (3, "a few seconds"),
        (12, "about 10 s"),
        (44, "about 40 s"),
        (58, "about 50 s"),
        (61, "about 1 min"),
        (260, "about 4 min"),
        (7_000, "about 2 h"),
    ],
)
def test_eta_is_rounded(seconds: int, expected: str) -> None:
    assert status.format_eta(seconds * 1000) == expected


def test_summary_line_fits_terminal_width() -> None:
    stale = make_view(stale=True)
    stale = replace(stale, status=replace(stale.status, pending=14_000, commit_index=1_204_877))

    summary = status.render_summary(stale, "default", width=80).plain
    assert summary == "default  leader none  term 4  no quorum, up 2/5  queue 14000 pending 2 running"
    assert "commit 1204877" in status.render_summary(stale, "default", width=100).plain
    assert len(status.render_summary(stale, "a-cluster-with-a-long-name", width=80).plain) == 80


def test_free_node_with_full_disk_is_listed_once() -> None:
    cluster = make_view()
    free = cluster.status.free_nodes[0]
    full = {free.node: replace(cluster.infos[free.node], disk_full=True)}
    text = render_text(
        status.render_status(replace(cluster, infos={**cluster.infos, **full}), "default", NOW)
    )

    (line,) = (line for line in text.splitlines() if "disk full" in line)
    assert line.startswith(free.node)


def test_empty_cluster_shows_main_tables() -> None:
    cluster = make_view()
    empty = replace(
        cluster,
        status=replace(cluster.status, executing=(), free_nodes=(), nodes=(), next_pending=(), recent=()),
    )
    text = render_text(status.render_status(empty, "default", NOW))
    assert "Executing  nothing" in text
    assert "Free Nodes  none" in text


@pytest.mark.parametrize("wide", [False, True])
def test_task_internals_need_wide_output(wide: bool) -> None:
    call = replace(make_task(17, m.TaskState.SUCCEEDED, make_attempt(), args=("3.11",)), kind="python")
    text = render_text(tasks.render_task(call, NOW, wide=wide))
    for internal in ("request-17", "1.57", "3.11"):  # request id, fencing token, Python version
        assert (internal in text) == wide


def test_recent_calls_of_one_function_share_a_row() -> None:
    calls = [
        replace(
            make_task(number, m.TaskState.SUCCEEDED, make_attempt()), kind="python", name=name, title=name
        )
        for number, name in ((3, "square"), (2, "load"), (1, "square"))
    ]
    cluster = replace(make_view(), status=replace(make_view().status, recent=tuple(calls)))
    rows = status.render_recent(cluster, status.Details(), NOW).rows
    assert [(task_id, count) for task_id, _, count, *_ in rows] == [("t3", "2+"), ("t2", "1")]


def test_node_list_shows_busy_slots() -> None:
    table = node_views.render_table(
        node_views.build_rows(make_view(), directory=None).values(), make_view(), wide=False
    )
    assert render_text(table).count(" 0/1 ") == 5


def test_task_view_lists_attempts() -> None:
    lost = make_attempt(number=1, node="n1", outcome=m.AttemptOutcome.LOST, reason="n1 was lost")
    running = make_task(
        17, m.TaskState.RUNNING, lost, make_attempt(number=2, node="n2", outcome=m.AttemptOutcome.RUNNING)
    )

    text = render_text(tasks.render_task(running, NOW, wide=True))
    assert "1  n1       0  1.57   lost     1.5s  n1 was lost" in text
    assert "2  n2       0  1.58   running   59s" in text
    assert tasks.render_row(running, NOW, width=60).plain.startswith("t17     running   n2      2       59s")
    assert len(tasks.render_row(running, NOW, width=60).plain) <= 60


def test_succeeded_task_lists_all_killed_processes() -> None:
    killed = ", ".join(f"gzip (pid {pid})" for pid in range(1001, 1021))
    assert "1020" in render_text(
        tasks.render_task(make_task(17, m.TaskState.SUCCEEDED, make_attempt(reason=killed)), NOW)
    )


def test_requeued_task_has_waited_since_its_retry() -> None:
    requeued = replace(make_task(17, m.TaskState.PENDING), not_before_ms=NOW - 2_000)
    cluster = replace(make_view(), status=replace(make_view().status, next_pending=(requeued,)))
    [row] = status.render_pending(cluster, status.Details(), NOW).rows
    assert "2.0s" in row


def test_requeue_event_omits_the_previous_attempt() -> None:
    requeued = make_task(
        17, m.TaskState.PENDING, make_attempt(number=1, node="n2", outcome=m.AttemptOutcome.FAILED)
    )
    event = m.Event(index=12, time_ms=NOW, type="requeued", task=requeued, node="", message="")
    assert "n2" not in status.render_event(event).plain


def test_task_event_renders_as_one_line() -> None:
    running = make_task(
        17, m.TaskState.RUNNING, make_attempt(number=2, node="n2", outcome=m.AttemptOutcome.RUNNING)
    )
    event = m.Event(index=12, time_ms=NOW, type="running", task=running, node="", message="")
    line = status.render_event(event).plain
    assert line[TIME_WIDTH:] == "  t17    running     render-tile 42; on n2, attempt 2, token 1.58"


def test_job_event_renders_as_one_line() -> None:
    event = m.Event(index=14, time_ms=NOW, type="job_finished", task=None, node="", message="j3")
    _time, *words = status.render_event(event).plain.split()
    assert words == ["j3", "finished"]


def test_leader_event_renders_as_one_line() -> None:
    event = m.Event(index=13, time_ms=NOW, type="leader", task=None, node="n2", message="term 5")
    line = status.render_event(event).plain
    assert line[TIME_WIDTH:] == "  n2     leader      term 5"


def test_raft_status_lists_nodes_and_replication() -> None:
    cluster = make_view()
    text = render_text(raft.render_status(cluster.infos, ["n5"], "default"))
    assert "n3    leader          4  n3        1204     1204  1-1204         -" in text
    assert "n5    unreachable" in text
    assert "Replication  according to n3" in text


def test_degraded_raft_status_fits_80_columns() -> None:
    large_log = {
        "commit_index": 1204877,
        "last_applied": 1204877,
        "first_index": 1190001,
        "last_index": 1204878,
        "snapshot_index": 1195000,
        "snapshot_bytes": 63 << 20,
    }
    peers = (
        nodes.PeerProgress(
            "n4",
            match_index=0,
            next_index=1,
            progress="snapshot",
            in_flight=0,
            recently_active=True,
            learner=True,
            pending_snapshot=1195000,
        ),
    )
    infos = {
        "n1": make_node_info("n1", "pre_candidate", **large_log, disk_full=True),
        "n3": make_node_info(
            "n3", "leader", **large_log, membership="leaving", peers=peers, transfer_target="n1"
        ),
        "n4": make_node_info("n4", membership="learner", first_index=1, last_index=0, leader=None),
    }

    text = render_text(raft.render_status(infos, unreachable=(), cluster="default"))
    assert text.splitlines()[0] == "default  leader n3  term 4  transferring to n1"
    assert "n1    pre_candidate       4  n3      1204877  1204877  1190001-1204878   1195000" in text
    assert "n3    leader, leaving     4  n3" in text
    assert "n4    learner             4  -" in text
    assert "empty" in text
    assert "disk full: n1" in text
    assert "n4 learner      0     1  snapshot to 1195000          0  yes" in text
    assert "63 MiB" in render_text(
        raft.render_status(infos, unreachable=(), cluster="default", wide=True), width=140
    )


def test_full_disk_warning_depends_on_leader_and_majority() -> None:
    def render_with_full_disks(*names: str) -> str:
        roles = {"n1": "leader", "n2": "follower", "n3": "follower"}
        infos = {
            name: replace(make_node_info(name, role), membership="voter", disk_full=name in names)
            for name, role in roles.items()
        }
        return render_text(raft.render_status(infos, unreachable=(), cluster="default"))

    assert "still accept" in render_with_full_disks("n3")
    assert "rejected" in render_with_full_disks("n1")
    assert "rejected" in render_with_full_disks("n2", "n3")


def test_members_table_shows_roles_and_pending_changes() -> None:
    store_id = "00000000000000a1"
    address = "127.0.0.1:40001"
    membership = nodes.Membership(
        (
            nodes.Member("n1", store_id, address, voter=True),
            nodes.Member("n2", store_id, address, voter=True, leaving=True),
            nodes.Member("n4", store_id, address, voter=False, promote=True),
            nodes.Member("n5", store_id, address, voter=False, promote=True, replaces="n1"),
            nodes.Member("n6", store_id, address, voter=False),
        ),
        joint=True,
        removed_stores=("00000000000000b1",),
        served_by="n1",
        is_leader=True,
    )

    text = render_text(raft.render_members(membership))
    assert "joint configuration" in text
    assert "Members  1 voter, 3 learners" in text
    assert "n2    leaving  127.0.0.1:40001  00000000000000a1  being removed" in text
    assert "n4    learner  127.0.0.1:40001  00000000000000a1  promoted when caught up" in text
    assert "n5    learner  127.0.0.1:40001  00000000000000a1  replaces n1 when caught up" in text
    assert "removed stores: 00000000000000b1" in text

    stale = render_text(
        raft.render_members(replace(membership, is_leader=False, joint=False, removed_stores=()))
    )
    assert "STALE: according to n1" in stale


@pytest.mark.parametrize(
    ("size_bytes", "expected"),
    [
        (0, "0 B"),
        (812, "812 B"),
        (1023, "1023 B"),
        (4200, "4.1 KiB"),
        (63 << 20, "63 MiB"),
        (5 << 40, "5.0 TiB"),
        (1 << 60, "1048576 TiB"),
    ],
)
def test_sizes_are_shown_with_units(size_bytes: int, expected: str) -> None:
    assert format_size(size_bytes) == expected


def test_unknown_times_are_dashes() -> None:
    pending = make_task(19, m.TaskState.PENDING)
    cells = tasks.render_row(pending, NOW, width=80).plain.split()
    assert cells == ["t19", "pending", "-", "-", "-", "1m01s", "ago", "render-tile", "42"]
    assert "none yet" in render_text(tasks.render_task(pending, NOW))


def test_last_seen_is_shown_only_when_overdue() -> None:
    rows = [make_node_row("n1", since_contact_ms=ms) for ms in (None, 100, 10**10)]
    unknown, recent, overdue = (row[-1] for row in status.render_nodes(make_view(), rows).rows)
    assert "last seen" not in unknown
    assert "last seen" not in recent
    assert "last seen" in overdue


def test_truncated_title_keeps_array_values() -> None:
    array_task = replace(
        make_task(7, m.TaskState.FAILED, args=("--script", "very-long")),
        array_index=3,
        values=(m.Value("lr", "0.1"), m.Value("depth", "5")),
    )
    assert failures.truncate_title(array_task, width=24) == "render-t… lr=0.1 depth=5"
    assert failures.truncate_title(replace(array_task, values=()), width=12) == "render-ti… 3"
    assert failures.truncate_title(array_task, width=60) == "render-tile --script very-long"
    assert failures.truncate_title(make_task(7, m.TaskState.FAILED), width=8) == "render-…"

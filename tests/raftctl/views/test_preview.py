"""The render preview during node failures.

`make_view` returns a cluster of n1 to n5, in which n3 leads, n5 is lost and the first job is j3.
"""

import pytest
from msgspec.structs import replace

from raftctl.client.models import AttemptOutcome, TaskState
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.views.headline import render_headline
from raftctl.views.outages import OutageLog
from raftctl.views.preview import Preview
from raftd.render.frame import FrameSpec
from tests.raftctl.views.samples import make_attempt, make_task, make_view, render_text


def view_without(node: str, leader: str | None = "n3") -> ClusterView:
    return replace(
        make_view(), status=replace(make_view().status, leader=leader), process_states={node: "down"}
    )


def tile_labels(preview: Preview) -> list[str]:
    return [label for label, _color in preview.canvas.labels.values()]


@pytest.fixture
def preview() -> Preview:
    """A render with one running tile each on n1 and n2."""
    preview = Preview("j3", FrameSpec(width=16, height=2, tiles_x=2, tiles_y=1), show_image=True)
    for index, node in enumerate(("n1", "n2")):
        running = make_task(
            index + 1, TaskState.RUNNING, make_attempt(number=1, node=node, outcome=AttemptOutcome.RUNNING)
        )
        preview.record_task(replace(running, array_index=index))
    return preview


@pytest.mark.parametrize(
    "degraded",
    [
        view_without("n1"),
        replace(make_view(), blocked_links=tuple(("n1", peer) for peer in ("n2", "n3", "n4", "n5"))),
    ],
    ids=["down", "partitioned"],
)
def test_tile_on_failed_node_is_marked_and_not_counted(preview: Preview, degraded: ClusterView) -> None:
    preview.record_view(degraded, elapsed_ms=0)
    *_, headline, progress = render_text(preview.render_live()).splitlines()
    assert tile_labels(preview) == ["n1✗", "n2"]
    assert headline == render_headline(degraded).plain
    assert "1 running" in progress

    recovered = make_view()
    preview.record_view(recovered, elapsed_ms=0)
    *_, headline, progress = render_text(preview.render_live()).splitlines()
    assert tile_labels(preview) == ["n1", "n2"]
    assert headline == render_headline(recovered).plain
    assert "2 running" in progress


def test_unreachable_cluster_has_no_running_tiles(preview: Preview) -> None:
    preview.record_error("no node responds")
    *_, headline, progress = render_text(preview.render_live()).splitlines()
    assert headline == "no node responds"
    assert "0 running" in progress


def test_paused_job_is_reported(preview: Preview) -> None:
    status = make_view().status
    paused_job = replace(status.jobs[0], paused=True)
    cluster = replace(make_view(), status=replace(status, jobs=(paused_job,)))
    preview.record_view(cluster, elapsed_ms=0)
    assert "paused" in render_text(preview.render_live())


def test_outage_log_keeps_a_failover_and_drops_a_brief_outage() -> None:
    outages = OutageLog()
    outages.record_view(make_view(), elapsed_ms=0)  # n5 is already lost
    outages.record_view(view_without("n3", leader=None), elapsed_ms=9_000)
    outages.record_view(view_without("n3", leader="n1"), elapsed_ms=10_000)
    outages.record_view(view_without("n2", leader="n1"), elapsed_ms=29_000)  # n3 is back
    assert len(outages.render(limit=3)) == 2

    # n2 returns after one second. Follower outages shorter than three seconds are dropped.
    outages.record_view(make_view(), elapsed_ms=30_000)
    assert [line.plain for line in outages.render(limit=3)] == [
        "at 9 s: leader n3 down, n1 elected, n3 back after 20 s"
    ]

"""An unhealthy node is listed under *Nodes*, and is neither executing nor free."""

from __future__ import annotations

from itertools import product

import pytest
from msgspec.structs import replace

from raftctl.client import models as m
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.views import data, status
from raftctl.views.occupancy import classify_nodes
from tests.raftctl.views.samples import NOW, node_info, node_row, render_text, view

TROUBLE = ("none", "lost", "unresponsive", "down", "partitioned", "cordoned", "disk full", "no slots")
WORK = ("executing", "free", "neither")


def unhealthy_view(trouble: str, work: str) -> ClusterView:
    """Return a cluster led by n1 in which n2 has this problem."""
    rows = {name: node_row(name) for name in ("n1", "n2")}
    infos = {name: node_info(name) for name in ("n1", "n2")}
    process_states = {}
    match trouble:
        case "lost":
            rows["n2"] = replace(rows["n2"], health="lost")
        case "unresponsive" | "down":
            del infos["n2"]
            process_states = {"n2": "down"} if trouble == "down" else {}
        case "partitioned":
            rows["n2"] = replace(rows["n2"], reachable=False)
        case "cordoned":
            rows["n2"] = replace(rows["n2"], eligibility="cordoned")
        case "disk full":
            infos["n2"] = node_info("n2", disk_full=True)
        case "no slots":
            rows["n2"] = replace(rows["n2"], slots=0)
    rows["n2"] = replace(rows["n2"], lease_remaining_ms=4_000)
    seen = view()
    executing = (replace(seen.status.executing[0], node="n2", task_id="t9"),) if work == "executing" else ()
    free = (m.FreeNodeRow("n2", "voter", 1, 1, 90),) if work == "free" else ()
    found = replace(
        seen.status, leader="n1", nodes=tuple(rows.values()), executing=executing, free_nodes=free
    )
    return replace(seen, status=found, infos=infos, unresponsive=(), process_states=process_states)


@pytest.mark.parametrize(("trouble", "work"), list(product(TROUBLE, WORK)))
def test_a_node_that_is_away_is_only_in_the_table_of_nodes(trouble: str, work: str) -> None:
    seen = unhealthy_view(trouble, work)
    page = render_text(status.render_status(seen, "default", NOW), 120)
    found = classify_nodes(seen)
    unavailable = [row.node.name for row in found.unavailable]
    gone = trouble in ("lost", "unresponsive", "down", "partitioned")
    assert ("n2" in unavailable) == (gone or work == "neither")
    assert sum(line.startswith("n2  ") for line in page.splitlines()) == (1 if "n2" in unavailable else 2), (
        page
    )
    said = data.dump_status(seen, "default")
    assert [row["node"] for row in said["unavailable"]] == unavailable
    assert [row["node"] for row in said["free_nodes"]] == [row.node for row in found.free]
    assert [row["unavailable"] for row in said["executing"]] == [gone] * len(said["executing"])


def test_a_silent_node_is_shown_with_its_tasks_and_when_they_are_placed_again() -> None:
    seen = unhealthy_view("partitioned", "executing")
    text = render_text(status.render_nodes(seen, seen.status.nodes, age_ms=1_000), 80)
    assert "n2    partitioned     -  t9 restarts in 3 s" in text
    assert "down" in render_text(status.render_status(unhealthy_view("down", "free"), "default", NOW))


def test_limits_of_a_working_node_are_shown() -> None:
    assert "0/1  cordoned" in render_text(
        status.render_status(unhealthy_view("cordoned", "executing"), "default", NOW), 120
    )
    free = render_text(status.render_status(unhealthy_view("disk full", "free"), "default", NOW))
    assert "0/1  disk full" in free


@pytest.mark.parametrize(
    ("blocked_links", "said"),
    [
        ((), None),
        ([(a, b) for a, b in product(("n1", "n2"), ("n3", "n4", "n5"))], "partition: n1 n2 | n3 n4 n5"),
        ([("n1", "n2")], "partition: n1 -> n2"),
        ([("n1", name) for name in ("n2", "n3", "n4", "n5")], "partition: n1 | n2 n3 n4 n5"),
    ],
)
def test_a_partition_is_at_the_top(blocked_links: list[tuple[str, str]], said: str | None) -> None:
    one_way = blocked_links == [("n1", "n2")]
    both = tuple(blocked_links) if one_way else (*blocked_links, *((b, a) for a, b in blocked_links))
    lines = render_text(
        status.render_status(replace(view(), blocked_links=both), "default", NOW)
    ).splitlines()
    partitions = [
        line.partition(";")[0] for line in lines[: lines.index("")] if line.startswith("partition:")
    ]
    assert partitions == ([said] if said else [])

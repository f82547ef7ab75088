"""A live page keeps its tables in their places while tasks begin and end."""

from __future__ import annotations

from msgspec.structs import replace
from rich.console import Group

from raftctl.client.reads.cluster_view import ClusterView
from raftctl.views import status
from raftctl.views.places import places
from raftctl.views.steady import Steady
from tests.raftctl.views.samples import NOW, drawn, view


def test_a_table_keeps_the_room_of_its_most_rows_for_a_while() -> None:
    steady = Steady()
    rooms = [
        steady.room("Executing", rows, now) for now, rows in ((0, 3), (10_000, 5), (20_000, 1), (35_000, 2))
    ]
    assert rooms == [3, 5, 5, 5]
    assert steady.room("Executing", 1, 41_000) == 2
    assert steady.room("Failed", 0, 41_000) == 0


def test_the_sections_below_stay_where_they_are() -> None:
    steady = Steady()
    busy = view()
    found = busy.status
    free = (replace(found.free_nodes[0], node="n2"), *found.free_nodes)
    calmer = replace(busy, status=replace(found, executing=found.executing[:1], free_nodes=free))

    def places_on(seen: ClusterView) -> list[int]:
        page = status.page(seen, "default", NOW, columns=80, lines=60, steady=steady)
        titles = [line.split("  ")[0] for line in drawn(page).splitlines()]
        return [titles.index(title) for title in ("Executing", "Free Nodes", "Away", "Failed", "Pending")]

    places_on(busy)
    assert places_on(calmer) == places_on(busy) == places_on(calmer)


def test_a_column_that_was_needed_once_stays() -> None:
    steady = Steady()
    busy = view()
    [first, second] = busy.status.executing
    assert "PROGRESS" in drawn(Group(*status.executing(places(busy)).drawn(steady, 2)))
    unknown = replace(busy, status=replace(busy.status, executing=(replace(first, progress=None), second)))
    assert "PROGRESS" in drawn(Group(*status.executing(places(unknown)).drawn(steady, 2)))
    assert "PROGRESS" not in drawn(Group(*status.executing(places(unknown)).drawn(Steady(), 2)))


def test_an_estimate_is_rough() -> None:
    said = [status.about(seconds * 1000) for seconds in (3, 12, 44, 58, 61, 260, 7_000)]
    assert said == [
        *("a few seconds", "about 10 s", "about 40 s", "about 50 s"),
        *("about 1 min", "about 4 min", "about 2 h"),
    ]

"""A batch of submissions is one command, equivalent to applying them sequentially."""

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from raftd.codec.entries import encode_batch
from raftd.scheduler.planning.planner import InFlight, Observations, PlanningView, place_new_tasks
from raftd.scheduler.rules.submission import accepts_all
from raftd.scheduler.rules.submit_batching import merge_submits, split_replies, unmerge
from raftd.scheduler.state.commands import Batch, Cancel, Header, OccupyNew, RecordBlob, Submit
from raftd.scheduler.state.model import Dependency, TaskState
from raftd.scheduler.state.replies import Accepted, Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.limits import MAX_PAYLOAD_BYTES
from raftd.spec.records import BlobRef
from raftd.spec.resources import Resources
from raftd.spec.settings import Settings
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.rules.submissions import NOOP, numbered_submissions
from tests.raftd.scheduler.world import SchedulerWorld, submission
from tests.support import EFFORT


def test_the_common_part_is_in_the_log_once() -> None:
    (command,) = merge_submits(numbered_submissions(100))
    assert encode_batch(Batch(Header(1, 1), (command,))).count(b"the common part") == 1


def test_only_similar_neighbours_are_merged() -> None:
    a, b, c, d = numbered_submissions(4)
    other = submission("other", replace(NOOP, owner="ben"))
    arrays = [submission(name, NOOP, ArrayRange(0, 1)) for name in "xy"]
    merged = merge_submits([a, b, other, c, Cancel(1), d, *arrays])
    assert merged[1:] == [other, c, Cancel(1), d, *arrays]
    assert isinstance(merged[0], Submit)
    assert unmerge(merged[0]) == [a, b]


def test_submissions_with_other_dependencies_are_not_merged() -> None:
    a, b, c = numbered_submissions(3)
    wanted = [a, replace(b, after=(Dependency(1),)), replace(c, after=(Dependency(2),))]
    assert merge_submits(wanted) == wanted


def test_a_full_queue_refuses_exactly_the_submissions_that_do_not_fit() -> None:
    world, wanted = SchedulerWorld(["n1"], settings=Settings(max_queue=3)), numbered_submissions(5)
    world.accept(wanted[4])
    replies = split_replies(world.apply(*merge_submits(wanted)).replies)
    assert replies[:2] == [Accepted(2, 1), Accepted(3, 1)]
    assert [reply.code for reply in replies if isinstance(reply, Rejection)] == ["queue_full"] * 2
    assert replies[4] == Accepted(1, 1, duplicate=True)


def test_an_empty_queue_accepts_any_inputs_only_of_the_first_submission() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=1_000))
    replies = split_replies(
        world.apply(*merge_submits(numbered_submissions(2, replace(NOOP, payload=bytes(2_000))))).replies
    )
    assert [type(reply) for reply in replies] == [Accepted, Rejection]


def test_merged_tasks_start_in_their_own_entry_and_are_cancelled_one_by_one() -> None:
    world, wanted = SchedulerWorld(["n1"], slots=4), numbered_submissions(3)
    world.accept(wanted[1])
    world.do(Cancel(1))
    batch = merge_submits(wanted)
    starts = place_new_tasks(PlanningView(world.state, InFlight()), Observations(), batch, world.now_ms)
    replies = world.apply(*batch, *starts, OccupyNew(0, 3, "n1", 1, 3)).replies
    assert [getattr(reply, "task_id", None) for reply in replies[1:]] == [2, None, 3, None]
    world.do(Cancel(2))
    assert [world.state.tasks[number].attempts[-1].stopping is None for number in (2, 3)] == [False, True]
    assert world.state.tasks[3].state is TaskState.RUNNING


FILE = BlobRef("b2" * 32, 9_000)
TIGHT = Settings(max_queue=8, max_args_bytes=1_024, max_queue_memory_bytes=4_000)
COMMON = st.sampled_from(
    [
        (NOOP, ()),
        (replace(NOOP, delay_ms=5, queue_timeout_ms=9, client="c"), ()),
        (replace(NOOP, resources=Resources(limits=(("db", 1),))), ()),
        (replace(NOOP, resources=Resources(limits=(("db", 2),))), ()),
        (replace(NOOP, files=(("scene", FILE.digest),), env=(("A", "x" * 300),)), ()),
        (replace(NOOP, kind="unheard-of"), ()),
        (NOOP, (Dependency(1),)),  # it was cancelled
        (NOOP, (Dependency(2),)),
        (NOOP, (Dependency(3),)),  # it may be the first of its own group
    ]
)
OWN = st.tuples(
    st.sampled_from(["", "000000000001-expired", *"abcdefghijklmnop"]),
    st.sampled_from([(), ("1",), ("2", "3"), ("x" * 500,), ("x" * 1_000,)]),
    st.sampled_from([b"", b"", b"1", bytes(2_500), bytes(MAX_PAYLOAD_BYTES + 1)]),
    st.sampled_from([None, None, BlobRef("a1" * 32, 5_000)]),
)


@given(st.lists(st.tuples(COMMON, st.lists(OWN, min_size=1, max_size=5)), max_size=4), st.booleans())
@settings(max_examples=40 * EFFORT)
def test_merging_changes_no_reply_no_effect_and_no_state(groups: list[Any], is_busy: bool) -> None:
    alone, together = worlds = SchedulerWorld(["n1"], settings=TIGHT), SchedulerWorld(["n1"], settings=TIGHT)
    for world in worlds:
        world.later(TIGHT.request_retention_ms)
        world.do(Cancel(world.submit()))
        world.do(RecordBlob(FILE, ("n1",)))
        if is_busy:
            world.submit(args=("waits",))
    for (spec, after), members in groups:
        wanted = [
            submission(name, replace(spec, args=args, payload=payload, payload_ref=ref), after=after)
            for name, args, payload, ref in members
        ]
        (command,) = merge_submits(wanted)
        assert isinstance(command, Submit)
        assert unmerge(command) == wanted
        is_new = len({one.request_id for one in wanted}) == len(wanted)
        is_certain = is_new and accepts_all(together.state, command)
        expected, found = alone.apply(*wanted), together.apply(command)
        assert split_replies(found.replies) == list(expected.replies)
        assert found.effects == expected.effects
        assert invariants.state_hash(together.state) == invariants.state_hash(alone.state)
        assert not is_certain or all(isinstance(reply, Accepted) for reply in expected.replies)

"""A batch of submissions is one command, equivalent to applying them sequentially.

``numbered_submissions`` differ only in request id and argument, so they can be merged. They share the spec ``NOOP``,
whose name is "the common part". Task ids count from 1.
"""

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
from raftd.scheduler.state.replies import Accepted, Occupied, Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.limits import MAX_PAYLOAD_BYTES
from raftd.spec.records import BlobRef
from raftd.spec.resources import Resources
from raftd.spec.settings import Settings
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.rules.submissions import NOOP, numbered_submissions
from tests.raftd.scheduler.world import SchedulerWorld, submission
from tests.support import EFFORT


def test_common_spec_is_encoded_once() -> None:
    (command,) = merge_submits(numbered_submissions(100))
    assert (
        encode_batch(Batch(Header(cluster_time_ms=1, random_u64=1), (command,))).count(b"the common part")
        == 1
    )


def test_only_similar_neighbours_are_merged() -> None:
    a, b, c, d = numbered_submissions(4)
    other = submission("other", replace(NOOP, owner="ben"))
    arrays = [submission(name, NOOP, ArrayRange(0, 1)) for name in "xy"]

    merged = merge_submits([a, b, other, c, Cancel(task_id=1), d, *arrays])

    assert merged[1:] == [other, c, Cancel(task_id=1), d, *arrays]
    assert isinstance(merged[0], Submit)
    assert unmerge(merged[0]) == [a, b]


def test_submissions_with_different_dependencies_are_not_merged() -> None:
    a, b, c = numbered_submissions(3)
    submits = [a, replace(b, after=(Dependency(1),)), replace(c, after=(Dependency(2),))]
    assert merge_submits(submits) == submits


def test_full_queue_rejects_only_excess_submissions() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=3))
    submits = numbered_submissions(5)
    world.accept(submits[4])  # becomes task 1, and leaves room for two more

    replies = split_replies(world.apply(*merge_submits(submits)).replies)

    assert replies[:2] == [Accepted(first_task_id=2, count=1), Accepted(first_task_id=3, count=1)]
    assert [reply.code for reply in replies if isinstance(reply, Rejection)] == ["queue_full"] * 2
    assert replies[4] == Accepted(first_task_id=1, count=1, duplicate=True)


def test_empty_queue_admits_only_first_oversized_submission() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=1_000))
    submits = numbered_submissions(2, replace(NOOP, payload=bytes(2_000)))
    replies = split_replies(world.apply(*merge_submits(submits)).replies)
    assert [type(reply) for reply in replies] == [Accepted, Rejection]


def test_merged_tasks_are_placed_and_cancelled_individually() -> None:
    world = SchedulerWorld(["n1"], slots=4)
    submits = numbered_submissions(3)
    # Make the middle submission a duplicate, and take its original out of the queue.
    world.accept(submits[1])
    world.propose(Cancel(task_id=1))

    batch = merge_submits(submits)
    starts = place_new_tasks(PlanningView(world.state, InFlight()), Observations(), batch, world.now_ms)
    beyond_batch = OccupyNew(position=0, offset=3, node="n1", incarnation=1, slot=3)
    _, first, duplicate, last, nonexistent = world.apply(*batch, *starts, beyond_batch).replies
    assert isinstance(first, Occupied)
    assert isinstance(duplicate, Rejection)
    assert isinstance(last, Occupied)
    assert isinstance(nonexistent, Rejection)
    assert [first.task_id, last.task_id] == [2, 3]

    world.cancel(first.task_id)
    assert world.attempt(first.task_id).stopping is not None
    assert world.attempt(last.task_id).stopping is None
    assert world.task(last.task_id).state is TaskState.RUNNING


FILE = BlobRef("b2" * 32, size_bytes=9_000)
LOW_LIMITS = Settings(max_queue=8, max_args_bytes=1_024, max_queue_memory_bytes=4_000)
# The spec and the dependencies that a group of submissions shares.
COMMON_PARTS = st.sampled_from(
    [
        (NOOP, ()),
        (replace(NOOP, delay_ms=5, queue_timeout_ms=9, client="c"), ()),
        (replace(NOOP, resources=Resources(limits=(("db", 1),))), ()),
        (replace(NOOP, resources=Resources(limits=(("db", 2),))), ()),
        (replace(NOOP, files=(("scene", FILE.digest),), env=(("A", "x" * 300),)), ()),
        (replace(NOOP, kind="unheard-of"), ()),
        (NOOP, (Dependency(1),)),  # t1 is cancelled
        (NOOP, (Dependency(2),)),  # t2 is pending if ``is_busy``
        (NOOP, (Dependency(3),)),  # t3 may be in the same batch
    ]
)

# The request id, arguments, payload and payload reference of one submission. Some values are invalid or exceed
# LOW_LIMITS, and ids repeat, so that batches mix acceptances, rejections and duplicates.
VARYING_PARTS = st.tuples(
    st.sampled_from(["", "000000000001-expired", *"abcdefghijklmnop"]),
    st.sampled_from([(), ("1",), ("2", "3"), ("x" * 500,), ("x" * 1_000,)]),
    st.sampled_from([b"", b"", b"1", bytes(2_500), bytes(MAX_PAYLOAD_BYTES + 1)]),
    st.sampled_from([None, None, BlobRef("a1" * 32, size_bytes=5_000)]),
)


@given(
    st.lists(st.tuples(COMMON_PARTS, st.lists(VARYING_PARTS, min_size=1, max_size=5)), max_size=4),
    st.booleans(),
)
@settings(max_examples=40 * EFFORT)
def test_merged_batch_is_equivalent_to_sequential_submits(groups: list[Any], is_busy: bool) -> None:
    sequential = SchedulerWorld(["n1"], settings=LOW_LIMITS)
    batched = SchedulerWorld(["n1"], settings=LOW_LIMITS)
    for world in (sequential, batched):
        world.advance(LOW_LIMITS.request_retention_ms)
        world.propose(Cancel(world.submit()))
        world.propose(RecordBlob(FILE, locations=("n1",)))
        if is_busy:
            world.submit(args=("waits",))

    for (spec, after), variants in groups:
        submits = [
            submission(name, replace(spec, args=args, payload=payload, payload_ref=ref), after=after)
            for name, args, payload, ref in variants
        ]
        (command,) = merge_submits(submits)
        assert isinstance(command, Submit)
        assert unmerge(command) == submits

        # ``accepts_all`` may be pessimistic, but must never promise too much.
        has_unique_ids = len({submit.request_id for submit in submits}) == len(submits)
        must_accept = has_unique_ids and accepts_all(batched.state, command)
        expected = sequential.apply(*submits)
        actual = batched.apply(command)

        assert split_replies(actual.replies) == list(expected.replies)
        assert actual.effects == expected.effects
        assert invariants.state_hash(batched.state) == invariants.state_hash(sequential.state)
        if must_accept:
            assert all(isinstance(reply, Accepted) for reply in expected.replies)

"""The invariant checker, on which all scheduler tests rely, detects corrupt states.

A node's ``executing`` and ``prefetched`` hold task ids, with one item per slot.
"""

import pytest
from msgspec.structs import replace

from raftd.scheduler.state.members import MemberStatus
from raftd.scheduler.state.model import AttemptOutcome, BlobRecord, Condition, Dependency, NodeRole, TaskState
from raftd.scheduler.state.replicated import State
from raftd.spec.records import BlobRef, FencingToken
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.histories import (
    HistoryGenerator,
    apply_entry,
    bootstrap_machine,
)
from tests.raftd.scheduler.world import SchedulerWorld


@pytest.fixture
def state() -> State:
    """A valid state with the voters n1 to n5, of which n1 and n2 are registered with one slot each.

    Job 1 has two tasks: task 1 runs on n1 with the first fencing token, and task 2 is pending.
    """
    world = SchedulerWorld(["n1", "n2"])
    world.submit_array(2)
    world.occupy(1)
    return world.state


def assert_violates(state: State, message_pattern: str) -> None:
    with pytest.raises(invariants.InvariantBroken, match=message_pattern):
        invariants.check(state)


def test_detects_decreasing_token() -> None:
    machine = bootstrap_machine()
    state = machine.state
    apply_entry(machine, 2, HistoryGenerator(seed=1).entry(state))
    state.token_counter -= 1
    with pytest.raises(invariants.InvariantBroken, match="TokensIncrease"):
        invariants.check_entry(state, (), FencingToken(epoch=1, counter=0))


def test_detects_reassigned_token() -> None:
    world = SchedulerWorld(["n1"])
    token = world.occupy(world.submit()).token
    with pytest.raises(invariants.InvariantBroken, match="TokensIncrease"):
        invariants.check_entry(world.state, world.effects, last_token=token)


def test_detects_dependency_on_missing_task(state: State) -> None:
    task = state.tasks[2]
    state.replace_task(task, replace(task, after=(Dependency(77),)))
    assert_violates(state, "DependenciesUnmet: .* has finished")


def test_detects_running_task_with_dependency(state: State) -> None:
    task = state.tasks[1]
    state.replace_task(task, replace(task, after=(Dependency(2),)))
    assert_violates(state, "DependenciesUnmet: t1 is not pending")


def test_detects_duplicate_dependency(state: State) -> None:
    task = state.tasks[2]
    after = (Dependency(1), Dependency(1, condition=Condition.ANY))
    state.tasks.put(2, replace(task, after=after))
    assert_violates(state, "DependenciesUnmet: t2 has duplicate")


def test_detects_unindexed_dependency(state: State) -> None:
    state.tasks.put(2, replace(state.tasks[2], after=(Dependency(1),)))
    assert_violates(state, "IndexesDerived: .*dependents")


def test_detects_duplicate_address(state: State) -> None:
    first, second, *rest = state.members
    state.members = (first, replace(second, address=first.address), *rest)
    assert_violates(state, "MembersUnique: two members have the same address")


def test_detects_removed_store_that_is_still_member(state: State) -> None:
    state.removed_stores |= {state.members[-1].store_id}
    assert_violates(state, "MembersUnique: .* is a member")


def test_detects_removed_node_that_accepts_tasks(state: State) -> None:
    state.members = state.members[:1] + state.members[2:]  # without n2
    state.removed_stores |= {2}
    assert_violates(state, "MembersUnique: .* accepts tasks")


def test_detects_cluster_without_voters(state: State) -> None:
    state.members = tuple(replace(member, status=MemberStatus.LEARNER) for member in state.members)
    assert_violates(state, "RolesConsistent: there is no voter")


def test_detects_voter_awaiting_promotion(state: State) -> None:
    state.members = (replace(state.members[0], promote=True), *state.members[1:])
    assert_violates(state, "RolesConsistent: .* awaits promotion")


def test_detects_wrong_role(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], role=NodeRole.LEARNER))
    assert_violates(state, "RolesConsistent: n1 is LEARNER")


def test_detects_duplicate_store(state: State) -> None:
    state.put_node(replace(state.nodes["n2"], name="n22"))
    assert_violates(state, "RolesConsistent: two nodes have the same store")


def test_detects_unknown_blob_location(state: State) -> None:
    state.put_blob(BlobRecord(BlobRef("ab" * 32, size_bytes=7), ("n77",)))
    assert_violates(state, "LocationsKnown")


def test_detects_running_task_without_slot(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], executing=(None,)))
    assert_violates(state, "SlotsConsistent")


def test_detects_task_on_two_nodes(state: State) -> None:
    state.put_node(replace(state.nodes["n2"], executing=(1,)))
    assert_violates(state, "SlotsConsistent: .*two nodes")


def test_detects_prefetch_on_free_slot(state: State) -> None:
    state.put_node(replace(state.nodes["n2"], prefetched=((2,),)))
    assert_violates(state, "SlotsConsistent: .*prefetched on a free slot")


def test_detects_prefetch_without_attempt(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], prefetched=((2,),)))
    assert_violates(state, "SlotsConsistent: .*but its record is")


def test_detects_prefetch_without_slot(state: State) -> None:
    task = state.tasks[2]
    attempt = replace(state.tasks[1].attempts[0], token=FencingToken(epoch=1, counter=2), occupied_at_ms=0)
    state.token_counter = 2
    state.replace_task(task, replace(task, state=TaskState.PREFETCHED, attempts=(attempt,)))
    assert_violates(state, "SlotsConsistent: prefetched")


def test_detects_unrecorded_extra_slot(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], executing=(1, 1)))
    assert_violates(state, "SlotsConsistent: slots .*but its record is")


def test_detects_unindexed_label(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], labels=(("zone", "a"),)))
    state.indexes.labelled.clear()
    assert_violates(state, "IndexesDerived: labelled")


def test_detects_finished_task_without_outcome(state: State) -> None:
    task = state.tasks[1]
    state.put_node(replace(state.nodes["n1"], executing=(None,)))
    state.replace_task(task, replace(task, state=TaskState.SUCCEEDED))
    assert_violates(state, "TasksConserved")


def test_detects_reused_token(state: State) -> None:
    task = state.tasks[1]
    attempt = replace(task.attempts[0], outcome=AttemptOutcome.FAILED)
    state.replace_task(task, replace(task, attempts=(attempt, replace(task.attempts[0], number=2))))
    assert_violates(state, "TokensIncrease")


def test_detects_wrong_job_count(state: State) -> None:
    state.jobs.put(1, replace(state.jobs[1], pending=0))
    assert_violates(state, "JobCountsMatch")


def test_detects_dropped_request(state: State) -> None:
    state.requests.evict_oldest()
    state.requests.oldest_number -= 1
    assert_violates(state, "RequestsIndexed")


def test_detects_unindexed_delay(state: State) -> None:
    state.tasks.put(2, replace(state.tasks[2], not_before_ms=state.cluster_time_ms + 5))
    assert_violates(state, "IndexesDerived")

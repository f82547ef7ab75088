"""Tests with random histories: all invariants hold after every entry, and all replicas have the same state."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from msgspec.structs import replace

from raftd.base.formats import FORMAT
from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.rules import occupy_vacate
from raftd.scheduler.rules.state_machine import OutOfOrder, StateMachine
from raftd.scheduler.state.commands import Batch, OccupyNew, Purge, SetSettings
from raftd.scheduler.state.members import MemberStatus
from raftd.scheduler.state.model import AttemptOutcome, BlobRecord, Condition, Dependency, NodeRole, TaskState
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import MembersChanged, Rejection
from raftd.spec.records import BlobRef, FencingToken
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.histories import (
    Change,
    Historian,
    bootstrap_machine,
    history_digest,
    lengths,
    play,
    reread,
    seeds,
)
from tests.raftd.scheduler.world import SchedulerWorld
from tests.support import EFFORT

ROOT = Path(__file__).parents[3]


@pytest.fixture
def short_attempt_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limit, so that random histories reach it."""
    monkeypatch.setattr(occupy_vacate, "MAX_ATTEMPT_HISTORY", 2)


@pytest.mark.usefixtures("short_attempt_history")
@given(seeds, lengths)
@settings(
    max_examples=75 * EFFORT,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_every_invariant_holds_after_every_entry(seed: int, length: int) -> None:
    machine, historian = bootstrap_machine(), Historian(seed)
    token = FencingToken(0, 0)
    for index in range(2, length + 2):
        entry = historian.entry(machine.state)
        removed = machine.state.removed_stores
        running = active_tokens(machine.state, removed)
        outcome = play(machine, index, entry)
        assert len(outcome.replies) == (len(entry.commands) if isinstance(entry, Batch) else 0)
        token = invariants.check_step(token, machine.state)
        invariants.never_overbooked(machine.state, outcome.effects)
        invariants.paused_stay(outcome.effects)
        assert removed <= machine.state.removed_stores
        assert active_tokens(machine.state, removed) <= running, "a removed store gets no new attempts"


@given(seeds, lengths)
@settings(max_examples=40 * EFFORT)
def test_no_task_expires_before_a_job_that_counts_it(seed: int, length: int) -> None:
    machine, historian = bootstrap_machine(), Historian(seed)
    state = machine.state
    state.format = FORMAT
    for index in range(2, length + 2):
        entry = historian.entry(state)
        state.change_settings(
            replace(state.settings, max_finished_tasks=10**6, max_queue_memory_bytes=1 << 30)
        )
        before = {task.id for task in state.tasks.values()}
        play(machine, index, entry)
        if isinstance(entry, Batch) and any(isinstance(c, Purge | SetSettings) for c in entry.commands):
            continue  # these may delete any finished task
        deleted = {task_id for task_id in before if task_id not in state.tasks}
        for job in state.jobs.values():
            if (
                job.is_unfinished
                or state.cluster_time_ms - job.finished_at_ms <= state.settings.task_retention_ms
            ):
                assert deleted.isdisjoint(job.task_ids)


def active_tokens(state: State, stores: frozenset[int]) -> set[FencingToken]:
    """Return the tokens of the attempts running or prefetched on these stores."""
    nodes = [node for node in state.nodes.values() if node.store_id in stores]
    return {state.tasks[task_id].attempts[-1].token for node in nodes for task_id in node.task_ids}


@given(seeds, lengths)
@settings(max_examples=50 * EFFORT)
@example(623, 53)  # A node with the highest possible incarnation registers again.
def test_a_replica_that_decodes_the_entries_has_the_same_state(seed: int, length: int) -> None:
    leader, follower, historian = bootstrap_machine(), bootstrap_machine(), Historian(seed)
    for index in range(2, length + 2):
        entry = historian.entry(leader.state)
        stored = reread(entry)
        assert stored == entry
        assert play(leader, index, entry) == play(follower, index, stored)
    assert invariants.state_hash(leader.state) == invariants.state_hash(follower.state)


@given(seeds, lengths, lengths)
@settings(max_examples=50 * EFFORT)
def test_a_replica_that_starts_from_a_snapshot_has_the_same_state(seed: int, before: int, after: int) -> None:
    old, historian = bootstrap_machine(), Historian(seed)
    for index in range(2, before + 2):
        play(old, index, historian.entry(old.state))
    new = StateMachine(decode_snapshot(encode_snapshot(old.state.freeze())))
    assert invariants.state_hash(old.state) == invariants.state_hash(new.state)
    invariants.check(new.state)
    for index in range(before + 2, before + after + 2):
        entry = historian.entry(old.state)
        assert play(old, index, entry) == play(new, index, entry)
    assert invariants.state_hash(old.state) == invariants.state_hash(new.state)
    assert b"".join(encode_snapshot(old.state.freeze())) == b"".join(encode_snapshot(new.state.freeze()))


@given(seeds, lengths)
@settings(max_examples=30 * EFFORT)
def test_a_frozen_state_does_not_change_when_entries_are_applied(seed: int, length: int) -> None:
    machine, historian = bootstrap_machine(), Historian(seed)
    for index in range(2, length + 2):
        play(machine, index, historian.entry(machine.state))
    then = invariants.state_hash(machine.state)
    frozen = machine.state.freeze()
    slices = encode_snapshot(frozen)
    written = [next(slices)]
    for index in range(length + 2, length + 12):
        play(machine, index, historian.entry(machine.state))
        written += [piece for piece in [next(slices, b"")] if piece]
    written += slices
    assert invariants.state_hash(decode_snapshot(written)) == then


@pytest.mark.ci
def test_processes_with_different_hash_seeds_have_the_same_state() -> None:
    digests = {history_digest(2024, 200)}
    environment = {**os.environ, "PYTHONHASHSEED": "77", "PYTHONPATH": str(ROOT)}
    code = "from tests.raftd.scheduler.histories import history_digest; print(history_digest(2024, 200))"
    digests.add(
        subprocess.run(
            [sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True
        ).stdout.strip()
    )
    assert len(digests) == 1


def test_histories_reach_every_state_and_every_kind_of_reply() -> None:
    replies, changes = set(), set()
    for seed in range(25):
        machine, historian = bootstrap_machine(), Historian(seed)
        for index in range(2, 100):
            outcome = play(machine, index, historian.entry(machine.state))
            replies |= {getattr(reply, "code", type(reply).__name__) for reply in outcome.replies}
            changes |= {str(getattr(effect, "change", type(effect).__name__)) for effect in outcome.effects}
    assert replies >= {
        "Accepted",
        "Affected",
        "Expired",
        "Lost",
        "Marked",
        "Merged",
        "NodeDeleted",
        "NodeUpdated",
        "Occupied",
        "Purged",
        "Recorded",
        "Registered",
        "SettingsUpdated",
        "Vacated",
        "incarnation_lost",
        "invalid_request",
        "job_not_found",
        "node_not_found",
        "queue_full",
        "rejected",
        "request_expired",
        "request_id_conflict",
        "stale_token",
        "task_not_found",
        "unknown_kind",
        "wrong_identity",
    }
    assert changes >= {
        "Assigned",
        "SlotFreed",
        "StopRequested",
        "cancelled",
        "failed",
        "finished",
        "fired",
        "node_lost",
        "node_up",
        "node_updated",
        "released",
        "retrying",
        "running",
        "stopping",
        "submitted",
        "succeeded",
    }


@pytest.mark.ci
def test_histories_reach_every_case_of_a_reservation() -> None:
    missing = {
        "placed with its submission",
        "running, -",
        "pending, lost",
        "pending, retracted",
        "pending, crashed",
        "succeeded, succeeded",
        "failed, failed",
        "cancelled, lost",
    }
    # The first seeds reach all cases. If a change of the histories makes them miss one, the others are tried.
    for seed in (1, 37, 49, 118, 122, 136, 265, 803, *range(2_000)):
        machine, historian = bootstrap_machine(), Historian(seed)
        state = machine.state
        for index in range(2, 100):
            before = {task.id: task for task in state.tasks.values()}
            entry = historian.entry(state)
            outcome = play(machine, index, entry)
            for task in state.tasks.values():
                old = before.get(task.id)
                if old is not None and old.state is TaskState.PREFETCHED and task.state is not old.state:
                    finished = task.attempts[-1].outcome
                    missing.discard(
                        f"{task.state.name.lower()}, {'-' if finished is None else finished.name.lower()}"
                    )
            for command, reply in zip(getattr(entry, "commands", ()), outcome.replies, strict=True):
                if isinstance(command, OccupyNew) and not isinstance(reply, Rejection):
                    missing.discard("placed with its submission")
        if not missing:
            return
    raise AssertionError(f"no history reached these cases: {missing}")


def test_histories_reach_every_case_of_a_membership_change() -> None:
    seen, refused = set[str](), set[str]()
    for seed in range(0, 60, 2):
        machine, historian = bootstrap_machine(), Historian(seed)
        state, owners = machine.state, dict[str, int]()
        for index in range(2, 100):
            nodes = dict(state.nodes)
            entry = historian.entry(state)
            outcome = play(machine, index, entry)
            for reply in outcome.replies:
                refused |= {reply.code} if isinstance(reply, Rejection) else set()
            if isinstance(entry, Change):
                seen |= {f"is {member.status.name.lower()}" for member in state.members}
                seen |= {"replaces" for member in state.members if member.replaces}
            for effect in outcome.effects:
                if isinstance(effect, MembersChanged) and effect.removed:
                    stores = frozenset(member.store_id for member in effect.removed)
                    seen.add("removed at work" if active_tokens(state, stores) else "removed idle")
            seen |= {"deleted" for name in nodes if name not in state.nodes}
            if any(
                owners.setdefault(member.name, member.store_id) != member.store_id for member in state.members
            ):
                seen.add("name reused")
        refused |= historian.rejection_codes
    assert seen == {
        "deleted",
        "is leaving",
        "is learner",
        "is voter",
        "name reused",
        "removed at work",
        "removed idle",
        "replaces",
    }
    assert refused >= {"invalid_change", "invalid_request", "name_taken", "node_not_found", "store_removed"}


def test_an_entry_out_of_order_raises_an_exception() -> None:
    machine = bootstrap_machine()
    machine.apply_noop(2)
    for index in (1, 2, 4):
        with pytest.raises(OutOfOrder):
            machine.apply_noop(index)
    machine.apply_noop(3)
    assert machine.applied_index == 3


def test_a_decreasing_token_breaks_an_invariant() -> None:
    machine = bootstrap_machine()
    state = machine.state
    play(machine, 2, Historian(1).entry(state))
    state.token_counter -= 1
    with pytest.raises(invariants.InvariantBroken, match="TokenGrows"):
        invariants.check_step(FencingToken(1, 0), state)


def test_each_invariant_detects_a_state_that_breaks_it() -> None:
    for invariant, sabotage in SABOTAGE.items():
        world = SchedulerWorld(["n1", "n2"])
        world.submit_array(2)
        world.occupy(1)
        sabotage(world.state)
        with pytest.raises(invariants.InvariantBroken, match=invariant):
            invariants.check(world.state)


def _free_an_occupied_slot(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], executing=(None,)))


def _occupy_for_two(state: State) -> None:
    state.put_node(replace(state.nodes["n2"], executing=(1,)))


def _let_one_wait_for_a_free_slot(state: State) -> None:
    state.put_node(replace(state.nodes["n2"], prefetched=((2,),)))


def _let_one_wait_without_an_attempt(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], prefetched=((2,),)))


def _forget_who_waits(state: State) -> None:
    task = state.tasks[2]
    attempt = replace(state.tasks[1].attempts[0], token=FencingToken(1, 2), occupied_at_ms=0)
    state.token_counter = 2
    state.replace_task(task, replace(task, state=TaskState.PREFETCHED, attempts=(attempt,)))


def _occupy_a_slot_more(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], executing=(1, 1)))


def _hide_a_label(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], labels=(("zone", "a"),)))
    state.indexes.labelled.clear()


def _end_without_an_outcome(state: State) -> None:
    task = state.tasks[1]
    state.put_node(replace(state.nodes["n1"], executing=(None,)))
    state.replace_task(task, replace(task, state=TaskState.SUCCEEDED))


def _give_a_token_twice(state: State) -> None:
    task = state.tasks[1]
    attempt = replace(task.attempts[0], outcome=AttemptOutcome.FAILED)
    state.replace_task(task, replace(task, attempts=(attempt, replace(task.attempts[0], number=2))))


def _miscount_a_job(state: State) -> None:
    state.jobs.put(1, replace(state.jobs[1], pending=0))


def _lose_a_request(state: State) -> None:
    state.requests.evict_oldest()
    state.requests.oldest_number -= 1


def _change_a_record_behind_the_indexes(state: State) -> None:
    state.tasks.put(2, replace(state.tasks[2], not_before_ms=state.cluster_time_ms + 5))


def _share_an_address(state: State) -> None:
    first, second, *rest = state.members
    state.members = (first, replace(second, address=first.address), *rest)


def _let_a_removed_store_stay(state: State) -> None:
    state.removed_stores |= {state.members[-1].store_id}


def _let_a_removed_node_take_work(state: State) -> None:
    state.members = state.members[:1] + state.members[2:]
    state.removed_stores |= {2}


def _leave_no_voter(state: State) -> None:
    state.members = tuple(replace(member, status=MemberStatus.LEARNER) for member in state.members)


def _let_a_voter_wait(state: State) -> None:
    state.members = (replace(state.members[0], promote=True), *state.members[1:])


def _mistake_a_role(state: State) -> None:
    state.put_node(replace(state.nodes["n1"], role=NodeRole.LEARNER))


def _run_a_store_twice(state: State) -> None:
    state.put_node(replace(state.nodes["n2"], name="n22"))


def _name_a_holder_that_is_gone(state: State) -> None:
    state.put_blob(BlobRecord(BlobRef("ab" * 32, 7), ("n77",)))


def _wait_for_what_has_ended(state: State) -> None:
    task = state.tasks[2]
    state.replace_task(task, replace(task, after=(Dependency(77),)))


def _wait_while_it_runs(state: State) -> None:
    task = state.tasks[1]
    state.replace_task(task, replace(task, after=(Dependency(2),)))


def _wait_twice(state: State) -> None:
    task = state.tasks[2]
    after = (Dependency(1), Dependency(1, condition=Condition.ANY))
    state.tasks.put(2, replace(task, after=after))


def _let_someone_wait_behind_the_indexes(state: State) -> None:
    state.tasks.put(2, replace(state.tasks[2], after=(Dependency(1),)))


SABOTAGE = {
    "DependenciesUnmet: .* has ended": _wait_for_what_has_ended,
    "DependenciesUnmet: t1 waits": _wait_while_it_runs,
    "DependenciesUnmet: t2 waits twice": _wait_twice,
    "IndexesDerived: .*dependents": _let_someone_wait_behind_the_indexes,
    "MembersUnique: two members have the same address": _share_an_address,
    "MembersUnique: .* is a member": _let_a_removed_store_stay,
    "MembersUnique: .* accepts tasks": _let_a_removed_node_take_work,
    "MembersStand: there is no voter": _leave_no_voter,
    "MembersStand: .* waits": _let_a_voter_wait,
    "MembersStand: n1 is LEARNER": _mistake_a_role,
    "MembersStand: two nodes have the same store": _run_a_store_twice,
    "HoldersKnown": _name_a_holder_that_is_gone,
    "TablesPartition": _free_an_occupied_slot,
    "TablesPartition: .*two nodes": _occupy_for_two,
    "TablesPartition: .*reserved on a free slot": _let_one_wait_for_a_free_slot,
    "TablesPartition: .*but its record is": _let_one_wait_without_an_attempt,
    "TablesPartition: reserved": _forget_who_waits,
    "TablesPartition: slots .*but its record is": _occupy_a_slot_more,
    "IndexesDerived: labelled": _hide_a_label,
    "TasksConserved": _end_without_an_outcome,
    "TokenGrows": _give_a_token_twice,
    "JobsCount": _miscount_a_job,
    "RequestsIndexed": _lose_a_request,
    "IndexesDerived": _change_a_record_behind_the_indexes,
}

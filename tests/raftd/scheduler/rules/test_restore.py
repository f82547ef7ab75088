"""Tests for the initial state of a cluster restored from a backup.

A restore deletes all node records, and nodes then register as cordoned. To run a task afterwards, a test registers n1
again and makes it ready.
"""

from __future__ import annotations

from raftd.base.formats import FORMAT
from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.rules.blob_records import is_missing_from_backup
from raftd.scheduler.rules.restore import SKIPPED_IDS
from raftd.scheduler.state.commands import Invite, NameBlob, RecordBlob, SetSettings
from raftd.scheduler.state.members import Bootstrap, Member
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, Health, StopReason, TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.spec.records import BlobRef
from tests.raftd.codec.formats import previous_format
from tests.raftd.scheduler.world import SchedulerWorld, submission

NEW_CLUSTER = Bootstrap(
    cluster_id=0xC2,
    epoch=7,
    members=(Member("n1", store_id=1, address="h:1"), Member("n2", store_id=2, address="h:2")),
)


def restore(world: SchedulerWorld, stored_blobs: tuple[str, ...] = ()) -> SchedulerWorld:
    """Restore the world's state into a new cluster through a snapshot, as a backup would."""
    state = decode_snapshot(encode_snapshot(world.state.freeze()))
    world.machine.state = state
    world.machine.apply_restore(state.applied_index + 1, NEW_CLUSTER, stored_blobs)
    return world


def test_restore_requeues_active_tasks_without_charging_crash() -> None:
    world = SchedulerWorld(["n1", "n6"])
    running, prefetched, pending = world.submit(), world.submit(), world.submit()
    # One more crash would fail the task.
    for _ in range(world.state.settings.crash_limit - 1):
        world.occupy(running)
        world.vacate(running, AttemptOutcome.CRASHED)
    world.occupy(running)
    world.prefetch(prefetched)

    restore(world)
    assert world.queue() == [running, prefetched, pending]
    assert world.task(running).crashes == world.state.settings.crash_limit - 1
    assert not world.state.nodes

    world.register("n1")
    world.set_eligibility("n1", Eligibility.READY)
    world.run(running)
    assert world.task(running).state is TaskState.SUCCEEDED


def test_restore_completes_pending_cancellation() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.cancel(task_id)
    assert world.attempt(task_id).stopping is StopReason.CANCELLED
    restore(world)
    assert world.task(task_id).state is TaskState.CANCELLED


def test_restore_starts_new_token_epoch() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    old = world.occupy(task_id).token

    restore(world)
    world.register("n1")
    world.set_eligibility("n1", Eligibility.READY)
    new = world.occupy(task_id).token

    assert new > old
    assert new.epoch == NEW_CLUSTER.epoch


def test_restore_replaces_members_and_cluster_id() -> None:
    state = restore(SchedulerWorld(["n1"])).state
    assert [(member.name, member.store_id) for member in state.members] == [("n1", 1), ("n2", 2)]
    assert state.cluster_id == NEW_CLUSTER.cluster_id


def test_restore_drops_invitations() -> None:
    world = SchedulerWorld(["n1"])
    world.propose(Invite("anna", "operator", b"digest"))
    assert world.state.invitations

    state = restore(world).state

    assert not state.invitations


def test_restore_skips_task_ids() -> None:
    world = SchedulerWorld(["n1"])
    last_id = world.submit()
    restore(world)
    assert world.submit() == last_id + 1 + SKIPPED_IDS


def test_nodes_start_cordoned_after_restore() -> None:
    world = restore(SchedulerWorld(["n1"]))
    world.register("n1")
    world.register("n6")
    assert [node.eligibility for node in world.state.nodes.values()] == [Eligibility.CORDONED] * 2
    assert all(node.health is Health.UP for node in world.state.nodes.values())

    world.propose(SetSettings((("cordon_new_nodes", 0),)))
    world.register("n7")
    assert world.state.nodes["n7"].eligibility is Eligibility.READY


def test_blob_missing_from_backup_can_be_uploaded_again() -> None:
    world = SchedulerWorld(["n1"])
    included, omitted = BlobRef("aa" * 32, size_bytes=5), BlobRef("bb" * 32, size_bytes=5)
    for ref in (included, omitted):
        world.propose(RecordBlob(ref, locations=("n1", "n5")))
        world.propose(NameBlob(ref.digest[:2], ref.digest))

    restore(world, stored_blobs=(included.digest,))
    record = world.state.blob(included.digest)
    assert record is not None
    assert record.locations == ("n1", "n2")  # the members of the new cluster
    assert not is_missing_from_backup(world.state, included.digest)
    assert is_missing_from_backup(world.state, omitted.digest)

    # A client sends this command to ask whether it must send the bytes again.
    assert world.expect_rejection(RecordBlob(omitted, locations=())) == "blob_not_found"
    world.propose(RecordBlob(omitted, locations=("n1",)))
    assert not is_missing_from_backup(world.state, omitted.digest)


@previous_format()
def test_restored_cluster_uses_newest_format() -> None:
    world = SchedulerWorld(["n1"])
    world.state.format = FORMAT - 1
    # The format locks out older versions, which would restore a different state.
    assert restore(world).state.format == FORMAT


def test_input_missing_from_backup_is_rejected() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    ref = BlobRef("bb" * 32, size_bytes=5)
    world.propose(RecordBlob(ref, locations=("n1",)))
    world.occupy(task_id)
    world.vacate(task_id, output_files=(("model.bin", ref),))
    dependent = submission("later", TaskSpec("noop", inputs=(f"t{task_id}:model.bin",)))

    restore(world)
    reply = world.propose(dependent)
    assert isinstance(reply, Rejection)
    assert "resubmit" in reply.message

"""Tests for recovery from a log entry that raises when applied."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd.backup.recover import recover
from raftd.backup.restore import check_restorable
from raftd.base.formats import FORMAT
from raftd.codec.entries import encode_batch, encode_conf_change
from raftd.errors import IncompatibleVersion, StorageError
from raftd.node.snapshots import load_initial_state, replay_committed
from raftd.raft.types import Entry, EntryType, HardState
from raftd.scheduler.rules import state_machine
from raftd.scheduler.state.commands import Batch, Header, MembershipChange, MembershipChangeKind, Submit
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replicated import ApplyContext
from raftd.scheduler.state.replies import Reply
from raftd.storage.errors import EntryFailed
from tests.raftd.backup.killed_cluster import SUBMITTED, KilledCluster
from tests.raftd.scheduler.world import START_MS, submission

FAILING = SUBMITTED + 5
"""The index of the first entry after those of ``KilledCluster``."""


def submit_entry(*owners: str, number: int = FORMAT) -> tuple[EntryType, bytes]:
    commands = tuple(submission(owner, TaskSpec("noop", name="sweep", owner=owner)) for owner in owners)
    return EntryType.NORMAL, encode_batch(Batch(Header(START_MS, 0, number), commands))


@pytest.fixture(autouse=True)
def _inject_bugs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make membership changes raise, and submissions by sam and max raise after creating their tasks."""
    submit = state_machine._RULES[Submit]

    def raising(ctx: ApplyContext, command: Submit) -> Reply:
        reply = submit(ctx, command)
        if command.spec.owner == "sam":
            raise ZeroDivisionError("on purpose\ntry: something else")
        if command.spec.owner == "max":
            raise MemoryError
        return reply

    monkeypatch.setitem(state_machine._RULES, Submit, raising)
    monkeypatch.setattr(state_machine, "change_members", lambda *_: 1 // 0)


def cluster_with(path: Path, failing: tuple[EntryType, bytes], *, committed: bool = True) -> KilledCluster:
    """Return three members whose logs end with this entry and a submission by bert."""
    cluster = KilledCluster(path)
    entries = [Entry(1, FAILING, *failing), Entry(1, FAILING + 1, *submit_entry("bert"))]
    for number in (1, 2, 3):
        with cluster.running(number) as directory:
            directory.log.append(HardState(1, 0, FAILING if committed else FAILING - 2), entries, sync=True)
    return cluster


FAILURES = {
    "a rule": submit_entry("anna", "sam"),
    "a change of the members": (
        EntryType.CONF_CHANGE,
        encode_conf_change([MembershipChange(MembershipChangeKind.REMOVE, 3)]),
    ),
    "undecodable commands": (EntryType.NORMAL, b"\xff"),
    "an undecodable change": (EntryType.CONF_CHANGE, b"\xff"),
}


@pytest.mark.parametrize("kind", FAILURES)
def test_the_error_of_a_node_names_the_entry_the_cause_and_the_next_step(tmp_path: Path, kind: str) -> None:
    with cluster_with(tmp_path, FAILURES[kind]).running(1) as directory, pytest.raises(EntryFailed) as caught:
        replay_committed(load_initial_state(directory), directory.recovered.entries, FAILING)
    error = caught.value
    assert f"entry {FAILING} ({type(error.__cause__).__name__}" in error.message
    assert "\n" not in error.message
    assert "--accept-loss" in error.hint


@pytest.mark.parametrize("committed", [True, False])
@pytest.mark.parametrize("kind", FAILURES)
def test_everything_before_the_entry_is_recovered_with_accept_loss(
    tmp_path: Path, kind: str, committed: bool
) -> None:
    cluster = cluster_with(tmp_path, FAILURES[kind], committed=committed)
    for force in (False, True):
        with pytest.raises(StorageError, match=f"entry {FAILING} ") as refused:
            recover(cluster.stores, tmp_path / "a.backup", force=force)
        assert "--accept-loss" in refused.value.hint
    assert not (tmp_path / "a.backup").exists()

    found = cluster.recover(1, 2, 3, accept_loss=True)
    manifest = check_restorable(tmp_path / "a.backup").manifest
    assert (manifest.index, manifest.pending) == (FAILING - 1, SUBMITTED), "the failed entry has left nothing"
    assert (found.index, list(found.skipped), found.other_logs) == (FAILING - 1, [FAILING, FAILING + 1], {})
    assert "are lost" not in found.text()


def test_recover_says_whose_work_it_has_left_out_also_after_a_snapshot(tmp_path: Path) -> None:
    cluster = KilledCluster(tmp_path)
    cluster.take_snapshot(1, FAILING - 1)
    with cluster.running(1) as directory:
        directory.log.append(HardState(1, 0, FAILING), [Entry(1, FAILING, *FAILURES["a rule"])], sync=True)
    found = cluster.recover(1, accept_loss=True)
    assert found.counts.pending == SUBMITTED
    assert all(word in found.text() for word in ("ZeroDivisionError", "submit (2)", "sweep", "anna", "sam"))


@pytest.mark.parametrize(
    ("entry", "error"),
    [(submit_entry("anna", number=FORMAT + 1), IncompatibleVersion), (submit_entry("max"), MemoryError)],
    ids=["a newer format", "too little memory"],
)
def test_an_entry_that_can_be_applied_elsewhere_is_not_left_out(
    tmp_path: Path, entry: tuple[EntryType, bytes], error: type[Exception]
) -> None:
    with pytest.raises(error):
        cluster_with(tmp_path, entry).recover(1, accept_loss=True)

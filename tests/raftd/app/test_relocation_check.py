"""A member with a copied data directory starts only if no peer has seen a later start of its store."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from raftd.app.bootstrap import create_bootstrap_dir
from raftd.app.relocation_check import confirm_copy
from raftd.codec.entries import encode_conf_change
from raftd.raft.types import Entry, EntryType, HardState
from raftd.scheduler.state.commands import MembershipChange, MembershipChangeKind
from raftd.storage.directory import DataDirectory
from raftd.storage.errors import UnconfirmedCopy
from raftd.storage.start_history import Start
from tests.raftd.app.machines import CLUSTER, Machines, serving

SEGMENT_BYTES = 256 * 1024


@pytest.fixture
def machines(tmp_path: Path) -> Machines:
    return Machines(tmp_path)


def move(
    machines: Machines, number: int, changes: Sequence[MembershipChange] = (), commit_index: int = 1
) -> DataDirectory:
    """Start and stop a new node, and copy its data directory to another disk. Return the opened copy.

    ``changes`` become entry 2 of its log.
    """
    path = machines.config(number).data_dir
    create_bootstrap_dir(path, f"n{number}", f"{CLUSTER:x}", machines.founders, SEGMENT_BYTES)
    original = DataDirectory.open(str(path), segment_bytes=SEGMENT_BYTES)
    if changes:
        entry = Entry(1, 2, EntryType.CONF_CHANGE, encode_conf_change(changes))
        original.log.append(HardState(1, 0, commit_index), [entry], sync=True)
    original.log.close()
    original.mark_stopped()
    original.close()
    shutil.copytree(path, path.with_name("copy"))
    shutil.rmtree(path)
    path.with_name("copy").rename(path)
    copy = DataDirectory.open(str(path), segment_bytes=SEGMENT_BYTES, moved=True)
    assert copy.is_unconfirmed
    return copy


async def test_all_members_start_after_all_were_moved(machines: Machines) -> None:
    """Each of them waits for the answers of the others, and no other member runs."""
    copies = {number: move(machines, number) for number in (1, 2, 3)}

    async def start(number: int, all_ready: asyncio.Barrier) -> None:
        await confirm_copy(machines.config(number), copies[number])
        async with serving(machines.member(number)):  # a member that has started still answers the others
            await all_ready.wait()

    all_ready = asyncio.Barrier(len(copies))
    await asyncio.wait_for(asyncio.gather(*(start(number, all_ready) for number in copies)), 30)
    for copy in copies.values():
        copy.close()


@pytest.mark.parametrize("known", [Start(2), Start(1, 77)], ids=["higher incarnation", "other number"])
async def test_a_copy_that_lacks_a_start_is_refused(machines: Machines, known: Start) -> None:
    copy = move(machines, 2)
    async with serving(machines.member(1, knows={2: known}), machines.member(3)):
        with pytest.raises(UnconfirmedCopy, match="stale copy of the data directory of n2") as caught:
            await confirm_copy(machines.config(2), copy)
        assert "raftctl node replace NODE" in caught.value.hint
    copy.close()


async def test_a_member_that_waits_answers_with_the_starts_on_its_disk(machines: Machines) -> None:
    """n3 does not run, so n1 still waits when n2 asks it."""
    first, second = move(machines, 1), move(machines, 2)
    first.starts.record(2, Start(1, 77))
    waiting = asyncio.create_task(confirm_copy(machines.config(1), first))
    with pytest.raises(UnconfirmedCopy, match="n1 has seen another start"):
        await confirm_copy(machines.config(2), second)
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    first.close()
    second.close()


async def test_a_member_that_only_an_answer_names_is_asked(machines: Machines) -> None:
    """n3 was added while n1 was down, and is the only one that knows a later start of n1."""
    machines.founders.pop()
    copy = move(machines, 1)
    async with serving(machines.member(2), machines.member(3, knows={1: Start(2)})):
        with pytest.raises(UnconfirmedCopy, match="n3 has seen another start"):
            await confirm_copy(machines.config(1), copy)
    copy.close()


async def test_a_member_that_was_added_in_the_log_is_asked(machines: Machines) -> None:
    del machines.founders[1:]
    added = MembershipChange(MembershipChangeKind.ADD_LEARNER, 2, "n2", machines.addresses[1])
    copy = move(machines, 1, [added], commit_index=2)
    async with serving(machines.member(2, knows={1: Start(2)}, stores=(1, 2))):
        with pytest.raises(UnconfirmedCopy, match="n2 has seen another start"):
            await confirm_copy(machines.config(1), copy)
    copy.close()


@pytest.mark.parametrize("knowing", ["n1", "n2"])
async def test_a_removed_member_is_not_asked_even_if_another_still_names_it(
    machines: Machines, knowing: str
) -> None:
    removal = MembershipChange(MembershipChangeKind.REMOVE, 3, "n3", machines.addresses[2])
    copy = move(machines, 1, [removal], commit_index=2 if knowing == "n1" else 1)
    other = machines.member(2) if knowing == "n1" else machines.member(2, stores=(1, 2), removed=(3,))
    async with serving(other):
        await confirm_copy(machines.config(1), copy)
    copy.close()


async def test_a_member_whose_removal_is_not_committed_is_asked(machines: Machines) -> None:
    copy = move(machines, 1, [MembershipChange(MembershipChangeKind.REMOVE, 3, "n3", machines.addresses[2])])
    async with serving(machines.member(2, stores=(1, 2)), machines.member(3, knows={1: Start(2)})):
        with pytest.raises(UnconfirmedCopy, match="n3 has seen another start"):
            await confirm_copy(machines.config(1), copy)
    copy.close()

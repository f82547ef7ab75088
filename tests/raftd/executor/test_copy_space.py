"""Private copies count as capacity while their interpreters live, and idle ones make way for a refused task."""

import os

import pytest

from raftd.executor.copy_space import CopySpace
from raftd.slot.system.proc_table import process_id

pytestmark = pytest.mark.requires(files=["/proc/self/stat"])


def test_copies_of_exited_interpreters_take_no_space() -> None:
    copies, (pid, start) = CopySpace(), process_id(os.getpid())
    for interpreter in (pid, start), (pid, start), (pid, start + 1):
        copies.add([interpreter], 0, "program", 10)

    assert copies.total_bytes() == 20


@pytest.mark.parametrize(
    ("refused_slot", "submitter_id", "is_idle", "is_evicted"),
    [
        (0, "program", True, True),
        (0, "program", False, False),
        (2, "program", True, False),
        (2, "other", True, True),
    ],
)
def test_refusal_evicts_idle_copies_that_will_not_be_used(
    refused_slot: int, submitter_id: str, *, is_idle: bool, is_evicted: bool
) -> None:
    copies = CopySpace()
    copies.add([process_id(os.getpid())], 1, "program", 10)

    assert bool(copies.select_victims(refused_slot, submitter_id, lambda _: is_idle)) == is_evicted

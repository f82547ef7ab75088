"""Mutants that store blobs on too few nodes, or delete them too early."""

from __future__ import annotations

from tests.mutants.mutant import SIMULATOR, TESTS, Edit, Mutant

CLEANUP = "raftd/node/blob_cleanup.py"
CLUSTER = "raftd/blobs/cluster.py"
WHERE = (SIMULATOR, TESTS)

MUTANTS = (
    Mutant(
        "delete blobs of an attempt whose holders are recorded late",
        "what an attempt stores is kept until the attempt has ended",
        (Edit(CLUSTER, "await self._enter(blob.ref, (), task_id)", "pass"),),
        checks=WHERE,
        tests=("tests/sim/test_late_reports.py",),
        focus="late reports",
    ),
    Mutant(
        "delete blobs without a write barrier",
        "a node deletes a copy only if no command that was proposed can list it",
        (Edit(CLEANUP, "await self._write_barrier()", "pass"),),
        checks=WHERE,
        tests=("tests/node/test_blob_cleanup.py",),
        focus="late reports",
    ),
    Mutant(
        "delete a file that was stored again during the cleanup",
        "a node deletes only the copy that it has checked",
        (Edit("raftd/blobs/disk.py", " is not None and held.used_ms == used_ms:", " is not None:"),),
        checks=(TESTS,),
        tests=("tests/node/test_blob_cleanup.py",),
    ),
    Mutant(
        "store blobs on half of the voters",
        "a blob is acknowledged when a majority of the voters has it",
        (Edit(CLUSTER, "len(voters) // 2 + 1", "(len(voters) + 1) // 2"),),
        checks=(TESTS,),
        tests=("tests/blobs/test_store.py",),
    ),
    Mutant(
        "promote a learner before the blobs are copied",
        "a member is replaced only when others have its blobs",
        (Edit("raftd/leader/member_changes.py", "await self._save_data(member.replaces, None)", "pass"),),
        checks=(TESTS,),
        tests=("tests/leader/test_member_changes.py",),
    ),
)

"""Mutants that under-replicate blobs or delete them prematurely."""

from __future__ import annotations

from tests.verification.mutants.mutant import SIMULATOR, TESTS, Edit, Mutant

BLOB_GC = "raftd/node/blob_gc.py"
DECOMMISSION = "raftd/leader/decommission.py"
DISK = "raftd/blobs/disk.py"
QUORUM_WRITE = "raftd/blobs/quorum_write.py"
REPAIRER = "raftd/blobs/repairer.py"
WRITER = "raftd/blobs/writer.py"
DEFAULT_CHECKS = (SIMULATOR, TESTS)

MUTANTS = (
    Mutant(
        "delete an attempt's blobs if their locations are recorded late",
        "an attempt's blobs are retained until it finishes",
        (Edit(WRITER, "await self._record_locations(blob.ref, (), task_id)", "pass"),),
        checks=DEFAULT_CHECKS,
        tests=("tests/verification/sim/test_late_reports.py",),
        focus="late reports",
    ),
    Mutant(
        "delete blobs without a write barrier",
        "a node deletes a replica only if no pending proposal can reference it",
        (Edit(BLOB_GC, "await self._write_barrier()", "pass"),),
        checks=DEFAULT_CHECKS,
        tests=("tests/raftd/node/test_blob_gc.py",),
        focus="late reports",
    ),
    Mutant(
        "delete a file that was rewritten during garbage collection",
        "a node deletes only the replica that it has checked",
        (Edit(DISK, " is not None and info.used_ms == used_ms:", " is not None:"),),
        checks=(TESTS,),
        tests=("tests/raftd/node/test_blob_gc.py",),
    ),
    Mutant(
        "adopt a file without syncing it",
        "an acknowledged replica is durable",
        (Edit(DISK, "self._sync(file.fileno())", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/blobs/test_adoption.py",),
    ),
    Mutant(
        "adopt a file without verifying it",
        "a replica matches its digest",
        (Edit(DISK, "check_content(ref, source.digest, source.size_bytes)", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/blobs/test_adoption.py",),
    ),
    Mutant(
        "copy a peer's file without verifying it",
        "a replica matches its digest",
        (Edit("raftd/blobs/local.py", "self._begin(ref.digest,", "self._begin(None,"),),
        checks=(TESTS,),
        tests=("tests/raftd/services/test_blob_files.py",),
    ),
    Mutant(
        "download a node's file without verifying it",
        "a download matches its digest",
        (
            Edit(
                "raftctl/client/blobs/transfer.py",
                "max_bytes) == digest:",
                "max_bytes) == digest or accepts_file:",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftctl/client/blobs/test_node_files.py",),
    ),
    Mutant(
        "copy an unreachable peer's file",
        "files do not bypass crashes and partitions",
        (Edit("raftd/blobs/fetcher.py", "await self._peers.renew(node, [ref], timeout_s)", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/services/test_blob_files.py",),
    ),
    Mutant(
        "store blobs on half of the voters",
        "a blob is acknowledged when a majority of the voters has it",
        (
            Edit(
                "raftd/scheduler/reads/blob_replication.py", "len(voters) // 2 + 1", "(len(voters) + 1) // 2"
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/blobs/test_cluster.py",),
    ),
    Mutant(
        "promote a learner before the blobs are replicated",
        "a member is replaced only when others have its blobs",
        (
            Edit(
                "raftd/leader/membership.py",
                "await self._decommission(member.replaces, member.name, None)",
                "pass",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/leader/test_membership.py",),
    ),
    Mutant(
        "promote a learner although the blob handoff failed",
        "a member is replaced only when others have its blobs",
        (
            Edit(
                "raftd/leader/membership.py",
                "(DECOMMISSION_RETRY_S)\n                continue",
                "(DECOMMISSION_RETRY_S)",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/verification/sim/test_blob_handoff.py",),
    ),
    Mutant(
        "trust recorded blob locations during decommissioning",
        "a replica counts only if it was verified during the change",
        (Edit(DECOMMISSION, "blob.ref.digest: blob.locations async", "blob.ref.digest: () async"),),
        checks=(TESTS,),
        tests=("tests/raftd/leader/test_decommission.py",),
    ),
    Mutant(
        "decommission a reachable member with only one other replica",
        "a majority of the remaining voters has each blob of a decommissioned member",
        (Edit(DECOMMISSION, "1 if name in unreachable else quorum_size(voters)", "1"),),
        checks=(TESTS,),
        tests=("tests/raftd/leader/test_decommission.py",),
    ),
    Mutant(
        "count replicas on a voter that has just died",
        "only reachable voters count during decommissioning",
        (Edit(DECOMMISSION, "[peer for peer in voters if peer not in unreachable]", "voters"),),
        checks=(TESTS,),
        tests=("tests/raftd/leader/test_decommission.py",),
    ),
    Mutant(
        "keep the location of a lost replica",
        "a blob without replicas is reported as lost",
        (Edit(REPAIRER, "await self._report(DropReplicas(self._node, tuple(lost)))", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/node/test_blob_gc.py",),
    ),
    Mutant(
        "treat an unreadable replica as lost",
        "a read error never removes a blob location",
        (
            Edit(
                REPAIRER,
                "if not self._fetcher.has_replica(record):",
                "if not self._local.stat(record.ref.digest):",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=("tests/raftd/blobs/test_read_errors.py",),
        focus="lost replicas",
    ),
    Mutant(
        "delete the first replica during a slow upload",
        "no replica is deleted while its blob is being stored",
        (Edit(QUORUM_WRITE, "await self._renew(node)", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/blobs/test_slow_transfers.py",),
    ),
    Mutant(
        "let large blobs fill the disk",
        "blobs leave a reserve for the log",
        (Edit("raftd/blobs/disk.py", "self._check_space(len(frame))", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/blobs/test_disk.py",),
    ),
)

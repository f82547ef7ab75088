"""Mutants for the detection of copied data directories, and for disaster recovery after losing most disks."""

from __future__ import annotations

from tests.verification.mutants.mutant import TESTS, Edit, Mutant

CONSENSUS = "raftd/services/consensus.py"
START_HISTORY = "raftd/storage/start_history.py"
BOOTSTRAP_CHECK = "raftd/app/bootstrap_check.py"
LOG_MERGE = "raftd/backup/log_merge.py"
RECOVER = "raftd/backup/recover.py"
PEER_TESTS = "tests/raftd/transport/test_duplicate_stores.py"
DIRECTORY_TESTS = ("tests/raftd/storage/test_incarnations.py", "tests/raftd/storage/test_copied_directory.py")
BOOTSTRAP_TESTS = "tests/raftd/app/test_bootstrap_check.py"
LOG_MERGE_TESTS = ("tests/raftd/backup/test_salvage.py", "tests/raftd/backup/test_salvage_properties.py")
RECOVER_TESTS = "tests/raftd/backup/test_recover.py"


def _make_mutant(name: str, breaks: str, edit: Edit, *tests: str) -> Mutant:
    return Mutant(name, breaks, (edit,), checks=(TESTS,), tests=tests)


MUTANTS = (
    _make_mutant(
        "accept stale incarnations after a restart",
        "votes from a stale copy of a store are ignored, even by restarted nodes",
        Edit(
            CONSENSUS,
            "header.incarnation < start.incarnation",
            "False",
        ),
        PEER_TESTS,
    ),
    _make_mutant(
        "compare only the incarnations of a store",
        "a store must echo the latest start id that a member has recorded for it",
        Edit(CONSENSUS, "start.start_id not in (0, header.start_id, header.echoed_start_id)", "False"),
        PEER_TESTS,
    ),
    _make_mutant(
        "mistake a delayed header for a copied store",
        "a sender is rejected only for a start id that was known when it connected",
        Edit(
            CONSENSUS,
            "if _is_missing_start(header, known_start_id):",
            "if _is_missing_start(header, self._starts.latest(sender.store_id)):",
        ),
        PEER_TESTS,
    ),
    _make_mutant(
        "record a start id in memory although its write failed",
        "a sender's start id is durable before its messages are handled",
        Edit(
            START_HISTORY,
            "        self._write(STARTS_FILE,",
            "        self._incarnations, self._start_ids = incarnations, start_ids\n        self._write(STARTS_FILE,",
        ),
        *DIRECTORY_TESTS,
    ),
    _make_mutant(
        "persist only the latest local start id",
        "a store can echo any of its past start ids",
        Edit(START_HISTORY, "starts=self.own_start_ids)", "starts={start_id: self.own_start_ids[start_id]})"),
        *DIRECTORY_TESTS,
    ),
    _make_mutant(
        "ignore the inode of the incarnation file",
        "a copy that was written over its original is rejected",
        Edit("raftd/storage/identity.py", " and not is_restored:", ":"),
        *DIRECTORY_TESTS,
    ),
    _make_mutant(
        "skip members that are discovered during the bootstrap check",
        "all members confirm a bootstrap, including those missing from the join file",
        Edit(BOOTSTRAP_CHECK, "if node.store_id not in peers}", "if False}"),
        BOOTSTRAP_TESTS,
    ),
    _make_mutant(
        "wait for a member that a peer reports as removed",
        "a removed member does not block a bootstrap",
        Edit(BOOTSTRAP_CHECK, "removed |= report.removed_stores", "pass"),
        BOOTSTRAP_TESTS,
    ),
    _make_mutant(
        "recover the log with the highest term",
        "recovery keeps every entry that any disk records as committed",
        Edit(LOG_MERGE, " if graph.is_viable(log.last)", ""),
        *LOG_MERGE_TESTS,
    ),
    _make_mutant(
        "recover entries that follow a conflicting one",
        "a log is ignored from its first conflict with a committed entry",
        Edit(LOG_MERGE, "self._first_conflict.setdefault(key.term, key.index)", "pass"),
        *LOG_MERGE_TESTS,
    ),
    _make_mutant(
        "count learners in the recovery quorum check",
        "a recovery is rejected only if the voters can elect a leader",
        Edit(
            RECOVER,
            "if has_quorum(config, usable):",
            "if len(usable) > len(config.voters) // 2:",
        ),
        RECOVER_TESTS,
    ),
    _make_mutant(
        "use uncommitted membership in the recovery quorum check",
        "a recovery is rejected only if the committed voters can elect a leader",
        Edit(
            RECOVER,
            "_replay(fs, stores, merged, commit)",
            "_replay(fs, stores, merged, merged.last.index)",
        ),
        RECOVER_TESTS,
    ),
)

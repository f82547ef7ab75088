"""Mutants for the detection of copied data directories, and for disaster recovery after losing most disks."""

from __future__ import annotations

from tests.verification.mutants.mutant import TESTS, Edit, Mutant

CONSENSUS = "raftd/services/consensus.py"
START_HISTORY = "raftd/storage/start_history.py"
BOOTSTRAP_CHECK = "raftd/app/bootstrap_check.py"
LOG_MERGE = "raftd/backup/log_merge.py"
RECOVER = "raftd/backup/recover.py"
PEER_TESTS = "tests/raftd/transport/test_duplicate_stores.py"
DIRECTORY_TESTS = "tests/raftd/storage/test_directory.py"
BOOTSTRAP_TESTS = "tests/raftd/app/test_bootstrap_check.py"
LOG_MERGE_TESTS = "tests/raftd/backup/test_salvage.py"
RECOVER_TESTS = "tests/raftd/backup/test_recover.py"


def _mutant(name: str, breaks: str, edit: Edit, tests: str) -> Mutant:
    return Mutant(name, breaks, (edit,), checks=(TESTS,), tests=(tests,))


MUTANTS = (
    _mutant(
        "forget stale incarnations after a restart",
        "an old copy gets no vote counted, also from nodes that have restarted",
        Edit(
            CONSENSUS,
            "header.incarnation < start.incarnation",
            "False",
        ),
        PEER_TESTS,
    ),
    _mutant(
        "compare only the incarnations of a store",
        "a store must show the latest start that a member knows",
        Edit(CONSENSUS, "start.start_id not in (0, header.start_id, header.echoed_start_id)", "False"),
        PEER_TESTS,
    ),
    _mutant(
        "take a delayed header for that of a copy",
        "a sender is refused only for a start that was known when it connected",
        Edit(
            CONSENSUS,
            "if _is_missing_start(header, known_start_id):",
            "if _is_missing_start(header, self._starts.latest(sender.store_id)):",
        ),
        PEER_TESTS,
    ),
    _mutant(
        "count a start as noted although the write has failed",
        "the start of a sender is durable before its messages are handled",
        Edit(
            START_HISTORY,
            "        self._write(STARTS_FILE,",
            "        self._incarnations, self._start_ids = incarnations, start_ids\n        self._write(STARTS_FILE,",
        ),
        DIRECTORY_TESTS,
    ),
    _mutant(
        "keep only the latest own start",
        "a store can show each of its starts",
        Edit(START_HISTORY, "starts=self.own_start_ids)", "starts={start_id: self.own_start_ids[start_id]})"),
        DIRECTORY_TESTS,
    ),
    _mutant(
        "ignore the inode of the incarnation file",
        "a copy that was written over its original is refused",
        Edit("raftd/storage/identity.py", " and not is_restored:", ":"),
        DIRECTORY_TESTS,
    ),
    _mutant(
        "do not ask members that only the answers name",
        "all members confirm a first start, also those that the join file omits",
        Edit(BOOTSTRAP_CHECK, "if node.store_id not in peers}", "if False}"),
        BOOTSTRAP_TESTS,
    ),
    _mutant(
        "wait for a member that an answer calls removed",
        "a removed member does not block a first start",
        Edit(BOOTSTRAP_CHECK, "removed |= report.removed_stores", "pass"),
        BOOTSTRAP_TESTS,
    ),
    _mutant(
        "recover the log with the highest term",
        "no entry is lost that one of the disks knows to be committed",
        Edit(LOG_MERGE, " if graph.is_viable(log.last)", ""),
        LOG_MERGE_TESTS,
    ),
    _mutant(
        "recover entries that follow an impossible one",
        "a log is left out from where it contradicts a committed entry",
        Edit(LOG_MERGE, "self._first_conflict.setdefault(key.term, key.index)", "pass"),
        LOG_MERGE_TESTS,
    ),
    _mutant(
        "count learners for the majority of a recovery",
        "a recovery is refused only if the voters can elect a leader",
        Edit(
            RECOVER,
            "if has_quorum(config, usable):",
            "if len(usable) > len(config.voters) // 2:",
        ),
        RECOVER_TESTS,
    ),
    _mutant(
        "judge a recovery by members that are not committed",
        "a recovery is refused only if the committed voters can elect a leader",
        Edit(
            RECOVER,
            "_replay(fs, stores, merged, commit)",
            "_replay(fs, stores, merged, merged.last.index)",
        ),
        RECOVER_TESTS,
    ),
)

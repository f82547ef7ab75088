"""Log replication mutants for ``raftd.raft``: appends, commits and reads."""

from __future__ import annotations

from tests.verification.mutants.mutant import CHECKS, SIMULATOR, SOAK, TESTS, Edit, Mutant, disable_invariants

FOLLOWER = "raftd/raft/follower.py"
LEADER = "raftd/raft/leader.py"
LOG = "raftd/raft/log.py"
STATE = "raftd/raft/raft_state.py"
QUORUM = "raftd/raft/quorum.py"
DEFAULT_CHECKS = (SIMULATOR, SOAK, TESTS)
"""Checks for rules that depend on timeouts. State space exploration is omitted because it has no clock."""
LOST_ENTRIES_TESTS = ("tests/raftd/raft/test_lost_entries.py",)

MUTANTS = (
    Mutant(
        "apply before the term is durable",
        "a snapshot never reaches the disk before the term in which its entries were committed",
        (Edit("raftd/raft/raw_node.py", "state.durability.term == state.term and ", ""),),
        checks=(SOAK, TESTS),
        tests=("tests/raftd/raft/test_durability.py",),
    ),
    Mutant(
        "probe with an entry from before the no-op",
        "a follower is sent entries from older terms only after it has replied in this term",
        (
            Edit(
                QUORUM,
                "self._new_progress(node, last_index) for",
                "self._new_progress(node, max(0, last_index - 1)) for",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=("tests/raftd/raft/test_durability.py",),
    ),
    Mutant(
        "probe a new member from the start of the log",
        "a follower is sent entries and snapshots from older terms only after it has replied in this term",
        (Edit(QUORUM, "self._new_progress(node, last_index - 1)", "self._new_progress(node, 0)"),),
        checks=(SOAK, SIMULATOR),
        focus="changing members",
    ),
    Mutant(
        "acknowledge the last index of its own log",
        "a follower acknowledges only entries that match the append, not later ones in its log",
        (Edit(FOLLOWER, "_accept(state, message, last_matched)", "_accept(state, message, log.last_index)"),),
        # The simulator rarely kills this mutant. It matters only if the follower has trailing entries that the leader
        # does not, and a new leader's first append usually truncates those.
        checks=tuple(check for check in CHECKS if check != "simulator"),
    ),
    Mutant(
        "truncate matching entries",
        "entries are truncated only if their terms conflict",
        (
            Edit(
                LOG,
                "if entry.index > last or self._term_at(entry.index) != entry.term:",
                "if entry.index > min(last, self.commit):",
            ),
        ),
    ),
    Mutant(
        "append after a conflicting entry",
        "entries are appended only after an entry with the same index and term",
        (
            Edit(
                LOG,
                "        return self.term(index) == term\n",
                "        return index <= self.last_index or self.term(index) == term\n",
            ),
        ),
        focus="short terms",
    ),
    Mutant(
        "commit entries after the append",
        "a follower commits only entries that match the append",
        (
            Edit(
                FOLLOWER,
                "log.commit_to(min(message.leader_commit, last_matched))",
                "log.commit_to(min(message.leader_commit, log.last_index))",
            ),
        ),
        tests=("tests/raftd/raft/test_replication.py",),
        focus="short terms",
    ),
    Mutant(
        "commit because of an append that does not match the log",
        "a follower commits only entries that match the append",
        (
            Edit(
                FOLLOWER,
                "    log = state.log\n    prev = message.prev_log_index\n",
                "    log = state.log\n    prev = message.prev_log_index\n"
                "    log.commit_to(min(message.leader_commit, log.last_index))\n",
            ),
        ),
    ),
    Mutant(
        "commit entries of earlier terms by counting",
        "a leader commits only entries of its own term by counting (§5.4.2, figure 8)",
        (
            Edit(
                LEADER,
                "if index > log.commit and log.term(index) == state.term:",
                "if index > log.commit:",
            ),
        ),
        focus="short terms",
    ),
    Mutant(
        "commit with half of the voters",
        "any two quorums intersect",
        (Edit(QUORUM, "return voter_count // 2 + 1", "return max(1, voter_count // 2)"),),
    ),
    Mutant(
        "count the leader before its own write is durable",
        "a leader counts itself when its own write is durable (thesis §10.2.1)",
        (
            Edit(
                LEADER,
                "    index = state.tracker.committed_index()\n",
                "    state.tracker.progress[state.id].acknowledge(log.last_index, log)\n"
                "    index = state.tracker.committed_index()\n",
            ),
            Edit(
                LEADER,
                "if self_progress is not None and self_progress.acknowledge(state.log.durable_index, state.log):",
                "if self_progress is not None:",
            ),
            disable_invariants("progress"),
        ),
    ),
    Mutant(
        "continue with a log that has lost entries",
        "a follower that lost acknowledged entries stops voting and acknowledging",
        (
            Edit(
                FOLLOWER,
                "        if message.heartbeat:\n            _report_lost_entries(state, message)\n",
                "",
            ),
        ),
        checks=(TESTS,),
        tests=LOST_ENTRIES_TESTS,
    ),
    Mutant(
        "count acknowledgements from a follower that lost entries",
        "acknowledgements of entries that the follower has lost do not count for a commit",
        (
            Edit(
                LEADER,
                "    if message.lost_entries:\n        progress.lost_entries()\n        return\n",
                "",
            ),
        ),
        checks=(TESTS,),
        tests=LOST_ENTRIES_TESTS,
    ),
    Mutant(
        "resend immediately when a follower rejects acknowledged entries",
        "a leader and a follower that has lost entries do not exchange the same append forever",
        (Edit(LEADER, "message.reject_index <= progress.match_index:", "message.reject_index < 0:"),),
        checks=(TESTS,),
        tests=LOST_ENTRIES_TESTS,
    ),
    Mutant(
        "do not check acknowledged entries that are compacted",
        "a follower notices lost entries even if the leader has already compacted them",
        (
            Edit(
                LEADER,
                "    prev, prev_term = progress.acknowledged\n",
                "    prev = progress.match_index\n    prev_term = state.log.term(prev)\n"
                "    if prev_term is None or prev < state.log.first_index:\n        prev, prev_term = 0, 0\n",
            ),
        ),
        checks=(TESTS,),
        tests=LOST_ENTRIES_TESTS,
    ),
    Mutant(
        "treat a stale reply as a report of lost entries",
        "a follower has lost entries only if it reports that",
        (
            Edit(
                LEADER,
                "    if message.lost_entries:\n",
                "    if message.heartbeat and not message.success:\n",
            ),
        ),
        checks=(SOAK, TESTS),
        tests=LOST_ENTRIES_TESTS,
    ),
    Mutant(
        "acknowledge entries before they are durable",
        "an acknowledgement is sent only after its data is persisted",
        (
            Edit(
                STATE,
                'it grants, are durable."""\n        self.held.append(message)',
                'it grants, are durable."""\n        self.messages.append(message)',
            ),
            disable_invariants("role"),
        ),
    ),
    Mutant(
        "reply to heartbeats only after pending writes",
        "a follower that is writing a snapshot still counts as active",
        (Edit(FOLLOWER, "min(prev, log.durable_index) if message.heartbeat else log.commit", "log.commit"),),
        checks=(TESTS,),
        tests=(
            "tests/raftd/raft/test_durability.py",
            "tests/raftd/raft/test_disk_stalls.py",
        ),
    ),
    Mutant(
        "report replaced entries as durable",
        "after entries were removed, an older write does not confirm the new ones at their indexes",
        (
            Edit(
                LOG,
                "            for write in self._writes:\n"
                "                write[1] = min(write[1], first_index - 1)\n            self.taken",
                "            self.taken",
            ),
        ),
    ),
    Mutant(
        "skip the no-op after an election",
        "entries of earlier terms are committed with the first entry of a new leader (§8)",
        (Edit(LEADER, '    _append(state, (b"",))\n', ""),),
    ),
    Mutant(
        "never retransmit lost entries",
        "a heartbeat reply triggers retransmission of entries that may be lost",
        (Edit(LEADER, "_handle_heartbeat_reply(state, message, progress)", "pass"),),
    ),
    Mutant(
        "send nothing while the window is full",
        "an empty append detects that all in-flight messages were lost",
        (
            Edit(
                LEADER,
                "or progress.match_index < state.log.last_index:",
                "or (progress.match_index < state.log.last_index and not progress.inflights.is_full()):",
            ),
        ),
    ),
    Mutant(
        "never release the limit for uncommitted data",
        "committed entries no longer count towards the limit",
        (Edit(LEADER, "        state.quota.release_to(index)\n", ""),),
    ),
    Mutant(
        "apply entries before they are durable",
        "a node applies only entries that are on its disk",
        (
            Edit(
                LOG,
                "return min(self.commit_before_change(durable_commit), self.durable_index)",
                "return self.commit_before_change(durable_commit)",
            ),
        ),
    ),
    Mutant(
        "apply before the commit",
        "only committed entries are applied",
        (
            Edit(
                LOG,
                "return min(self.commit_before_change(durable_commit), self.durable_index)",
                "return self.durable_index",
            ),
            disable_invariants("log"),
        ),
    ),
    Mutant(
        "confirm reads before the no-op is committed",
        "a leader confirms no read before it has committed an entry of its own term (thesis §6.4)",
        (
            Edit(
                LEADER,
                "return bool(state.reads.waiting) and state.has_committed_in_term()",
                "return bool(state.reads.waiting)",
            ),
        ),
        # The simulator cannot detect this mutant: its nodes request no reads before the no-op is applied.
        checks=(SOAK, TESTS),
    ),
    Mutant(
        "keep the window size after a rejection",
        "reordered appends do not cause a message storm",
        (Edit("raftd/raft/progress.py", "self.inflights.rejected()", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/raft/test_replication.py",),
    ),
    Mutant(
        "confirm reads without a quorum",
        "a read waits until a quorum has responded",
        (
            Edit(
                QUORUM,
                "return committed_index(self.configuration, self._acked_round)",
                "return max(progress.acked_round for progress in self.progress.values())",
            ),
        ),
        focus="isolated leaders",
    ),
    Mutant(
        "count a stale reply for a new heartbeat round",
        "a reply confirms only rounds that had begun before its heartbeat was sent",
        (
            Edit(
                LEADER,
                "        progress.acked_round = message.round\n",
                "        progress.acked_round = state.round\n",
            ),
        ),
        tests=("tests/raftd/raft/test_reads.py",),
        focus="isolated leaders",
    ),
)

"""Mutants for ``raftd.raft``: membership changes, leadership transfer and snapshots.

State space exploration (tests/raftd/raft/exploration.py) does not model these events, so it cannot kill these mutants.
"""

from __future__ import annotations

from tests.verification.mutants.mutant import SIMULATOR, SOAK, TESTS, Edit, Mutant, disable_invariants

CORE = "raftd/raft/core.py"
RECONFIGURATION = "raftd/raft/membership.py"
ELECTION = "raftd/raft/election.py"
TRACKER = "raftd/raft/quorum.py"
TRANSFER = "raftd/raft/leader.py"
FOLLOWER = "raftd/raft/follower.py"
LOG = "raftd/raft/log.py"
DEFAULT_CHECKS = (SIMULATOR, SOAK, TESTS)
RECONFIGURATION_TESTS = (
    "tests/raftd/raft/test_reconfiguration.py",
    "tests/raftd/raft/test_change_commit.py",
    "tests/raftd/raft/test_removed_nodes.py",
    "tests/raftd/raft/test_joint_consensus.py",
    "tests/raftd/raft/test_membership.py",
)
SNAPSHOT_TESTS = (
    "tests/raftd/raft/test_snapshots.py",
    "tests/raftd/raft/test_snapshot_install.py",
)

_MAY_CHANGE = """    return (
        state.has_committed_in_term()
        and state.pending_change <= state.log.applied
"""

MUTANTS = (
    Mutant(
        "change membership while a change is pending",
        "only one change is in progress at a time (thesis §4.1)",
        (Edit(RECONFIGURATION, _MAY_CHANGE, "    return (\n        state.has_committed_in_term()\n"),),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=RECONFIGURATION_TESTS,
    ),
    Mutant(
        "change membership before the no-op commits",
        "a leader accepts changes only after its own no-op is committed",
        (
            Edit(
                RECONFIGURATION,
                _MAY_CHANGE,
                "    return (\n        state.pending_change <= state.log.applied\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=RECONFIGURATION_TESTS,
    ),
    Mutant(
        "apply a change before its commit is durable",
        "an applied change survives a crash, because the removed nodes may already be shut down",
        (Edit(LOG, "return min(self.commit_before_change(durable_commit), ", "return min(self.commit, "),),
        checks=(TESTS,),
        tests=RECONFIGURATION_TESTS,
    ),
    Mutant(
        "report the commit of a change before it is durable",
        "followers learn that a change is committed only when the leader may apply it",
        (
            Edit(
                TRANSFER,
                "return state.log.commit_before_change(state.durability.commit)",
                "return state.log.commit",
            ),
        ),
        checks=(TESTS,),
        tests=RECONFIGURATION_TESTS,
    ),
    Mutant(
        "campaign with an unapplied change",
        "a node does not campaign with a configuration that a committed change has replaced",
        (Edit(ELECTION, "        and not state.log.has_unapplied_configuration()\n    )", "    )"),),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=RECONFIGURATION_TESTS,
    ),
    Mutant(
        "commit by one majority of a joint configuration",
        "both majorities must agree (thesis §4.3)",
        (
            Edit(
                TRACKER,
                "return committed_index(self.configuration, self._match_index)",
                "return committed_index(Configuration(self.configuration.voters), self._match_index)",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "elect by one majority of a joint configuration",
        "both majorities must agree (thesis §4.3)",
        (
            Edit(
                TRACKER,
                "return vote_result(self.configuration, self.votes)",
                "return vote_result(Configuration(self.configuration.voters), self.votes)",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "change many voters in one step",
        "changing more than one voter requires a joint configuration",
        (Edit(RECONFIGURATION, "() if simple else configuration.voters)", "())"),),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "leave the joint configuration early",
        "the entry that leaves a joint configuration must be committed by both majorities",
        (
            Edit(
                RECONFIGURATION,
                "    install(state, configuration)\n    return configuration\n",
                "    is_leader = state.role is Role.LEADER\n"
                "    left = Configuration(configuration.voters, configuration.learners)\n"
                "    install(state, left if is_leader else configuration)\n    return configuration\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "leave the joint configuration twice",
        "the leader appends exactly one entry to leave a joint configuration",
        (
            Edit(
                RECONFIGURATION,
                "        and state.has_committed_in_term()\n"
                "        and state.pending_change <= state.log.applied\n    ):",
                "        and state.has_committed_in_term()\n    ):",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "never leave the joint configuration",
        "a new leader completes a change that its predecessor began",
        (
            Edit(
                RECONFIGURATION,
                "        and state.configuration.outgoing\n        and",
                "        and False\n        and",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "count a learner towards the quorum",
        "only voters count towards the quorum",
        (
            Edit(
                "raftd/raft/quorum.py",
                "    index = _acknowledged_by_majority(configuration.voters, acknowledged)\n",
                "    index = sorted(map(acknowledged, (*configuration.voters, *configuration.learners)))[\n"
                "        -majority(len(configuration.voters))\n    ]\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "let a learner campaign",
        "only voters campaign",
        (
            Edit(ELECTION, "        and state.configuration.is_voter(state.id)\n", ""),
            disable_invariants("role"),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "stay leader after its removal",
        "a leader that is no longer a voter steps down (thesis §4.2.2)",
        (
            Edit(
                RECONFIGURATION,
                "not configuration.is_voter(state.id):\n        _step_down_if_demoted(state)",
                "not configuration.is_voter(state.id):\n        pass",
            ),
            disable_invariants("role"),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "do not report the commit of a change to candidates",
        "a node that knows that a change is committed reports it to candidates (docs/internals/decisions.md)",
        (
            Edit(
                ELECTION,
                "learned = log.matches(message.commit, message.commit_term) and log.commit_to(message.commit)",
                "learned = False",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=RECONFIGURATION_TESTS,
    ),
    Mutant(
        "ignore the commit in a rejection with a lower term",
        "a removed node with a lower term reports that its removal is committed (docs/internals/decisions.md)",
        (
            Edit(
                CORE,
                "            election.learn_commit(state, message)\n        _reject_stale(state, message)\n",
                "            pass\n        _reject_stale(state, message)\n",
            ),
        ),
        checks=(TESTS,),
        tests=RECONFIGURATION_TESTS,
    ),
    Mutant(
        "restart with the configuration before a committed change",
        "a log with two changes proves that the first is committed (docs/internals/decisions.md)",
        (Edit("raftd/raft/raft_state.py", "        self.log.commit_changes_except_last()\n", ""),),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=RECONFIGURATION_TESTS,
    ),
    Mutant(
        "never cancel a leadership transfer",
        "after an election timeout, the leader accepts proposals again",
        (Edit(TRANSFER, "if state.transfer_elapsed >= state.config.election_ticks:", "if False:"),),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=("tests/raftd/raft/test_transfer.py",),
    ),
    Mutant(
        "campaign for a transfer that was cancelled",
        "a target that could not campaign for an election timeout does not campaign later",
        (Edit(ELECTION, "if state.ticks - received_at >= state.config.election_ticks:", "if False:"),),
        checks=(TESTS,),
        tests=("tests/raftd/raft/test_transfer.py",),
    ),
    Mutant(
        "campaign because of a TimeoutNow of an earlier term",
        "a TimeoutNow is valid only in its own term",
        (
            Edit(
                "raftd/raft/core.py",
                "    if message.term < state.term:\n",
                "    if message.term < state.term and not isinstance(message, TimeoutNow):\n",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/raft/test_transfer.py",),
    ),
    Mutant(
        "keep a TimeoutNow for the next term",
        "a deferred TimeoutNow is discarded when the term changes",
        (Edit("raftd/raft/raft_state.py", "            self.timeout_now_at = None\n", ""),),
        checks=(TESTS,),
        tests=("tests/raftd/raft/test_transfer.py",),
    ),
    Mutant(
        "transfer leadership to a lagging node",
        "the target must have the whole log before it is asked to campaign (thesis §3.10)",
        (
            Edit(
                TRANSFER,
                "state.transfer_target and state.tracker.progress[node].match_index == state.log.last_index:",
                "state.transfer_target:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=("tests/raftd/raft/test_transfer.py",),
    ),
    Mutant(
        "accept proposals during a leadership transfer",
        "new entries would delay the target, which must have the whole log",
        (
            Edit(
                TRANSFER,
                "    if state.transfer_target != NO_NODE:\n        raise",
                "    if False:\n        raise",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=("tests/raftd/raft/test_transfer.py",),
    ),
    Mutant(
        "wait for a snapshot that is not needed",
        "replication resumes as soon as the leader's log has all entries that the follower is missing",
        (
            Edit(
                "raftd/raft/progress.py",
                "index >= max(self.match_index, min(self.pending_snapshot, log.first_index - 1)):",
                "index >= max(self.match_index, self.pending_snapshot):",
            ),
            disable_invariants("progress"),
        ),
        checks=(TESTS,),
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "send a whole snapshot because acknowledgements were lost",
        "a heartbeat reply shows that a follower needs no snapshot",
        (Edit(TRANSFER, "if state.log.term(message.hint_index) == message.hint_term:", "if False:"),),
        checks=(TESTS,),
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "keep later entries after a conflicting snapshot",
        "a snapshot that does not match the log replaces the whole log",
        (
            Edit(
                LOG,
                "        self.unstable.restore(snapshot, self.commit)\n        self._changes.clear()\n"
                "        self._configurations.clear()\n"
                "        self.commit = snapshot.index\n",
                "        tail, _ = self.slice(snapshot.index + 1, self.last_index + 1, 10**9)\n"
                "        self.unstable.restore(snapshot, self.commit)\n        self._changes.clear()\n"
                "        self._configurations.clear()\n"
                "        self.commit = snapshot.index\n"
                "        if tail:\n            self.append(tail)\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "remove matching later entries with a snapshot",
        "acknowledged entries after the snapshot's index are kept",
        (Edit(FOLLOWER, "if log.matches(snapshot.index, snapshot.term):", "if False:"),),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "install a stale snapshot",
        "a snapshot up to a committed index changes nothing",
        (Edit(FOLLOWER, "if snapshot.index > log.commit:", "if True:"),),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=SNAPSHOT_TESTS,
    ),
    Mutant(
        "ignore the configuration of a snapshot",
        "the configuration in a snapshot replaces older ones",
        (
            Edit(
                RECONFIGURATION,
                "        install(state, state.restored.popleft().configuration)\n",
                "        state.restored.popleft()\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "report a snapshot as durable too early",
        "entries after a snapshot are durable only when the snapshot is",
        (
            Edit(
                "raftd/raft/log.py",
                "return self.offset - 1 if self.snapshot is None else self._durable_below",
                "return self.offset - 1",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "acknowledge a snapshot before it is durable",
        "an acknowledgement is sent only after its data is persisted",
        (
            Edit(
                FOLLOWER,
                "    state.send_when_durable(\n        InstallSnapshotReply(",
                "    state.send(\n        InstallSnapshotReply(",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "wait forever for a broken stream",
        "if sending a snapshot fails, the leader probes the follower again",
        (
            Edit(
                "raftd/raft/progress.py",
                "        if self.state is ProgressState.SNAPSHOT:\n            installed",
                "        if False:\n            installed",
            ),
        ),
        checks=DEFAULT_CHECKS,
        focus="changing members",
    ),
    Mutant(
        "send snapshots to unresponsive nodes",
        "a snapshot is sent only to a recently active follower",
        (Edit(TRANSFER, " or not progress.recent_active:\n", ":\n"),),
        checks=DEFAULT_CHECKS,
        focus="changing members",
        tests=SNAPSHOT_TESTS,
    ),
)

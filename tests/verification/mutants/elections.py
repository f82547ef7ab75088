"""Leader election mutants for ``raftd.raft``: terms, votes and roles."""

from __future__ import annotations

from tests.verification.mutants.mutant import SIMULATOR, SOAK, TESTS, Edit, Mutant, disable_invariants

ELECTION = "raftd/raft/election.py"
STATE = "raftd/raft/raft_state.py"
CORE = "raftd/raft/core.py"
LEADER = "raftd/raft/leader.py"
DEFAULT_CHECKS = (SIMULATOR, SOAK, TESTS)
ELECTION_TESTS = (
    "tests/raftd/raft/test_elections.py",
    "tests/raftd/raft/test_pre_vote.py",
    "tests/raftd/raft/test_leader_exit.py",
)

MUTANTS = (
    Mutant(
        "vote without comparing the logs",
        "only a candidate whose log is at least as up-to-date gets a vote (§5.4.1)",
        (
            Edit(
                ELECTION,
                "granted = may_vote and state.log.is_up_to_date(message.last_log_index, message.last_log_term)",
                "granted = may_vote",
            ),
        ),
        focus="short terms",
    ),
    Mutant(
        "vote twice in a term",
        "a node votes at most once per term",
        (
            Edit(
                ELECTION,
                "or (state.vote == NO_NODE and state.leader == NO_NODE)",
                "or state.role is Role.FOLLOWER",
            ),
            disable_invariants("role"),
        ),
        focus="short terms",
    ),
    Mutant(
        "lose the vote on restart",
        "a node's vote survives a crash",
        (
            Edit(
                STATE,
                "self.vote: NodeId = hard_state.vote if self.term == hard_state.term else NO_NODE",
                "self.vote: NodeId = NO_NODE",
            ),
            disable_invariants("role"),
        ),
        focus="short terms",
    ),
    Mutant(
        "keep the vote in the next term",
        "in a new term, a node has not voted yet",
        (Edit(STATE, "            self.vote = NO_NODE\n", ""), disable_invariants("role")),
    ),
    Mutant(
        "record a pre-vote as a vote",
        "a pre-vote does not change the voter's state (thesis §9.6)",
        (
            Edit(
                ELECTION,
                "if granted and not message.pre_vote and state.vote != message.sender:",
                "if granted and state.vote != message.sender:",
            ),
            disable_invariants("role"),
        ),
    ),
    Mutant(
        "send a vote before it is durable",
        "a vote is sent only after it is persisted",
        (
            Edit(
                ELECTION,
                "    state.send_when_durable(\n        RequestVoteReply(",
                "    state.send(\n        RequestVoteReply(",
            ),
        ),
    ),
    Mutant(
        "become leader before the self-vote is durable",
        "a candidate counts its own vote only after it is persisted",
        (
            Edit(
                ELECTION,
                "    # `own_vote_durable` counts the self-vote once it is persisted.\n",
                "    _on_vote_result(state, state.tracker.record_vote(state.id, granted=True))\n",
            ),
            disable_invariants("role"),
        ),
    ),
    Mutant(
        "count a late pre-vote",
        "a pre-vote counts only for the term for which it was requested",
        (Edit(ELECTION, "if state.role is expected and not is_stale:", "if state.role is expected:"),),
        checks=(TESTS,),
        tests=ELECTION_TESTS,
    ),
    Mutant(
        "do not reset the election timer when granting a vote",
        "a voter waits a whole election timeout for the candidate that it voted for (the paper, §5.2)",
        (
            Edit(
                ELECTION,
                "        state.become_follower(state.term, NO_NODE, Event.VOTE_GRANTED)\n"
                "        state.reset_election_timer()\n",
                "        state.become_follower(state.term, NO_NODE, Event.VOTE_GRANTED)\n",
            ),
        ),
        checks=(TESTS,),
        tests=ELECTION_TESTS,
    ),
    Mutant(
        "campaign without a new term",
        "every election has its own term",
        (
            Edit(ELECTION, "    state.term += 1\n", "    state.term = max(1, state.term)\n"),
            disable_invariants("role"),
        ),
    ),
    Mutant(
        "keep the leader as a pre-candidate",
        "pre-candidates clear their leader, or a cluster may stay without one",
        (
            Edit(
                ELECTION,
                "    # no new leader could be elected.\n    state.leader = NO_NODE\n",
                "    # no new leader could be elected.\n",
            ),
            disable_invariants("role"),
        ),
        tests=ELECTION_TESTS,
    ),
    Mutant(
        "reject candidates while campaigning",
        "a campaigning node does not reject other candidates because of its former leader",
        (
            Edit(
                STATE,
                "            and self.leader != NO_NODE\n"
                "            and (self.role is Role.LEADER or self.election_elapsed < self.config.election_ticks)\n",
                "            and self.role is not Role.LEADER\n            and self.term > 0\n",
            ),
        ),
    ),
    Mutant(
        "vote while the leader is active",
        "a node that hears from its leader ignores vote requests and pre-vote requests (thesis §6.2)",
        (
            Edit(
                STATE,
                "            self.config.check_quorum\n            and self.leader",
                "            False\n            and self.leader",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=ELECTION_TESTS,
    ),
    Mutant(
        "do not reply to a stale leader",
        "a leader with a lower term gets a reply, or a node with a higher term could never rejoin",
        (Edit(CORE, "        _reject_stale(state, message)\n        return\n", "        return\n"),),
    ),
    Mutant(
        "learn a commit from a pre-vote without its term",
        "a node that knows of a commit rejects the leaders of earlier terms",
        (Edit(ELECTION, "and message.term - 1 > state.term:", "and False:"),),
        checks=(TESTS,),
        tests=("tests/raftd/raft/test_paper_figures.py",),
    ),
    Mutant(
        "grant a pre-vote with a commit from a later term",
        "a node that knows of a commit rejects the leaders of earlier terms",
        (Edit(ELECTION, "may_vote = False", "pass"),),
        checks=(TESTS,),
        tests=ELECTION_TESTS,
    ),
    Mutant(
        "stay leader without a quorum",
        "a leader steps down if a quorum does not respond",
        (Edit(LEADER, "if not state.tracker.quorum_is_active() and config.check_quorum:", "if False:"),),
        checks=DEFAULT_CHECKS,
        tests=ELECTION_TESTS,
    ),
    Mutant(
        "stay leader with a stalled disk",
        "a leader steps down if its disk stalls, although it can still send heartbeats",
        (
            Edit(
                LEADER,
                "if stall_ticks and stalled_since is not None",
                "if False and stalled_since is not None",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=(
            "tests/raftd/raft/test_durability.py",
            "tests/raftd/raft/test_disk_stalls.py",
            "tests/raftd/raft/test_elections.py",
            "tests/raftd/raft/test_pre_vote.py",
            "tests/raftd/raft/test_leader_exit.py",
        ),
    ),
    Mutant(
        "campaign with a stalled disk",
        "a node that cannot store its own vote does not increase the term repeatedly",
        (
            Edit(
                STATE,
                "return start_tick is not None and self.ticks - start_tick >= ticks",
                "return False",
            ),
        ),
        checks=(TESTS,),
        tests=(
            "tests/raftd/raft/test_durability.py",
            "tests/raftd/raft/test_disk_stalls.py",
        ),
    ),
    Mutant(
        "restart with a lower term than the log after a torn write",
        "the node's term is never lower than the term of its last entry",
        (Edit(STATE, "self.term = max(hard_state.term, self.log.last_term)", "self.term = hard_state.term"),),
        # This needs a crash that persists a new entry but loses the new term, which is impossible in the simulator:
        # its WAL writes both in one record.
        checks=(SOAK, TESTS),
        tests=(
            "tests/raftd/raft/test_durability.py",
            "tests/raftd/raft/test_disk_stalls.py",
        ),
    ),
    Mutant(
        "send a term that is not durable",
        "a term is sent only when a crash cannot undo it",
        (Edit(STATE, "if message.term <= self.durability.term:", "if True:"), disable_invariants("role")),
    ),
)

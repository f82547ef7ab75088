"""Mutants for ``raftd.scheduler``: the lifecycle of a single task on a single slot."""

from __future__ import annotations

from tests.verification.mutants.mutant import SIMULATOR, TESTS, Edit, Mutant

ATTEMPTS = "raftd/scheduler/rules/occupy_vacate.py"
MEMBERSHIP = "raftd/scheduler/rules/membership.py"
MEMBERSHIP_VALIDATION = "raftd/scheduler/validation/membership.py"
REQUESTS = "raftd/scheduler/rules/request_ids.py"
REGISTRATION = "raftd/scheduler/rules/nodes.py"
UPSTREAM_FILES = "raftd/scheduler/rules/upstream_files.py"
DEFAULT_CHECKS = (SIMULATOR, TESTS)
ATTEMPT_TESTS = (
    "tests/raftd/scheduler/rules/test_occupy_vacate.py",
    "tests/raftd/scheduler/rules/test_attempt_reports.py",
)
MEMBER_TESTS = ("tests/raftd/scheduler/rules/test_membership.py", "tests/raftd/scheduler/rules/test_nodes.py")
NODE_TESTS = ("tests/raftd/scheduler/rules/test_nodes.py",)
SUBMISSION_TESTS = (
    "tests/raftd/scheduler/rules/test_submission.py",
    "tests/raftd/scheduler/rules/test_deduplication.py",
    "tests/raftd/scheduler/rules/test_retention.py",
)

MUTANTS = (
    Mutant(
        "accept a stale fencing token",
        "only an attempt's own fencing token can finish it",
        (
            Edit(
                ATTEMPTS,
                "if attempt is None or attempt.number != command.attempt or attempt.token != command.token:",
                "if attempt is None:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=ATTEMPT_TESTS,
        focus="isolated leaders",
    ),
    Mutant(
        "give two attempts one token",
        "fencing tokens only increase",
        (Edit(ATTEMPTS, "    state.token_counter += 1\n", ""),),
        checks=DEFAULT_CHECKS,
        tests=ATTEMPT_TESTS,
    ),
    Mutant(
        "occupy an occupied slot",
        "a slot has at most one running attempt",
        (
            Edit(
                ATTEMPTS,
                "        if slots.is_occupied(slot) and not (command.prefetch and len(requested) == 1):\n",
                "        if False:\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=ATTEMPT_TESTS,
    ),
    Mutant(
        "start an attempt of a running task",
        "a task has at most one current attempt",
        (Edit(ATTEMPTS, "    if task.state is not TaskState.PENDING:\n", "    if task.state.terminal:\n"),),
        checks=DEFAULT_CHECKS,
        tests=ATTEMPT_TESTS,
    ),
    Mutant(
        "place a task on another incarnation",
        "a task does not start on a node that has restarted since the leader chose it",
        (
            Edit(
                ATTEMPTS,
                "if node.health is not Health.UP or node.incarnation != command.incarnation:",
                "if node.health is not Health.UP:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=ATTEMPT_TESTS,
    ),
    Mutant(
        "accept tasks although a restart is required",
        "a node starts no task after another version was installed over it",
        (Edit("raftd/executor/slot_core.py", "        if self.restart_required:\n", "        if False:\n"),),
        checks=(TESTS,),
        tests=("tests/raftd/executor/test_restart_required.py",),
    ),
    Mutant(
        "apply NodeLost to a different incarnation",
        "NodeLost has no effect if the node has restarted since it was proposed",
        (
            Edit(
                REGISTRATION,
                "if node.incarnation != command.incarnation or node.health is Health.LOST:",
                "if node.health is Health.LOST:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=NODE_TESTS,
    ),
    Mutant(
        "leak the attempts of a lost node",
        "losing a node finishes its attempts",
        (
            Edit(
                REGISTRATION,
                "    finished_count = _finish_attempts(ctx, node, reason, command.last_contact_ms, kept)\n",
                "    finished_count = 0\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=NODE_TESTS,
    ),
    Mutant(
        "skip request deduplication",
        "a duplicate request creates no new task",
        (
            Edit(
                REQUESTS,
                "record = ctx.state.requests.get(command.request_id)",
                "record = None",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SUBMISSION_TESTS,
    ),
    Mutant(
        "evict request ids too early",
        "the record of a request id is kept until the id is too old to be accepted",
        (
            Edit(
                REQUESTS,
                "expires_at_ms=ctx.now_ms + ctx.state.settings.request_retention_ms,",
                "expires_at_ms=ctx.now_ms,",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SUBMISSION_TESTS,
    ),
    Mutant(
        "evict the request id of a retained task",
        "a request is deduplicated as long as its tasks are retained",
        (
            Edit(
                "raftd/scheduler/rules/retention.py",
                "        if _must_retain(state, oldest):\n",
                "        if False:\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SUBMISSION_TESTS,
    ),
    Mutant(
        "accept a different request with a known id",
        "reusing a request id for a different request is a conflict",
        (
            Edit(
                REQUESTS,
                "        if not is_same_request(record.digest, command.digest):\n",
                "        if False:\n",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SUBMISSION_TESTS,
    ),
    Mutant(
        "accept an expired request",
        "a request id that is older than the retention time is rejected",
        (
            Edit(
                REQUESTS,
                "if command.created_ms and ctx.now_ms - command.created_ms > settings.request_retention_ms:",
                "if False:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SUBMISSION_TESTS,
    ),
    Mutant(
        "use replica-local randomness",
        "applying an entry is deterministic",
        (
            Edit(
                ATTEMPTS,
                "stats, ctx.random_u64)",
                "stats, __import__('secrets').randbits(64))",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=(
            "tests/raftd/scheduler/rules/test_occupy_vacate.py",
            "tests/raftd/scheduler/rules/test_attempt_reports.py",
        ),
    ),
    Mutant(
        "do not record removed stores",
        "a removed store cannot rejoin",
        (
            Edit(
                MEMBERSHIP,
                "    state.removed_stores |= {member.store_id for member in removed}\n",
                "",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=MEMBER_TESTS,
    ),
    Mutant(
        "place tasks on a removed node",
        "a removed node gets no new tasks",
        (Edit(MEMBERSHIP, ", eligibility=Eligibility.DRAINING", ""),),
        checks=DEFAULT_CHECKS,
        tests=MEMBER_TESTS,
    ),
    Mutant(
        "register a removed store",
        "a removed store cannot rejoin",
        (Edit(REGISTRATION, "    if command.store_id in state.removed_stores:\n", "    if False:\n"),),
        checks=DEFAULT_CHECKS,
        tests=MEMBER_TESTS,
    ),
    Mutant(
        "add a removed store",
        "a removed store cannot rejoin",
        (
            Edit(
                MEMBERSHIP_VALIDATION, "    if change.store_id in state.removed_stores:\n", "    if False:\n"
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=MEMBER_TESTS,
    ),
    Mutant(
        "remove the last voter",
        "at least one voter is left",
        (Edit(MEMBERSHIP_VALIDATION, "    if not any(is_voter.values()):\n", "    if False:\n"),),
        checks=DEFAULT_CHECKS,
        tests=MEMBER_TESTS,
    ),
    Mutant(
        "merge submissions with different dependencies",
        "merged submissions have the same result as single ones",
        (
            Edit(
                "raftd/scheduler/rules/submit_batching.py",
                "created_ms=0, spec=spec)",
                "created_ms=0, spec=spec, after=())",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/scheduler/rules/test_submit_batching.py",),
    ),
    Mutant(
        "propose without validating",
        "an invalid command never enters the log",
        (Edit("raftd/node/raft_node.py", "if not any(map(validate_command, commands)):", "if commands:"),),
        checks=(TESTS,),
        tests=("tests/raftd/services/scheduler/test_submit_batching.py",),
    ),
    Mutant(
        "resolve a name to another owner's newer work",
        "a name selects the caller's own submissions first",
        (Edit("raftd/scheduler/state/name_index.py", "own_keys or keys", "keys"),),
        checks=(TESTS,),
        tests=("tests/raftd/scheduler/reads/test_names.py",),
    ),
    Mutant(
        "resolve a name past a job that is failing",
        "waiting for a name skips only cancelled work",
        (Edit("raftd/scheduler/reads/names.py", " or 0 < item.max_failures <= item.failed", ""),),
        checks=(TESTS,),
        tests=("tests/raftd/scheduler/reads/test_names.py",),
    ),
    Mutant(
        "release the lease with unreported attempts",
        "only attempts that never started move without a report or lease expiry",
        (Edit("raftd/executor/attach_loop.py", "if not self._has_left:", "if False:"),),
        checks=(TESTS,),
        tests=("tests/verification/sim/test_graceful_restart.py",),
    ),
    Mutant(
        "stop a member without releasing its lease",
        "a graceful restart loses no attempt",
        (Edit("raftd/app/member_server.py", "await attach.release_lease()", "pass"),),
        checks=(TESTS,),
        tests=("tests/raftd/app/test_member_server.py",),
    ),
    Mutant(
        "accept a column without values",
        "a rule rejects input that it cannot apply",
        (Edit("raftd/spec/arrays.py", "int(0 < count == previous)", "int(count == previous)"),),
        checks=(TESTS,),
        tests=("tests/verification/generated/test_generated.py",),
    ),
    Mutant(
        "cache file bindings by object identity",
        "rules depend on record equality, not on object identity",
        (
            Edit(UPSTREAM_FILES, "key = spec, expanded, ", "key = id(spec), spec, expanded, "),
            Edit(UPSTREAM_FILES, "self._bind_patterns(*key, ", "self._bind_patterns(*key[1:], "),
        ),
        checks=(TESTS,),
        tests=("tests/verification/generated/test_generated.py",),
    ),
)

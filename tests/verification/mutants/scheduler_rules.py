"""Mutants for ``raftd.scheduler``: dependencies, queueing, slots, nodes, settings and purging."""

from __future__ import annotations

from tests.verification.mutants.mutant import SIMULATOR, TESTS, Edit, Mutant

ATTEMPTS = "raftd/scheduler/rules/occupy_vacate.py"
DEPENDENCIES = "raftd/scheduler/rules/dependencies.py"
CONCURRENCY = "raftd/scheduler/state/concurrency.py"
INDEXES = "raftd/scheduler/state/indexes.py"
OVERRIDES = "raftd/scheduler/rules/retry_overrides.py"
REGISTRATION = "raftd/scheduler/rules/nodes.py"
RETRY = "raftd/scheduler/rules/retries.py"
SLOTS = "raftd/scheduler/state/node_slots.py"
CREATION = "raftd/scheduler/rules/task_creation.py"
SUBMISSION = "raftd/scheduler/rules/submission.py"
DEFAULT_CHECKS = (SIMULATOR, TESTS)
BACKGROUND_TESTS = ("tests/raftctl/calls/test_background.py",)
DEPENDENCY_TESTS = (
    "tests/raftd/scheduler/rules/test_dependencies.py",
    "tests/raftd/scheduler/rules/test_dependency_validation.py",
)
NODE_TESTS = (
    "tests/raftd/scheduler/rules/test_node_operations.py",
    "tests/raftd/scheduler/planning/test_placement.py",
)
OVERRIDE_TESTS = ("tests/raftd/scheduler/rules/test_retry_overrides.py",)
PARENT_TESTS = ("tests/raftd/scheduler/rules/test_parents.py",)
PURGE_TESTS = ("tests/raftd/scheduler/rules/test_purge.py",)
QUEUE_TESTS = (
    "tests/raftd/scheduler/planning/test_queue.py",
    "tests/raftd/scheduler/planning/test_queue_timeouts.py",
)
PREFETCH_TESTS = (
    "tests/raftd/scheduler/rules/test_prefetch.py",
    "tests/raftd/scheduler/rules/test_occupy_new.py",
)
RETRY_TESTS = ("tests/raftd/scheduler/rules/test_retries.py",)
SLOT_TESTS = ("tests/raftd/scheduler/rules/test_multi_slot.py",)
WAITING_TESTS = ("tests/raftd/scheduler/rules/test_nested_waits.py",)

DEPENDENCIES_AND_QUEUE = (
    Mutant(
        "ignore a failed dependency",
        "a task is cancelled if its dependency does not succeed",
        (Edit(DEPENDENCIES, "if not _is_met(condition, upstream):", "if False:"),),
        checks=DEFAULT_CHECKS,
        tests=DEPENDENCY_TESTS,
    ),
    Mutant(
        "cancel only direct dependents",
        "a failure cancels the whole chain of dependents",
        (Edit(DEPENDENCIES, "for upstream in ctx.finished:", "for upstream in tuple(ctx.finished):"),),
        checks=DEFAULT_CHECKS,
        tests=DEPENDENCY_TESTS,
    ),
    Mutant(
        "ignore dependencies that have failed before the submission",
        "finished dependencies are resolved at submission",
        (
            Edit(
                SUBMISSION,
                "    if resolution.cancel_reason:\n        finish_pending(ctx, task,",
                "    if False:\n        finish_pending(ctx, task,",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=DEPENDENCY_TESTS,
    ),
    Mutant(
        "store a node's reason without truncating it",
        "a reason's size is bounded",
        (Edit(ATTEMPTS, "    reason = reason and reason.truncated()\n", ""),),
        checks=(TESTS,),
        tests=(
            "tests/raftd/scheduler/rules/test_occupy_vacate.py",
            "tests/raftd/scheduler/rules/test_attempt_reports.py",
        ),
    ),
    Mutant(
        "require success of every dependency",
        'a dependency with the condition "any" is met by a failure too',
        (
            Edit(
                DEPENDENCIES,
                "elif not _is_met(dep.condition, target):",
                "elif not _succeeded(target):",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=DEPENDENCY_TESTS,
    ),
    Mutant(
        "do not update the dependents of a job",
        "a finished job releases its dependents",
        (
            Edit(
                "raftd/scheduler/state/replicated.py",
                "if change is JobChange.FINISHED and (self.state.indexes.dependents or job.retained_files):",
                "if False:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=DEPENDENCY_TESTS,
    ),
    Mutant(
        "accept a cycle",
        "a graph with a cycle is rejected",
        (
            Edit(
                "raftd/scheduler/validation/submissions.py",
                "    if cycle := find_cycle(",
                "    if cycle := () and find_cycle(",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=("tests/raftd/scheduler/rules/test_graphs.py",),
    ),
    Mutant(
        "place a task with unmet dependencies",
        "a task does not start before its dependencies have finished, even if the leader asks for it",
        (
            Edit(
                ATTEMPTS,
                "    if task.after:\n        return _retryable",
                "    if False:\n        return _retryable",
            ),
        ),
        checks=(TESTS,),
        tests=DEPENDENCY_TESTS,
    ),
    Mutant(
        "omit dependencies from the request digest",
        "requests with different dependencies are different requests",
        (
            Edit(
                "raftd/scheduler/rules/request_ids.py",
                '_digest("submit", normalize_spec(spec), array, tuple(after))',
                '_digest("submit", normalize_spec(spec), array)',
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=DEPENDENCY_TESTS,
    ),
    Mutant(
        "ignore the delay",
        "a task does not start before its delay has passed",
        (Edit(CREATION, "MAX_TIME_MS) if spec.delay_ms else 0\n", "MAX_TIME_MS) if False else 0\n"),),
        checks=DEFAULT_CHECKS,
        tests=QUEUE_TESTS,
    ),
    Mutant(
        "expire a task that has started before",
        "the queue timeout applies to the first attempt only",
        (
            Edit(
                INDEXES,
                "if any(attempt.occupied_at_ms or attempt.started_at_ms for attempt in attempts):",
                "if False:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=QUEUE_TESTS,
    ),
    Mutant(
        "reverse ageing",
        "a task that has waited longer goes before one with a slightly higher priority",
        (
            Edit(
                INDEXES,
                "task.submitted_at_ms - task.spec.priority * ageing_ms",
                "-task.submitted_at_ms - task.spec.priority * ageing_ms",
            ),
        ),
        checks=(TESTS,),
        tests=QUEUE_TESTS,
    ),
)

PREFETCHING = (
    Mutant(
        "place the task of a duplicate submission",
        "only the submission that creates a task starts it immediately",
        (
            Edit(
                ATTEMPTS,
                "if not isinstance(reply, Accepted) or reply.duplicate:",
                "if not isinstance(reply, Accepted):",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=PREFETCH_TESTS,
    ),
    Mutant(
        "give a promoted attempt a new token",
        "a prefetched attempt keeps its token when it becomes the running one",
        (
            Edit(
                ATTEMPTS,
                "        occupied_at_ms=ctx.now_ms,\n        reason=",
                "        occupied_at_ms=ctx.now_ms,\n"
                "        token=FencingToken(attempt.token.epoch, attempt.token.counter + 1),\n        reason=",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=PREFETCH_TESTS,
    ),
    Mutant(
        "promote the last prefetched attempt",
        "prefetched attempts run in FIFO order",
        (Edit(SLOTS, "queue.pop(0)", "queue.pop()"),),
        checks=DEFAULT_CHECKS,
        tests=PREFETCH_TESTS,
    ),
    Mutant(
        "charge a prefetched task for the loss of its node",
        "losing a node does not consume the retries of its prefetched tasks",
        (
            Edit(
                ATTEMPTS,
                "if outcome is AttemptOutcome.LOST and task.state is TaskState.PREFETCHED:",
                "if False:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=PREFETCH_TESTS,
    ),
    Mutant(
        "charge a retracted task",
        "retraction does not consume a retry",
        (
            Edit(
                ATTEMPTS,
                "AttemptOutcome.RETRACTED: Charge.NOTHING,",
                "AttemptOutcome.RETRACTED: Charge.REQUEUE,",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=PREFETCH_TESTS,
    ),
    Mutant(
        "retract a running attempt",
        "only prefetched attempts are retracted",
        (
            Edit(
                "raftd/scheduler/rules/cancellation.py",
                "if command.reason is StopReason.RETRACTED and task.state is not TaskState.PREFETCHED:",
                "if False:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=PREFETCH_TESTS,
    ),
    Mutant(
        "leak the prefetched tasks of a lost node",
        "the prefetched tasks of a lost node return to the queue",
        (
            Edit(
                REGISTRATION,
                "for task_id in node.task_ids if task_id not in exclude",
                "for task_id in node.occupants if task_id not in exclude",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=PREFETCH_TESTS,
    ),
    Mutant(
        "free only the first of several slots",
        "a finished task frees all of its slots",
        (
            Edit(
                SLOTS,
                "for slot in slots:\n                self.executing[slot] = None",
                "for slot in slots[:1]:\n                self.executing[slot] = None",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=SLOT_TESTS,
    ),
    Mutant(
        "reuse the slot of a task that resumed from a nested wait",
        "an added slot is free only while a task waits",
        (Edit(SLOTS, "return sum(busy) + count <= self.node.slots", "return True"),),
        checks=(TESTS,),
        tests=WAITING_TESTS,
    ),
    Mutant(
        "prefetch a task behind a waiting task",
        "no task is prefetched behind one that may wait for it",
        (Edit(ATTEMPTS, "if running_id in slots.waiting:", "if False:"),),
        checks=(TESTS,),
        tests=WAITING_TESTS,
    ),
    Mutant(
        "prefetch behind a multi-slot task",
        "no task is prefetched behind a multi-slot task",
        (
            Edit(
                ATTEMPTS,
                "if running_id is not None and state.tasks[running_id].attempts[-1].extra_slots:",
                "if False:",
            ),
        ),
        checks=(TESTS,),
        tests=PREFETCH_TESTS,
    ),
)

OPERATIONS = (
    Mutant(
        "place a task on a cordoned node",
        "a cordoned node gets no new tasks",
        (
            Edit(
                ATTEMPTS,
                "if node.eligibility is not Eligibility.READY:",
                "if False:",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=NODE_TESTS,
    ),
    Mutant(
        "lose a cordon on restart",
        "a cordon survives a restart of the node",
        (
            Edit(
                REGISTRATION,
                "eligibility=_initial_eligibility(state) if old is None else old.eligibility,",
                "eligibility=Eligibility.READY,",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=NODE_TESTS,
    ),
    Mutant(
        "ignore required labels",
        "a task runs only on nodes with its required labels",
        (Edit(ATTEMPTS, "if (name, value) not in node.all_labels:", "if False:"),),
        checks=DEFAULT_CHECKS,
        tests=SLOT_TESTS,
    ),
    Mutant(
        "charge a drained task",
        "draining does not consume a retry",
        (Edit(ATTEMPTS, "if attempt.stopping is StopReason.DRAINED:", "if False:"),),
        checks=DEFAULT_CHECKS,
        tests=NODE_TESTS,
    ),
    Mutant(
        "purge unfinished tasks",
        "only finished tasks are purged",
        (Edit("raftd/scheduler/rules/retention.py", "elif not task.state.terminal:", "elif False:"),),
        checks=DEFAULT_CHECKS,
        tests=PURGE_TESTS,
    ),
    Mutant(
        "apply part of a rejected settings change",
        "a settings change is atomic",
        (
            Edit(
                "raftd/scheduler/rules/settings.py",
                "            return rejection\n        values[name]",
                "            state.change_settings(replace(current, **values))\n"
                "            return rejection\n        values[name]",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=("tests/raftd/scheduler/rules/test_settings.py",),
    ),
)

RESOURCE_REQUESTS = (
    Mutant(
        "start a task beyond its limit",
        "applying Occupy checks the concurrency limits, whatever the leader has planned",
        (Edit(ATTEMPTS, "limit.headroom <= 0:", "limit.headroom < 0:"),),
        checks=(TESTS,),
        tests=(
            "tests/raftd/scheduler/planning/test_resource_requests.py",
            "tests/raftd/scheduler/planning/test_named_limits.py",
        ),
    ),
    Mutant(
        "exceed the job limit by one",
        "a job has at most max_running attempts",
        (Edit(INDEXES, "JobLimit(job.max_running,", "JobLimit(job.max_running + 1,"),),
        checks=(SIMULATOR,),
    ),
    Mutant(
        "prefetch beyond the job limit",
        "prefetched tasks count towards max_running",
        (
            Edit(
                INDEXES,
                "task.current is not None:\n                limit.running.add",
                "state is TaskState.RUNNING:\n                limit.running.add",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/scheduler/rules/test_job_limit.py",),
    ),
    Mutant(
        "ignore priorities under a job limit",
        "a limited job's tasks start in queue order",
        (Edit(INDEXES, " or admitted.has_above(key)", ""),),
        checks=(TESTS,),
        tests=("tests/raftd/scheduler/rules/test_job_limit.py",),
    ),
    Mutant(
        "expire tasks at the job limit",
        "no queue timeout expires while the job is at its limit",
        (Edit(CONCURRENCY, " if self.headroom else MAX_TIME_MS", ""),),
        checks=(TESTS,),
        tests=("tests/raftd/scheduler/rules/test_job_limit.py",),
    ),
    Mutant(
        "count past waits for the job limit",
        "queue timeouts restart when the job's limit gains headroom",
        (Edit(CONCURRENCY, "max(deadline_ms, self.min_deadline_ms)", "deadline_ms"),),
        checks=(TESTS,),
        tests=("tests/raftd/scheduler/rules/test_job_limit.py",),
    ),
    Mutant(
        "ignore the memory reserved by running tasks",
        "a node is never overcommitted",
        (
            Edit(
                "raftd/scheduler/state/capacity.py", "        self.memory_mib -= resources.reserved_mib\n", ""
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=(
            "tests/raftd/scheduler/planning/test_resource_requests.py",
            "tests/raftd/scheduler/planning/test_named_limits.py",
        ),
    ),
    Mutant(
        "retain the last run of a cancelled schedule",
        "only an active schedule exempts a run from expiry",
        (Edit("raftd/scheduler/state/expiry.py", "is None or task.state.terminal else", "is None else"),),
        checks=(TESTS,),
        tests=(
            "tests/raftd/leader/test_due_schedules.py",
            "tests/raftd/leader/test_schedule_lifecycle.py",
        ),
    ),
    Mutant(
        "count a batch of tasks as one user of a limit",
        "a concurrency limit exists as long as any task uses it",
        (Edit(INDEXES, "task.spec.resources, count)", "task.spec.resources, 1)"),),
        checks=(TESTS,),
        tests=(
            "tests/raftd/scheduler/planning/test_resource_requests.py",
            "tests/raftd/scheduler/planning/test_named_limits.py",
        ),
    ),
)

JOB_CONTROL = (
    Mutant(
        "place a paused task",
        "a paused task gets no attempt, even if the leader has planned one before the pause",
        (Edit(ATTEMPTS, "if task.spec.paused:", "if False:"),),
        checks=(TESTS,),
        tests=("tests/raftd/scheduler/rules/test_pause_priority.py",),
    ),
)

RETRIES = (
    Mutant(
        "retry a successful task",
        "success is final",
        (Edit(RETRY, "if target.state is TaskState.SUCCEEDED:", "if False:"),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "requeue a dependent without its overrides",
        "overrides apply whichever retry requeues the task",
        (Edit(RETRY, "find_overrides(task_id, job)", "find_overrides(task_id, job) if is_target else ()"),),
        checks=(TESTS,),
        tests=OVERRIDE_TESTS,
    ),
    Mutant(
        "apply another retry's overrides under format 8",
        "old and new members compute the same state",
        (Edit(RETRY, "self._ctx.state.follows(Rule.OVERLAPPING_RETRIES_COMBINE_OVERRIDES)", "True"),),
        checks=(TESTS,),
        tests=OVERRIDE_TESTS,
    ),
    Mutant(
        "reject late overrides under format 8",
        "old and new members compute the same state",
        (Edit(OVERRIDES, "state.follows(Rule.OVERRIDES_MUST_TAKE_EFFECT)", "True"),),
        checks=(TESTS,),
        tests=OVERRIDE_TESTS,
    ),
    Mutant(
        "count reused uploads under format 8",
        "old and new members compute the same state",
        (Edit(RETRY, "self._ctx.state.follows(Rule.RETRY_COUNTS_UNCHANGED_FILES)", "True"),),
        checks=(TESTS,),
        tests=OVERRIDE_TESTS,
    ),
    Mutant(
        "retry with the old file",
        "a retry replaces the uploads that it names",
        (Edit(OVERRIDES, "digests.get(without_index(name), digest)", "digest"),),
        checks=(TESTS,),
        tests=OVERRIDE_TESTS,
    ),
    Mutant(
        "accept a retry that replaces nothing",
        "overrides that cannot take effect are rejected",
        (
            Edit(
                OVERRIDES,
                "not any(group.count and _reaches(command, group.state) for group in outdated)",
                "False",
            ),
        ),
        checks=(TESTS,),
        tests=OVERRIDE_TESTS,
    ),
    Mutant(
        "omit files from a retry's digest",
        "a request id identifies one request",
        (Edit("raftd/scheduler/rules/request_ids.py", "memory_mib, *files,", "memory_mib,"),),
        checks=(TESTS,),
        tests=OVERRIDE_TESTS,
    ),
    Mutant(
        "keep a completed retry's files pinned",
        "a retry pins its files only until it is complete",
        (Edit(RETRY, "state.delete_retry(self._pending)", "del state.retries[request_id]"),),
        checks=(TESTS,),
        tests=OVERRIDE_TESTS,
    ),
    Mutant(
        "requeue without a budget",
        "one entry requeues at most array_window tasks",
        (Edit(RETRY, "self._batch.task_budget -= 1", "pass"),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "leave a retry to its client",
        "a retry completes on an idle cluster",
        (Edit("raftd/scheduler/planning/planner.py", "commands.append(ContinueRetries())", "pass"),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "retry a job without its unmaterialized tasks",
        "a retry includes tasks that were never created",
        (Edit(RETRY, "worklist.append(target.first_unmaterialized_id)", "pass"),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "requeue unmaterialized siblings",
        "retrying one task restarts no sibling",
        (Edit(RETRY, "job.unmaterialized_cancelled and not is_target", "job.unmaterialized_cancelled"),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "requeue a graph in id order",
        "a task is requeued after its dependencies",
        (Edit(RETRY, "if job is None or job.kind:", "if True:"),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "hide evicted tasks from a retry",
        "a retry reports the tasks that it cannot requeue",
        (Edit(RETRY, "            self._count_evicted()\n", ""),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "requeue another owner's dependent",
        "a retry starts only its owner's tasks",
        (Edit(RETRY, "source.spec.owner != self._pending.owner", "False"),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "keep the failure count across a retry",
        "a retry has a fresh failure budget",
        (Edit(RETRY, "        failures=0,\n", ""),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "stop a retried job for old failures",
        "only a new failure triggers max_failures",
        (Edit("raftd/scheduler/rules/state_machine.py", "if has_new_failure:", "if True:"),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
    Mutant(
        "drop pending retries from snapshots",
        "a retry survives a restart",
        (Edit("raftd/scheduler/state/replicated.py", "tuple(self.retries.values())", "()"),),
        checks=(TESTS,),
        tests=RETRY_TESTS,
    ),
)

CRASH_RULES = "raftd/scheduler/rules/crashes.py"
THROTTLE = "raftd/scheduler/planning/throttle.py"
CRASH_TESTS = (
    "tests/raftd/scheduler/rules/test_crashes.py",
    "tests/raftd/scheduler/planning/test_throttle.py",
)

CRASHES = (
    Mutant(
        "treat SIGKILL as a deterministic crash",
        "external signals keep the crash limit",
        (Edit(CRASH_RULES, " and not reason.has_signal(_EXTERNAL_SIGNALS)", ""),),
        checks=(TESTS,),
        tests=CRASH_TESTS,
    ),
    Mutant(
        "keep the OOM limit after another kill",
        "each uncharged OOM kill lowers the victim's limit",
        (Edit(CRASH_RULES, "previous.max_tasks // 2", "previous.max_tasks"),),
        checks=(TESTS,),
        tests=CRASH_TESTS,
    ),
    Mutant(
        "count blocked tasks toward the OOM limit",
        "nested calls cannot deadlock a throttled machine",
        (Edit(THROTTLE, " if task_id not in node.waiting", ""),),
        checks=(TESTS,),
        tests=CRASH_TESTS,
    ),
    Mutant(
        "let every OOM limit cover all tasks",
        "one kill does not delay unrelated tasks",
        (Edit(THROTTLE, "self.exclusive_ms > 0", "True"),),
        checks=(TESTS,),
        tests=CRASH_TESTS,
    ),
    Mutant(
        "never wait for a larger machine",
        "an OOM victim reaches the largest machine before it fails",
        (Edit("raftd/scheduler/planning/machine_sizes.py", "if not could_fail or", "if True or"),),
        checks=(TESTS,),
        tests=CRASH_TESTS,
    ),
)

PARENTS = (
    Mutant(
        "keep the calls of a failed parent",
        "a nested call ends with its parent",
        (Edit(ATTEMPTS, "if state.indexes.children:", "if False:"),),
        checks=DEFAULT_CHECKS,
        tests=PARENT_TESTS,
    ),
    Mutant(
        "keep a call that arrives after its parent has failed",
        "a call belongs to the attempt that made it",
        (Edit(CREATION, "if spec.parent_attempt:", "if False:"),),
        checks=DEFAULT_CHECKS,
        tests=PARENT_TESTS,
    ),
    Mutant(
        "start a call whose parent has failed",
        "an orphan cannot start",
        (
            Edit(
                ATTEMPTS, "if state.failed_parents and task.spec.parent in state.failed_parents:", "if False:"
            ),
        ),
        checks=(TESTS,),
        tests=PARENT_TESTS,
    ),
    Mutant(
        "omit failed parents from snapshots",
        "orphans are still cancelled after a restart",
        (Edit("raftd/scheduler/state/replicated.py", "tuple(sorted(self.failed_parents))", "()"),),
        checks=(TESTS,),
        tests=PARENT_TESTS,
    ),
    Mutant(
        "keep a retried call tied to its parent",
        "a retry detaches a nested call",
        (Edit(RETRY, "parent_attempt=0,", ""),),
        checks=(TESTS,),
        tests=PARENT_TESTS,
    ),
    Mutant(
        "cancel the calls of a successful parent",
        "a successful attempt may leave calls running",
        (Edit("raftd/scheduler/rules/parents.py", "(None, AttemptOutcome.SUCCEEDED)", "(None,)"),),
        checks=DEFAULT_CHECKS,
        tests=PARENT_TESTS,
    ),
)

BACKGROUND_JOBS = (
    Mutant(
        "compare a job's pickle instead of its fingerprint",
        "a repeat from any process is a duplicate",
        (Edit("raftd/codec/api.py", "if submission.fingerprint:", "if False:"),),
        checks=(TESTS,),
        tests=BACKGROUND_TESTS,
    ),
)

MUTANTS = (
    *DEPENDENCIES_AND_QUEUE,
    *PREFETCHING,
    *OPERATIONS,
    *RESOURCE_REQUESTS,
    *JOB_CONTROL,
    *RETRIES,
    *CRASHES,
    *PARENTS,
    *BACKGROUND_JOBS,
)

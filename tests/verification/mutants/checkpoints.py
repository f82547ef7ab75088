"""Mutants that let a task restore a stale checkpoint, or none."""

from __future__ import annotations

from tests.verification.mutants.mutant import SIMULATOR, TESTS, Edit, Mutant

RULES = "raftd/scheduler/rules/checkpoints.py"
DEFAULT_CHECKS = (SIMULATOR, TESTS)
RULE_TESTS = ("tests/raftd/scheduler/rules/test_checkpoints.py",)

MUTANTS = (
    Mutant(
        "accept a checkpoint with a stale token",
        "only the current attempt saves",
        (Edit(RULES, " or attempt.token != command.token:", ":"),),
        checks=DEFAULT_CHECKS,
        tests=RULE_TESTS,
    ),
    Mutant(
        "accept a checkpoint with a lower save number",
        "of two overlapping saves, the older never wins",
        (Edit(RULES, ">= (attempt.number, command.number):", "== (attempt.number, command.number):"),),
        checks=DEFAULT_CHECKS,
        tests=RULE_TESTS,
    ),
    Mutant(
        "assign an attempt without its checkpoint",
        "every later attempt gets the latest checkpoint",
        (Edit("raftd/scheduler/reads/queries.py", "checkpoint=task.checkpoint,", "checkpoint=None,"),),
        checks=DEFAULT_CHECKS,
        tests=RULE_TESTS,
    ),
    Mutant(
        "do not pin a checkpoint",
        "a checkpoint is retained until its task succeeds",
        (
            Edit(
                "raftd/scheduler/state/indexes.py",
                "keys += [blob_key(ref.digest) for ref in task.checkpoint.refs]",
                "pass",
            ),
        ),
        checks=DEFAULT_CHECKS,
        tests=RULE_TESTS,
    ),
    Mutant(
        "do not renew checkpoints during a backup",
        "a backup has the checkpoints of its frozen state",
        (
            Edit(
                "raftd/backup/create.py",
                "self._keep_replicas(checkpoints.values())",
                "self._keep_replicas(())",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/backup/test_checkpoints.py",),
    ),
)

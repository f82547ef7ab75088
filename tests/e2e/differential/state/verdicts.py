"""Judges each call's result by those of process pools, and explains the differences that remain."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any

from tests.e2e.differential.state.programs import KINDS, Program, Step, Variable
from tests.e2e.differential.state.runs import Runs


class Verdict(Enum):
    RIGHT = (
        "a forking pool's result; for the APIs other than executors, that of a pool with the current value"
    )
    RESTARTED = "an executor's result, or an open file, is that of a pool that started later"
    REWOUND = "a generator repeats a number"
    STALE = "the result of a pool that missed a change"
    IMPOSSIBLE = "no pool's result: it mixes two states, or has lost one"


@dataclass(frozen=True)
class Call:
    """A call's outcome.

    Attributes:
        number: its index in the program's steps.
        pools: the result of each pool that could have run it, by the step at which that started (``run_on_pools``).
        warnings: all that the program had received when the result arrived.
        is_repeat: whether the same processes have returned this result for this object before; for an unseeded
            generator, any processes.
    """

    program: Program
    number: int
    result: Any
    pools: dict[int, Any]
    warnings: list[str]
    is_repeat: bool

    @property
    def step(self) -> Step:
        return self.program.steps[self.number]

    @property
    def variable(self) -> Variable:
        return self.program.variables[self.step.variable]

    @property
    def is_random(self) -> bool:
        return self.variable.kind.endswith("generator")

    @property
    def refers_to_object(self) -> bool:
        return self.variable.is_global_of(self.step.code)

    @property
    def changed_at(self) -> int:
        """The step that last changed the object's setting, or -1. Drawing a number does not."""
        changes = [
            number
            for number, step in enumerate(self.program.steps[: self.number])
            if step.action == "change" and step.variable == self.step.variable
        ]
        has_setting = self.variable.kind != "drawn generator" and KINDS[self.variable.kind].change != "pass"
        return changes[-1] if changes and has_setting else -1

    @property
    def first_call(self) -> int:
        """The step of the first call that shares processes with this one."""
        return min(self.pools.keys() - {-1})

    @property
    def matching_pools(self) -> list[int]:
        return [start for start, result in self.pools.items() if result == self.result]

    @property
    def verdict(self) -> Verdict:
        if self.variable.kind == "unseeded generator":
            return Verdict.REWOUND if self.is_repeat else Verdict.RIGHT
        starts = self.matching_pools
        if not starts:
            return Verdict.IMPOSSIBLE
        if self.is_random and self.is_repeat:
            return Verdict.REWOUND
        is_current = max(starts) >= self.changed_at
        if self.step.api != "executor" and self.variable.kind != "open file":
            return Verdict.RIGHT if is_current else Verdict.STALE
        if not is_current and (self.refers_to_object or max(starts) < self.first_call):
            return Verdict.STALE
        return Verdict.RIGHT if min(starts) <= self.first_call else Verdict.RESTARTED

    @property
    def is_silent_difference(self) -> bool:
        """A warning excuses a result only if it names the object. One about a restart excuses only the restart."""
        if self.verdict is Verdict.RIGHT:
            return False
        if self.verdict is Verdict.RESTARTED:
            reasons = (
                "start over",
                f"generator {self.variable.path}",
            )  # its state can arrive after the first call
            return not any(reason in text for reason in reasons for text in self.warnings)
        return not any(
            self.variable.name in text and ("start over" not in text or "generator" in text)
            for text in self.warnings
        )

    @property
    def misses_current_value(self) -> bool:
        """Whether it missed a change that must arrive, which no warning excuses."""
        if self.variable.kind == "rebound generator":
            return self.refers_to_object and self.verdict is Verdict.STALE
        must_arrive = self.refers_to_object or self.variable.kind == "environment"
        return must_arrive and self.result[0] != self.pools[max(self.pools)][0]

    @property
    def cause(self) -> str:
        """The known cause of a silent difference, or ""."""
        return next((cause for cause, applies in CAUSES.items() if applies(self)), "")

    def __str__(self) -> str:
        return (
            f"seed {self.program.seed}, step {self.number}, {self.step.api}: {self.step.code}"
            f" ({self.variable.kind}, {self.variable.place}) is {self.verdict.name}: {self.result}; pools: {self.pools}"
        )


def _is_environment_in_executor(call: Call) -> bool:
    is_open = call.step.api == "executor" and call.changed_at > call.first_call
    return call.variable.kind == "environment" and is_open


def _is_sent_late(call: Call) -> bool:
    """Whether the result is that of a pool that started before the first call that carried the object."""
    earlier = call.program.steps[call.first_call : min(call.matching_pools, default=0)]
    was_sent = any(
        step.action == "call"
        and step.variable == call.variable.name
        and call.variable.is_global_of(step.code)
        for step in earlier
    )
    return call.verdict is Verdict.RESTARTED and not was_sent


def _is_unchecked(call: Call) -> bool:
    """Whether a call reads an object through its module, and the client has taken no snapshot since the change."""
    before, since = (
        call.program.steps[: call.changed_at],
        call.program.steps[call.changed_at : call.number + 1],
    )
    has_snapshot = any(step.api == "joblib" or (step.action == "run" and not step.variable) for step in since)
    if call.variable.kind != "large" and any(map(call.variable.is_global_of, call.variable.readers)):
        has_snapshot |= not call.is_random  # a client checks the objects that every call carries
    has_snapshot |= call.variable.kind == "decimal context"
    has_snapshot |= call.step.api == "executor" or not any(step.api for step in before)
    return call.verdict is Verdict.STALE and not call.refers_to_object and not has_snapshot


def _is_data_in_executor(call: Call) -> bool:
    return call.variable.kind == "package data" and call.changed_at > call.first_call


CAUSES: dict[str, Callable[[Call], bool]] = {
    "a script's open executor gets new environment variables in its old processes": _is_environment_in_executor,
    "a value travels with the first call that refers to it, not with the executor's first": _is_sent_late,
    "a module's state is checked only with the next snapshot": _is_unchecked,
    "an open executor keeps its package data": _is_data_in_executor,
}
"""Keep these consistent with ``docs/reference/python.md``."""


def judge(programs: list[Program], pool_runs: Runs, cluster_runs: Runs) -> list[Call]:
    """Return the calls of all programs."""
    return [call for run in zip(programs, pool_runs, cluster_runs, strict=True) for call in _iter_calls(*run)]


def _iter_calls(program: Program, pool_run: list[Any], cluster_run: list[Any]) -> Iterator[Call]:
    numbers = [number for number, step in enumerate(program.steps) if step.action == "call"]
    seen = []
    for number, pools, (result, warnings) in zip(numbers, pool_run, cluster_run, strict=True):
        first_call = pools[1][0]  # identifies the calls that share processes
        variable = program.variables[program.steps[number].variable]
        key = None if variable.kind == "unseeded generator" else first_call, variable, result
        yield Call(program, number, result, dict(pools), warnings, is_repeat=key in seen)
        seen.append(key)


def find_regressions(calls: list[Call], baseline: list[Call]) -> list[Call]:
    """Return the new silent differences for the objects that the baseline gets right, with or without restarts.

    This is stricter than comparing whole programs, few of which the baseline gets right.
    """
    wrong = {
        (call.program.seed, call.variable)
        for call in baseline
        if call.verdict not in (Verdict.RIGHT, Verdict.RESTARTED)
    }
    return [
        call
        for call, old in zip(calls, baseline, strict=True)
        if (call.program.seed, call.variable) not in wrong
        and call.is_silent_difference
        and call.verdict is not old.verdict
    ]


def summarize(calls: list[Call]) -> str:
    """Count the programs by outcome, and those with silent differences by verdict and cause."""
    seeds = {call.program.seed for call in calls}
    different = {call.program.seed for call in calls if call.verdict is not Verdict.RIGHT}
    causes = defaultdict(set)
    for call in calls:
        if call.is_silent_difference:
            causes[f"{call.verdict.name}, {call.cause or 'unexplained'}"].add(call.program.seed)
    silent = set().union(*causes.values())
    warned = {call.program.seed for call in calls if any("may not see" in text for text in call.warnings)}
    total = (
        f"{len(seeds)} programs: {len(seeds - different)} are right, {len(different - silent)} differ with a warning,"
        f" {len(silent)} differ silently. {len(warned - different)} of the right ones have a module warning"
    )
    rows = [f"{len(found):5} {cause}: seeds {sorted(found)}" for cause, found in sorted(causes.items())]
    return "\n".join([total, *rows])

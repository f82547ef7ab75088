"""Calls see the state that ``docs/reference/python.md`` promises, in generated programs.

To investigate a failure: ``python -m tests.e2e.differential.state show SEED``.
"""

import os
from typing import NamedTuple

import pytest

from tests.e2e.differential.state.programs import KINDS, generate
from tests.e2e.differential.state.runs import BASELINE, CI_SEEDS, read_baseline, run_on_cluster, run_on_pools
from tests.e2e.differential.state.verdicts import Call, Verdict, find_regressions, judge, summarize
from tests.support import EFFORT

FIRST_SEED = int(os.environ.get("TEST_FIRST_SEED", "0"))
"""``scripts/nightly state`` sets this to run new programs, also on the real baseline."""

SEEDS = range(FIRST_SEED, FIRST_SEED + 200) if FIRST_SEED else CI_SEEDS[: 35 * EFFORT]
"""The first 35 of the recorded programs cover every kind of object."""

pytestmark = [pytest.mark.requires(modules=["joblib"]), pytest.mark.timeout(20 * len(SEEDS))]


class Calls(NamedTuple):
    checkout: list[Call]
    baseline: list[Call]


@pytest.fixture(scope="module")
def calls() -> Calls:
    programs = list(map(generate, SEEDS))
    pools = run_on_pools(programs)
    baseline = run_on_cluster(programs, BASELINE) if FIRST_SEED else read_baseline(programs)
    return Calls(judge(programs, pools, run_on_cluster(programs)), judge(programs, pools, baseline))


def assert_none(calls: list[Call]) -> None:
    assert not calls, "\n".join(map(str, calls))


def test_no_right_program_becomes_wrong_without_a_warning(calls: Calls) -> None:
    assert_none(find_regressions(calls.checkout, calls.baseline))


def test_call_sees_the_current_value_of_what_it_refers_to(calls: Calls) -> None:
    assert_none([call for call in calls.checkout if call.misses_current_value])


def test_every_silent_difference_has_a_known_cause(calls: Calls) -> None:
    """This includes every result that mixes two states."""
    print(summarize(calls.checkout))
    assert_none([call for call in calls.checkout if call.is_silent_difference and not call.cause])


def test_programs_cover_every_kind_and_expose_the_bugs_of_the_baseline(calls: Calls) -> None:
    assert {call.variable.kind for call in calls.baseline} == KINDS.keys()
    assert {call.verdict for call in calls.baseline if not call.cause} >= {Verdict.STALE, Verdict.IMPOSSIBLE}

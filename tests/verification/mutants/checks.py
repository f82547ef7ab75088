"""Runs one check against the source tree in the current directory.

``campaign`` starts this module as a subprocess. It tries successive seeds until one fails, and reports the violated
invariant. It prints a JSON line for the result, and one before each seed so that ``campaign`` can tell which seed hung.
"""

from __future__ import annotations

import argparse
import faulthandler
import json
import re
import resource
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import raftd
from raftd.raft.types import InvariantViolation
from tests.raftd.raft.exploration import Bound, Exploration
from tests.raftd.raft.soak import soak
from tests.verification.mutants.mutant import EXPLORATION, SIMULATOR, SOAK, TESTS
from tests.verification.sim.plan import plan_of
from tests.verification.sim.world import run

SEED_LIMIT_S = 120
"""Per-seed timeout. Normal seeds take less than 12 s, so only an infinite loop reaches it."""
MEMORY_BYTES = 4 << 30
ALL_LEVELS = ("-m", "not check")
MESSAGE_CHARS = 500
BOUND = Bound(proposals=1, losses=0, crashes=0, states=60_000)
NOT_A_RULE = (NameError, ImportError, SyntaxError, AttributeError, TypeError)
"""Exceptions that indicate a faulty patch and do not count as a kill."""
_FAULTY_PATCH = re.compile(
    r"^(E +|[ |]*)(Name|Import|ModuleNotFound|Syntax|UnboundLocal|Attribute|Type)Error: (?!.*'NoneType').*",
    re.MULTILINE,
)
"""The same errors in pytest's output, including logged tracebacks. An unexpected None is a genuine kill."""
_INVARIANT = re.compile(r"([A-Z][A-Za-z]{4,}): ")


class Found(Exception):
    """A check has failed.

    Attributes:
        message: the error message.
    """

    def __init__(self, by: str, message: object = "") -> None:
        super().__init__(by)
        self.message = str(message)[:MESSAGE_CHARS]


class Mistaken(Exception):
    """The patch is not valid code."""


def main(words: list[str]) -> int:
    """Run one check. The last output line is its result."""
    parser = argparse.ArgumentParser()
    parser.add_argument("check")
    parser.add_argument("--seeds", type=int, nargs=2, default=(0, 1))
    parser.add_argument("--focus")
    parser.add_argument("paths", nargs="*")
    options = parser.parse_args(words)
    if Path(raftd.__file__).parent.parent != Path.cwd():
        raise RuntimeError(f"{raftd.__file__} would be checked, and not {Path.cwd()}")
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    tried = 0
    answer: dict[str, object] = {"by": None}
    try:
        for look in _looks(options.check, options.seeds, options.focus, options.paths):
            say({"tried": tried})
            faulthandler.dump_traceback_later(SEED_LIMIT_S if options.check != TESTS else 1800, exit=True)
            tried += 1
            look()
    except Found as found:
        answer = {"by": str(found), "message": found.message}
    except Mistaken as mistake:
        answer = {"mistake": str(mistake)}
    faulthandler.cancel_dump_traceback_later()
    say({"tried": tried, **answer})
    return 0


def say(line: dict[str, object]) -> None:
    """Print one line of JSON for the parent process."""
    print(json.dumps(line), flush=True)


def _looks(
    check: str, seeds: tuple[int, int], focus: str | None, paths: list[str]
) -> Iterator[Callable[[], None]]:
    if check == SIMULATOR:
        return (partial(_simulate, seed, focus) for seed in range(*seeds))
    if check == SOAK:
        return (partial(_soak, seed) for seed in range(*seeds))
    return iter((_explore,) if check == EXPLORATION else (partial(_test, paths),))


def _simulate(seed: int, focus: str | None) -> None:
    try:
        failure = run(plan_of(seed, focus)).failure
    except Exception as error:
        raise _named(error) from error
    if failure is not None:
        cause: BaseException | None = failure.__cause__
        if isinstance(cause, NOT_A_RULE):
            raise Mistaken(repr(cause))
        raise Found(failure.invariant, failure)


def _soak(seed: int) -> None:
    try:
        # Odd seeds change membership much more often.
        soak(seed // 2, busy=bool(seed % 2))
    except Exception as error:
        raise _named(error) from error


def _explore() -> None:
    try:
        Exploration(BOUND).run()
    except Exception as error:
        raise _named(error) from error


def _test(paths: list[str]) -> None:
    ran = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-x",
            "-q",
            "-p",
            "no:cacheprovider",
            "-p",
            "no:xdist",
            *ALL_LEVELS,
            *paths,
        ],
        capture_output=True,
        text=True,
        check=False,
    )
    if ran.returncode == 0:
        return
    failed = re.search(r"^FAILED (\S+?)(?:\[.*)?(?: - .*)?$", ran.stdout, re.MULTILINE)
    mistake = _FAULTY_PATCH.search(ran.stdout)
    if ran.returncode != 1 or failed is None or mistake is not None:
        raise Mistaken(mistake[0] if mistake else ran.stdout[-2000:] + ran.stderr[-500:])
    raise Found(failed[1], failed[0])


def _named(error: Exception) -> Exception:
    """Classify an exception as ``InvalidPatch``, or as ``CheckFailed`` with a short failure name."""
    if isinstance(error, NOT_A_RULE):
        return Mistaken(repr(error))
    named = _INVARIANT.match(str(error))
    if named is not None:
        return Found(named[1], error)
    if isinstance(error, InvariantViolation):
        return Found("CoreInvariants", error)
    if "does not heal" in str(error):
        return Found("RecoversInTime", error)
    if isinstance(error, AssertionError):
        return Found(f"“{str(error).splitlines()[0][:60] or 'assert'}”", error)
    return Found(type(error).__name__, error)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

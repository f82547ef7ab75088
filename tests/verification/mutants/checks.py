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
from tests.verification.mutants.mutant import EXPLORATION, SIMULATOR, SOAK
from tests.verification.sim.plan import generate_plan
from tests.verification.sim.world import run

SEED_TIMEOUT_S = 120
"""Per-seed timeout. Normal seeds take less than 12 s, so only an infinite loop reaches it."""
CHECK_TIMEOUT_S = 1800
MEMORY_BYTES = 4 << 30
ALL_LEVELS = ("-m", "not check")
MESSAGE_CHARS = 500
BOUND = Bound(terms=3, proposals=0, pre_vote=False)
PATCH_ERRORS = (NameError, ImportError, SyntaxError, AttributeError, TypeError)
"""Exceptions that indicate a faulty patch and do not count as a kill."""
_FAULTY_PATCH = re.compile(
    r"^(E +|[ |]*)(Name|Import|ModuleNotFound|Syntax|UnboundLocal|Attribute|Type)Error: (?!.*'NoneType').*",
    re.MULTILINE,
)
"""The same errors in pytest's output, including logged tracebacks. An unexpected None is a genuine kill."""
_INVARIANT = re.compile(r"([A-Z][A-Za-z]{4,}): ")


class CheckFailed(Exception):
    """A check has failed.

    Attributes:
        message: the error message.
    """

    def __init__(self, name: str, message: object = "") -> None:
        super().__init__(name)
        self.message = str(message)[:MESSAGE_CHARS]


class InvalidPatch(Exception):
    """The patch is not valid code."""


def main(argv: list[str]) -> int:
    """Run one check. The last output line is its result."""
    parser = argparse.ArgumentParser()
    parser.add_argument("check")
    parser.add_argument("--seeds", type=int, nargs=2, default=(0, 1))
    parser.add_argument("--focus")
    parser.add_argument("paths", nargs="*")
    options = parser.parse_args(argv)
    if Path(raftd.__file__).parent.parent != Path.cwd():
        raise RuntimeError(f"raftd was imported from {raftd.__file__} instead of {Path.cwd()}")
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))

    seed_count = 0
    result: dict[str, object] = {"by": None}
    try:
        for trial in _build_trials(options.check, options.seeds, options.focus, options.paths):
            emit({"tried": seed_count})
            faulthandler.dump_traceback_later(
                SEED_TIMEOUT_S if options.check in (SIMULATOR, SOAK) else CHECK_TIMEOUT_S, exit=True
            )
            seed_count += 1
            trial()
    except CheckFailed as failure:
        result = {"by": str(failure), "message": failure.message}
    except InvalidPatch as patch_error:
        result = {"patch_error": str(patch_error)}
    faulthandler.cancel_dump_traceback_later()
    emit({"tried": seed_count, **result})
    return 0


def emit(line: dict[str, object]) -> None:
    """Print one line of JSON for the parent process."""
    print(json.dumps(line), flush=True)


def _build_trials(
    check: str, seeds: tuple[int, int], focus: str | None, paths: list[str]
) -> Iterator[Callable[[], None]]:
    if check == SIMULATOR:
        return (partial(_simulate, seed, focus) for seed in range(*seeds))
    if check == SOAK:
        return (partial(_soak, seed) for seed in range(*seeds))
    if check == EXPLORATION:
        return iter([_explore])
    return iter([partial(_run_pytest, paths)])


def _simulate(seed: int, focus: str | None) -> None:
    try:
        failure = run(generate_plan(seed, focus)).failure
    except Exception as error:
        raise _classify_error(error) from error
    if failure is not None:
        cause: BaseException | None = failure.__cause__
        if isinstance(cause, PATCH_ERRORS):
            raise InvalidPatch(repr(cause))
        raise CheckFailed(failure.invariant, failure)


def _soak(seed: int) -> None:
    try:
        # Odd seeds change membership much more often.
        soak(seed // 2, busy=bool(seed % 2))
    except Exception as error:
        raise _classify_error(error) from error


def _explore() -> None:
    try:
        Exploration(BOUND).run()
    except Exception as error:
        raise _classify_error(error) from error


def _run_pytest(paths: list[str]) -> None:
    process = subprocess.run(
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
    if process.returncode == 0:
        return
    failed = re.search(r"^FAILED (\S+?)(?:\[.*)?(?: - .*)?$", process.stdout, re.MULTILINE)
    patch_error = _FAULTY_PATCH.search(process.stdout)
    if process.returncode != 1 or failed is None or patch_error is not None:
        raise InvalidPatch(patch_error[0] if patch_error else process.stdout[-2000:] + process.stderr[-500:])
    raise CheckFailed(failed[1], failed[0])


def _classify_error(error: Exception) -> Exception:
    """Classify an exception as ``InvalidPatch``, or as ``CheckFailed`` with a short failure name."""
    if isinstance(error, PATCH_ERRORS):
        return InvalidPatch(repr(error))
    match = _INVARIANT.match(str(error))
    if match is not None:
        return CheckFailed(match[1], error)
    if isinstance(error, InvariantViolation):
        return CheckFailed("CoreInvariants", error)
    if isinstance(error, AssertionError):
        return CheckFailed(f"“{str(error).splitlines()[0][:60] or 'assert'}”", error)
    return CheckFailed(type(error).__name__, error)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

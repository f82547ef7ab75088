"""Parsers for task option values, such as ``--array 0-99%4`` and ``--backoff exp:1s..60s``."""

import re
from collections.abc import Iterable
from itertools import chain
from pathlib import Path

from raftctl.base.durations import parse_duration_ms
from raftctl.cli.input_files import read_file, read_stdin
from raftctl.client.models import Backoff
from raftctl.client.submission import Submission
from raftctl.errors import UsageError
from raftd.errors import InvalidRequest
from raftd.spec.arrays import ArrayRange
from raftd.spec.resources import new_resources

_INDEXES_PATTERN = r"(?a)(\d{1,18})(?:-(\d{1,18})(?::0*([1-9]\d{0,17}))?)?"
_MAX_INDEXES = 1_000_000
"""Bounds raftctl's memory use. The cluster's own limit is lower."""
_BACKOFF_PATTERN = r"exp:(.+?)\.\.(.+)"


def parse_pair(option: str, text: str) -> tuple[str, str]:
    """Parse ``K=V``."""
    key, equals, value = text.partition("=")
    if not equals or not key:
        raise UsageError(f"invalid {option} {text!r}: expected K=V", f"{option} NAME=VALUE")
    return key, value


def read_input(path: str, timeout_s: float | None = None, *, max_bytes: int | None = None) -> bytes:
    """Return the contents of a file, or of standard input for ``-``."""
    return read_stdin(timeout_s) if path == "-" else read_file(Path(path), timeout_s, max_bytes=max_bytes)


def parse_array(text: str | None, max_failures: int, max_running: int = 0) -> ArrayRange | None:
    """Parse array indexes (``0-63``, ``4,8,15``, ``1-9:2``) with an optional concurrency limit (``%4``).

    `max_running` is the same limit from ``--max-running``, or 0 if unset.
    """
    if text is None:
        for option, value in (("--max-failures", max_failures), ("--max-running", max_running)):
            if value:
                raise UsageError(f"{option} requires a job array", "add --array 0-63, or --each NAME=A,B,C")
        return None
    indexes, percent, limit = text.partition("%")
    ranges = [_parse_indexes(text, part) for part in indexes.split(",")]
    if percent and not (limit.isdecimal() and 0 < int(limit) <= _MAX_INDEXES):
        raise UsageError(f"invalid --array '{text}': expected a task count after %", "--array 0-99%4")
    if percent and max_running:
        raise UsageError(f"--max-running cannot be used with %{limit} in --array", f"--array {indexes}")
    max_running = int(limit or max_running)
    [first, *rest] = ranges
    # A contiguous range takes little memory, so leave its size check to the cluster.
    if not rest and first.step == 1:
        return ArrayRange(first[0], first[-1], max_failures, max_running=max_running)
    if sum(map(len, ranges)) > _MAX_INDEXES:
        raise UsageError(f"--array {text} has more than {_MAX_INDEXES} indexes", "submit it in parts")
    return ArrayRange.of(chain.from_iterable(ranges), max_failures=max_failures, max_running=max_running)


def _parse_indexes(text: str, part: str) -> range:
    """Parse one item of an index list: ``7``, ``0-63`` or ``1-9:2``."""
    match = re.fullmatch(_INDEXES_PATTERN, part)
    indexes = range(int(match[1]), int(match[2] or match[1]) + 1, int(match[3] or 1)) if match else None
    if not indexes:
        raise UsageError(
            f"invalid --array '{text}': expected indexes or ranges", "--array 0-63, 4,8,15 or 1-9:2"
        )
    return indexes


def parse_backoff(text: str | None) -> Backoff | None:
    """Parse ``exp:1s..60s``, the initial and maximum retry delay. None selects the cluster default."""
    if text is None:
        return None
    match = re.fullmatch(_BACKOFF_PATTERN, text)
    if match is None:
        raise UsageError(f"invalid --backoff '{text}': expected exp:MIN..MAX", "--backoff exp:1s..60s")
    first_ms, max_ms = parse_duration_ms(match[1]), parse_duration_ms(match[2])
    if not 0 < first_ms <= max_ms:
        raise UsageError(f"invalid --backoff '{text}': expected 0 < MIN <= MAX", "--backoff exp:1s..60s")
    return Backoff(first_ms, max_ms)


def parse_optional_s(text: str) -> float:
    """Parse a duration such as ``5m`` into seconds. An empty string yields 0: no limit or no delay."""
    return parse_duration_ms(text) / 1000 if text else 0.0


def parse_grace_s(text: str) -> float:
    """Parse a grace period. An empty string yields 0, the node's default, so ``0s`` is rounded up to 1 ms."""
    return max(0.001, parse_optional_s(text)) if text else 0.0


def parse_limits(specs: Iterable[str]) -> dict[str, int]:
    """Parse concurrency limits such as ``db=2``."""
    limits: dict[str, int] = {}
    for text in specs:
        name, _, count = text.partition("=")
        if not re.fullmatch(r"[0-9]{1,18}", count) or limits.setdefault(name, int(count)) != int(count):
            raise UsageError(
                f"invalid --limit {text!r}: expected NAME=N, with one N per name", "--limit db=2"
            )
    return limits


def check_resources(submission: Submission) -> None:
    """Raise UsageError for invalid memory, GPU or limit requests, before any file is uploaded."""
    try:
        new_resources(submission.mem, submission.gpus, submission.limits)
    except InvalidRequest as error:
        raise UsageError(error.message, error.hint, error.parameter) from None

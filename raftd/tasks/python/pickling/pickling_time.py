"""Warns about a variable that is slow to pickle for call after call.

The times are CPU seconds for computing its stamp. Pickling it for the call and unpickling it each take about as long.
"""

from __future__ import annotations

_ALLOWANCE_S = 0.0005  # per call, so that a small variable never adds up
_MAX_SAMPLE_S = 0.025  # a few calls never warn, nor does an import or a garbage collection
_WARNING_S = 0.4

_WARNING = (
    "%s is pickled again for every call, which has taken over %.1f s so far\n"
    "try: executor.map(FUNCTION, ITEMS) without chunksize, which pickles it once; "
    "or load it in a function with @functools.cache; or do more work per call"
)

_totals_s: dict[str, float] = {}


def record(name: str, label: str, owner: str, elapsed_s: float) -> None:
    """Add to a variable's total, and warn once at the limit. `label` is a template for its name and owner."""
    key = name or owner  # a closure has no name
    total_s = _totals_s.get(key, 0.0)
    if total_s > _WARNING_S:
        return
    total_s = _totals_s[key] = max(0.0, total_s + min(elapsed_s, _MAX_SAMPLE_S) - _ALLOWANCE_S)
    if total_s > _WARNING_S:
        import logging  # lazy: it would slow down every interpreter's startup

        logging.getLogger("raftctl").warning(_WARNING, label.format(name, owner), _WARNING_S)

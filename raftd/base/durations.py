"""Parses and formats durations such as ``500ms``, ``1h30m`` and ``01:30:00``. A bare number means seconds."""

import re

from raftd.errors import ConfigError

_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_PART = r"(?a)(\d+(?:\.\d+)?)(ms|[smhd])"
_BARE = r"(?a)\d+(?:\.\d+)?"
_CLOCK = r"(?a)(?:(?P<d>\d+)-)?(?P<h>\d+):(?P<m>[0-5]?\d)(?::(?P<s>[0-5]?\d))?"
"""Slurm's ``HH:MM:SS`` and ``D-HH:MM[:SS]``."""

MAX_MS = 366 * _UNIT_MS["d"]


def parse_duration_ms(text: str) -> int:
    """Parse a duration into milliseconds.

    Raises:
        ConfigError: the duration is malformed or longer than a year.
    """
    stripped = text.strip().lower()
    if re.fullmatch(_BARE, stripped):
        total = float(stripped) * 1000
    elif clock := re.fullmatch(_CLOCK, stripped):
        if not clock["d"] and not clock["s"]:  # minutes in Slurm, hours in LSF
            first, second = clock["h"], clock["m"]
            raise ConfigError(f"ambiguous duration {text!r}", f"{first}m{second}s, or {first}h{second}m")
        total = sum(float(number) * _UNIT_MS[unit] for unit, number in clock.groupdict("0").items())
    else:
        parts = re.findall(_PART, stripped)
        if not parts or "".join(number + unit for number, unit in parts) != stripped:
            raise ConfigError(f"invalid duration {text!r}", "500ms, 10s, 5m, 1h30m, or a number of seconds")
        total = sum(float(number) * _UNIT_MS[unit] for number, unit in parts)
    if total > MAX_MS:
        raise ConfigError(f"{text!r} is longer than a year", "a shorter duration")
    return max(1, round(total)) if total else 0  # zero often means "unlimited"


def format_duration(ms: int) -> str:
    """Format a duration with at most two units: ``850ms``, ``4.2s``, ``3m05s``, ``5d3h``."""
    if ms < 1_000:
        return f"{max(ms, 0)}ms"
    if ms < 10_000:
        return f"{ms // 100 / 10:.1f}s"
    seconds = ms // 1_000
    if seconds < 60:
        return f"{seconds}s"
    if seconds < 3_600:
        return f"{seconds // 60}m{seconds % 60:02d}s"
    minutes = seconds // 60
    if minutes < 24 * 60:
        return f"{minutes // 60}h{minutes % 60:02d}m"
    hours = minutes // 60
    return f"{hours // 24}d{hours % 24}h"

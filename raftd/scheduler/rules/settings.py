"""SetSettings and UseFormat: replicated cluster settings and the state format version."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from msgspec.structs import replace

from raftd.scheduler.state.commands import SetSettings, UseFormat
from raftd.scheduler.state.replicated import ApplyContext
from raftd.scheduler.state.replies import ClusterChange, Rejection, Reply, SettingsUpdated
from raftd.scheduler.state.rule_formats import Rule
from raftd.spec.settings import Placement, Settings

_DAY_MS = 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class SettingRange:
    """A setting's inclusive range.

    Attributes:
        up_only: if not empty, why the setting cannot be lowered.
        down_only: if not empty, why the setting cannot be raised.
    """

    minimum: int
    maximum: int
    up_only: str = ""
    down_only: str = ""


SETTING_RANGES: Mapping[str, SettingRange] = MappingProxyType(
    {
        "max_args_bytes": SettingRange(1_024, 1024 * 1024),
        "max_queue": SettingRange(1, 10_000_000),
        "array_window": SettingRange(1, 20_000),
        "request_retention_ms": SettingRange(
            60_000,
            30 * _DAY_MS,
            down_only="older request ids were already evicted, so a resent request would run twice",
        ),
        "max_finished_tasks": SettingRange(0, 10_000_000),
        "task_retention_ms": SettingRange(1_000, 10 * 365 * _DAY_MS),
        "crash_limit": SettingRange(1, 1_000),
        "lease_ms": SettingRange(
            300, 600_000, up_only="nodes still hold leases of this length, so their tasks could run twice"
        ),
        "ageing_ms": SettingRange(0, 365 * _DAY_MS),
        "placement": SettingRange(min(Placement), max(Placement)),
        "max_dependencies": SettingRange(0, 10_000),
        "max_graph_tasks": SettingRange(1, 20_000),
        "prefetch_depth": SettingRange(0, 1_024),
        # An input must survive between its upload and the submission that references it.
        "blob_retention_ms": SettingRange(60_000, 10 * 365 * _DAY_MS),
        "client_timeout_ms": SettingRange(1_000, 365 * _DAY_MS),
        "max_queue_bytes": SettingRange(1, 1 << 50),
        "max_queue_memory_bytes": SettingRange(1, 1 << 40),
        "cordon_new_nodes": SettingRange(0, 1),
        "max_uncollected_tasks": SettingRange(1, 10_000_000),
        "max_uncollected_bytes": SettingRange(1, 1 << 60),
    }
)


def set_settings(ctx: ApplyContext, command: SetSettings) -> Reply:
    """Change settings atomically. Tasks already admitted are kept, even if they exceed the new limits."""
    state = ctx.state
    current = state.settings
    values: dict[str, Any] = {}
    for name, value in command.changes:
        rejection = guard_setting(name, value) or _validate_direction(current, name, value)
        if rejection is not None:
            return rejection
        values[name] = Placement(value) if name == "placement" else value
    updated = replace(current, **values)
    is_lowered = updated.blob_retention_ms < current.blob_retention_ms
    if is_lowered and state.follows(Rule.LOWERED_RETENTION_STARTS_ANEW):
        state.blob_retention_lowered_at_ms = ctx.now_ms
    if updated != current:
        state.change_settings(updated)
        assignments = (f"{name}={value}" for name, value in command.changes)
        ctx.cluster_changed(ClusterChange.SETTINGS, ", ".join(assignments))
    return SettingsUpdated()


def use_format(ctx: ApplyContext, command: UseFormat) -> Reply:
    """Upgrade the state format; never downgrade it. Idempotent."""
    ctx.state.format = max(ctx.state.format, command.format)
    return SettingsUpdated()


def guard_setting(name: str, value: int) -> Rejection | None:
    """Check that a setting exists and is in range. The rules rely on these ranges to bound their work."""
    bounds = SETTING_RANGES.get(name)
    if bounds is None:
        hint = f"one of {', '.join(SETTING_RANGES)}"
        return Rejection("invalid_request", f"unknown setting {name[:64]!r}", hint)
    if not bounds.minimum <= value <= bounds.maximum:
        return Rejection(
            "invalid_request", f"invalid {name} {value}: expected {bounds.minimum} to {bounds.maximum}"
        )
    return None


def _validate_direction(settings: Settings, name: str, value: int) -> Rejection | None:
    bounds = SETTING_RANGES[name]
    current: int = getattr(settings, name)
    if bounds.up_only and value < current:
        return Rejection("rejected", f"{name} is {current} and can only be raised: {bounds.up_only}")
    if bounds.down_only and value > current:
        return Rejection("rejected", f"{name} is {current} and can only be lowered: {bounds.down_only}")
    return None

"""``raftctl settings``: show and change cluster-wide settings."""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import Annotated

import typer
from rich.console import Group
from rich.text import Text

from raftctl import views
from raftctl.api.task_client import TaskClient
from raftctl.base.durations import format_duration, parse_duration_ms
from raftctl.base.hints import prog
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.client.nodes import Setting
from raftctl.errors import UsageError
from raftd.spec.settings import describe_settings

app = CommandGroup()


@app.command()
async def settings(
    options: GlobalOptions,
    client: TaskClient,
    changes: Annotated[
        list[str] | None, typer.Argument(metavar="NAME=VALUE", help="Settings to change.")
    ] = None,
) -> None:
    """Show or change cluster settings.

    Settings apply to all nodes. If any value is rejected, nothing changes.

    Examples:
      raftctl settings
      raftctl settings max_queue=10000 ageing_ms=5m
    """
    updates = dict(_parse_assignment(text) for text in changes or ())
    current = await client.admin.set_settings(updates) if updates else await client.admin.settings()
    descriptions = defaultdict(str, describe_settings())  # a newer cluster may have more settings
    rows = [
        views.data.dump_setting(setting) | {"description": descriptions[setting.name]} for setting in current
    ]
    shown = [setting for setting in current if not updates or setting.name in updates]
    blocks = (_render_setting(setting, descriptions[setting.name]) for setting in shown)
    output.emit(options, rows, [setting.name for setting in current], lambda: Group(*blocks))


def _parse_assignment(text: str) -> tuple[str, int]:
    name, equals, value = text.partition("=")
    if not equals:
        raise UsageError(
            f"invalid setting {text!r}: expected NAME=VALUE", f"{prog()} settings max_queue=10000"
        )
    if name == "placement" and not value.isdecimal():  # -o json prints the number
        policies = {"spread": 1, "binpack": 2}
        if value not in policies:
            raise UsageError(
                f"invalid placement {value!r}: expected spread or binpack",
                f"{prog()} settings placement=spread",
            )
        return name, policies[value]
    if value.isdecimal():
        return name, int(value)
    if name.endswith("_ms"):
        return name, parse_duration_ms(value)
    raise UsageError(f"invalid {name} {value!r}: expected a non-negative integer")


def _render_setting(setting: Setting, description: str) -> Group:
    """Render the value, its range and any different default, with the description below."""
    show = partial(_format_value, setting.name)
    details = f"{show(setting.min_value)}..{show(setting.max_value)}"
    if setting.value != setting.default_value:
        details = f"default {show(setting.default_value)}; {details}"
    assignment = f"{setting.name}={show(setting.value)}"
    return Group(Text.assemble((assignment, "bold"), (f"  ({details})", "dim")), Text(f"  {description}"))


def _format_value(name: str, value: int) -> str:
    if name == "placement":
        return {1: "spread", 2: "binpack"}.get(value, str(value))
    return format_duration(value) if name.endswith("_ms") and value else str(value)

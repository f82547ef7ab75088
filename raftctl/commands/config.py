"""``raftctl config``: show and change the defaults of the command line."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from raftctl.base.durations import parse_duration_ms
from raftctl.cli import output
from raftctl.cli.options import OutputFormat, invocation
from raftctl.discovery import defaults
from raftctl.discovery.choice import check_cluster_name
from raftctl.errors import UsageError

app = typer.Typer(add_completion=False)


@app.command(name="config")
def config_(
    ctx: typer.Context,
    changes: Annotated[
        list[str] | None, typer.Argument(metavar="NAME=VALUE", help="Set a default; NAME= removes it.")
    ] = None,
) -> None:
    """Show the defaults for --cluster, --output and --timeout, or change them.

    They are in a file, which `raftctl config -o json` names. An environment variable such as RAFTCTL_TIMEOUT overrides
    the file, and an option overrides both.

    Examples:
      raftctl config
      raftctl config cluster=test timeout=30s
      raftctl config output=
    """
    wanted = [_change(text) for text in changes or ()]
    for name, value in wanted:
        defaults.write_setting(name, value)
    asked = invocation(ctx)
    found = {name: defaults.setting(name) for name in defaults.NAMES}

    def draw() -> Any:
        from raftctl.views import style

        table = style.table("Defaults", "NAME", "VALUE", "FROM", "DESCRIPTION")
        for name, one in found.items():
            source = "" if one is None else one.source if one.source.isupper() else "file"
            table.add_row(name, "-" if one is None else one.value, source, defaults.NAMES[name])
        return table

    values = {
        name: None if one is None else {"value": one.value, "source": one.source}
        for name, one in found.items()
    }
    output.emit(asked, {"file": str(defaults.config_file()), **values}, found, draw)


def _change(text: str) -> tuple[str, str]:
    """Read ``NAME=VALUE``. Raises UsageError if the value is not valid."""
    name, equals, value = text.partition("=")
    if not equals:
        raise UsageError(f"{text!r} is not of the form NAME=VALUE", "raftctl config cluster=test")
    defaults.check_name(name)
    if value and name == "cluster":
        check_cluster_name(value)
    elif value and name == "timeout":
        parse_duration_ms(value)
    elif value and value not in set(OutputFormat):
        raise UsageError(f"{value!r} is not an output format", f"one of: {', '.join(OutputFormat)}")
    return name, value

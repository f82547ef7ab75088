"""What we assume about typer, which has no upper bound. Run with ``LATEST_TYPER=1`` to test the newest release.

Typer documents that its command and group classes can be replaced, but not their members, which it took from click.
"""

from __future__ import annotations

import shlex
from typing import Any

import pytest
import typer
from typer.core import TyperCommand, TyperGroup

from raftctl.cli import parse_errors, root
from raftd.errors import ExitCode
from tests.raftctl.cli import hint_validation
from tests.raftctl.cli.invocation import invoke

UNDOCUMENTED_MEMBERS = {
    "command": "allow_interspersed_args context_settings epilog format_options get_params help invoke make_context "
    "make_parser params parse_args rich_markup_mode",
    "group": "commands format_options get_command list_commands parse_args resolve_command",
    "context": "allow_extra_args command_path find_root get_help get_parameter_source info_name parent",
    "option": "get_help_record hidden is_flag metavar opts param_type_name rich_help_panel secondary_opts",
    "formatter": "section write_dl",
}
"""The members that we call, read, set or override. If typer renamed an overridden one, nothing else would say so."""

TYPER_ERRORS = {
    "cluster up --nods 3": "cluster up --nodes 3",
    "task info": "task info --help",
    "cluster up -n five": "cluster up --help",
}
"""Maps command lines that typer rejects to our suggestion."""

OWN_ERRORS = {
    "versoin": "version",
    "task lst": "task list",
    "status t3": "status --help",
    "task": "task --help",
}


@pytest.mark.parametrize("owner", UNDOCUMENTED_MEMBERS)
def test_typer_has_the_undocumented_members_that_we_use(owner: str) -> None:
    command = TyperCommand("command")
    context = typer.Context(command)
    instances = {
        "command": command,
        "group": TyperGroup(),
        "context": context,
        "option": root.get_root().params[0],
        "formatter": context.make_formatter(),
    }
    missing = [name for name in UNDOCUMENTED_MEMBERS[owner].split() if not hasattr(instances[owner], name)]
    assert not missing, f"typer {typer.__version__} removed members of its {owner} class"


def capture_typer_error(line: str) -> Any:
    with pytest.raises(typer.TyperException) as caught:
        hint_validation.parse(shlex.split(line))
    return caught.value


@pytest.mark.parametrize(("line", "suggestion"), (TYPER_ERRORS | OWN_ERRORS).items())
def test_suggestion_does_not_depend_on_typers_wording(
    line: str, suggestion: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    classes = [typer.TyperException]
    for error_class in classes:
        monkeypatch.setattr(error_class, "format_message", lambda _: "Ungültige Eingabe.")
        classes += error_class.__subclasses__()
    code, _, err = invoke(capsys, *shlex.split(line))
    assert code == ExitCode.USAGE
    assert err.endswith(f"\ntry: raftctl {suggestion}\n")


@pytest.mark.parametrize("line", TYPER_ERRORS)
def test_error_without_attributes_keeps_typers_message(
    line: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    message = capture_typer_error(line).format_message()

    def reject(*_: object, **__: object) -> None:
        raise typer.TyperException(message)

    monkeypatch.setattr(root.get_root(), "make_context", reject)
    code, _, err = invoke(capsys, *shlex.split(line))
    assert code == ExitCode.USAGE
    assert err.lower() == f"error: {message.lower().rstrip('.')}\ntry: raftctl --help\n"


@pytest.mark.parametrize("value", ["five", "-7", "1234"])
def test_invalid_number_is_reported_with_its_option_and_value(value: str) -> None:
    message = parse_errors.from_typer(capture_typer_error(f"cluster up -n {value}")).message
    assert "--nodes" in message
    assert value in message


def test_arguments_that_are_not_utf8_reach_the_command() -> None:
    """Pydantic, with which typer validates values, rejects surrogates in some configurations."""
    name = b"caf\xe9".decode(errors="surrogateescape")
    params = hint_validation.parse(["run", "--cwd", name, name, name]).params
    assert (params["cwd"], params["program"], list(params["args"])) == (name, name, [name])

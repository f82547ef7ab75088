"""Command dispatch, and the single place that turns exceptions into error messages and exit codes."""

import re
import sys
import traceback
from collections.abc import Sequence
from typing import Any

import typer

from raftctl.base.failures import DetailedError, format_os_error, hint_for_os_error
from raftctl.base.hints import command_prefix
from raftctl.cli import output, root, suggestions
from raftctl.cli.options import GlobalOptions
from raftctl.errors import format_error
from raftd.errors import ExitCode, RaftdError


def run(argv: Sequence[str]) -> int:
    """Run a command line, report any error and return the exit code. Never raises."""
    if argv and argv[0] == "help":
        argv = [*argv[1:], "--help"]
    options = GlobalOptions(tuple(argv))
    token = command_prefix.set(lambda: options.target.command_prefix)
    try:
        code = _invoke_and_report(argv, options)
    except KeyboardInterrupt:
        code = ExitCode.INTERRUPTED
    finally:
        command_prefix.reset(token)
    if code == ExitCode.INTERRUPTED and sys.stderr.isatty():
        output.print_error("")  # start the shell prompt on a new line after the echoed ^C
    output.flush_or_discard()
    return code


def _invoke_and_report(argv: Sequence[str], options: GlobalOptions) -> int:
    """Like `run`, but let KeyboardInterrupt propagate."""
    try:
        code = _invoke(argv, options)
        sys.stdout.flush()
    except BrokenPipeError:  # as in `raftctl status | head -1`
        return ExitCode.ERROR
    except SystemExit as exit_request:
        return exit_request.code if isinstance(exit_request.code, int) else ExitCode.OK
    except Exception as error:
        code = _report_error(error, options)
        return code if options.failure_code is None else options.failure_code
    return code


def _invoke(argv: Sequence[str], options: GlobalOptions) -> int:
    """Parse the command line and invoke its command.

    This bypasses ``command.main``, which exits silently if stdout is closed. That could hide a successful submission.
    """
    command = root.get_root()
    try:
        with command.make_context("raftctl", list(argv), obj=options) as context:
            command.invoke(context)
    except typer.Exit as exit_request:
        return exit_request.exit_code
    return ExitCode.OK


def _report_error(error: Exception, options: GlobalOptions) -> int:
    """Print an error to stderr, with a traceback if ``-v`` is set, and return its exit code."""
    if isinstance(error, RaftdError):
        message, hint, code = format_error(error), error.hint, int(error.exit_code)
    elif (format_message := getattr(error, "format_message", None)) is not None:
        # A typer usage error.
        message, hint, code = _describe_usage_error(error, format_message(), options)
    elif isinstance(error, OSError):
        message, hint, code = format_os_error(error), hint_for_os_error(error), ExitCode.ERROR
    else:
        message = f"bug in raftctl: {type(error).__name__}: {error}"
        hint, code = "rerun with -v and report the traceback", ExitCode.ERROR
    if options.verbose:
        output.print_error("".join(traceback.format_exception(error)).rstrip())
    output.print_error(" ".join(message.split()), title="error:")
    for line in error.details if isinstance(error, DetailedError) else ():
        output.print_error(f"  {line}")
    if hint:
        output.print_error(f"try: {hint}")
    return code


_NOT_INTEGER = r"is not a valid int\w*( range)?"
"""Typer's message for an invalid integer, which `_describe_usage_error` rewords."""


_TYPER_HINT = r" \(Possible options: .*\)|\. Did you mean .*"
"""Typer's suggestions, which are too loose (``config`` for ``cron``). `suggestions` replaces them."""


def _add_rejected_value(message: str, cause: Any) -> str:
    """Add the rejected value to an error from typer 0.29, which delegates number validation to pydantic."""
    if not hasattr(cause, "errors"):
        return message
    detail = cause.errors()[0]
    limit = next(iter(detail.get("ctx", {}).values()), None)
    messages = {
        "int_parsing": f"{detail['input']!r} is not an integer",
        "float_parsing": f"{detail['input']!r} is not a number",
        "greater_than_equal": f"{detail['input']} is less than {limit}",
        "less_than_equal": f"{detail['input']} is greater than {limit}",
    }
    return message.replace(detail["msg"], messages.get(detail["type"], detail["msg"]))


def _describe_usage_error(error: Any, message: str, options: GlobalOptions) -> tuple[str, str, int]:
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else "raftctl"
    if "\n" in message:  # a group was invoked without a subcommand, so the message is its help
        message = f"{path} requires a subcommand"
    message = re.sub(_NOT_INTEGER, "is not an integer", message[:1].lower() + message[1:].rstrip("."))
    message = _add_rejected_value(message, error.__cause__)
    hint = "" if context is None else suggestions.suggest_correction(message, context, options.argv)
    message = re.sub(_TYPER_HINT, "", message)
    return message, hint or f"{path} --help", int(getattr(error, "exit_code", ExitCode.USAGE))

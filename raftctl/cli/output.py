"""Everything that ``raftctl`` prints: answers go to stdout, messages to stderr.

A command passes its answer to `emit` in three forms: as data, as a list of names, and as a function that returns text
or tables for people. `emit` prints the form that ``-o`` selects. The functions are in ``raftctl.views``. rich is
imported only when a table is printed.

No other module writes text to stdout or stderr (``tests/project/test_tidy.py`` checks this). Control characters are replaced
here, so that the name of a task cannot control the terminal of the person who lists it.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, TextIO

import typer

from raftctl.base.hints import qualify
from raftctl.base.text import sanitize, to_json
from raftctl.cli.options import GlobalOptions, OutputFormat
from raftctl.errors import CliError, UsageError

if TYPE_CHECKING:
    from rich.console import Console, RenderableType
    from rich.live import Live


UNLIMITED_WIDTH = (
    10_000  # the line width if stdout is a file or a pipe, in columns: so large that no text is cut
)


def emit(
    options: GlobalOptions,
    value: Any,
    names: Iterable[str],
    render: Callable[[], RenderableType | str],
    *,
    brief: Callable[[], RenderableType | str] | None = None,
) -> None:
    """Print the answer of a command in the format that ``-o`` selects.

    Args:
        value: the answer as data, for JSON.
        names: the names or ids in the answer, for ``-o name`` and ``-q``.
        draw: returns the answer for people.
        brief: returns the answer for ``-q``, if names are not enough.

    Raises:
        CliError: the answer could not be written to stdout. If `render` returns text, the error contains this text. So
            the user learns, for example, that t3 was submitted, and does not submit it again.
    """
    _progress_line.remove()
    try:
        if options.format is OutputFormat.JSON:
            write_data(to_json(value, indent=2) + "\n")
        elif options.format is OutputFormat.NAME or (options.quiet and brief is None):
            write_data("".join(f"{name}\n" for name in names))
        else:
            _show_renderable(brief() if options.quiet and brief is not None else render())
        sys.stdout.flush()
    except OSError as error:
        text = render()
        if not isinstance(text, str) or not text:
            raise
        summary = "; ".join(text.splitlines())
        reason = error.strerror
        raise CliError(
            f"{summary}, but this message could not be written to standard output: {reason}"
        ) from error


def unwrap_single(values: list[Any]) -> Any:
    """Return the list, or its only value. So ``-o json`` prints one task as an object, and several as a list."""
    return values[0] if len(values) == 1 else values


def _show_renderable(renderable: RenderableType | str) -> None:
    if not isinstance(renderable, str):
        make_console().print(renderable, crop=False)
    elif renderable:
        show(renderable)


def require_streamable(options: GlobalOptions) -> None:
    """Raise UsageError if the format cannot be printed line by line."""
    if options.format is OutputFormat.NAME:
        raise UsageError(
            f"-o {options.format} cannot be used with a command that prints continuously", "-o json"
        )


def write_json_line(value: Any) -> None:
    """Print one value as a line of JSON, without buffering."""
    write_data(to_json(value, compact=True) + "\n")
    sys.stdout.flush()


def write_data(text: str) -> None:
    """Write text for programs to stdout unchanged: JSON or names."""
    sys.stdout.write(text)


def show(text: str) -> None:
    """Print text for people to stdout."""
    _progress_line.remove()
    typer.echo(_sanitize_lines(text))


def show_log(text: str) -> None:
    """Print a part of a log file to stdout: it may begin and end in the middle of a line."""
    _progress_line.remove()
    typer.echo(_sanitize_lines(text), nl=False)


def write_output(data: bytes, *, stderr: bool = False) -> None:
    """Write output of a task unchanged to stdout or stderr."""
    _progress_line.remove()
    stream = sys.stderr if stderr else sys.stdout
    stream.flush()
    file = getattr(stream.buffer, "raw", stream.buffer)
    remaining = memoryview(data)
    # Write without Python's buffer. It has a lock, and if this thread waits for a slow reader, raftctl could not end.
    while remaining:
        written = file.write(remaining)
        if written is None:  # another program has made stdout non-blocking, and the pipe is full
            select.select([], [file], [])
        remaining = remaining[written or 0 :]


def notify(options: GlobalOptions, text: str) -> None:
    """Print a message to stderr, unless ``-q`` was given. Adds ``-c NAME`` to suggested commands if necessary."""
    if not options.quiet:
        print_error(text)


def suggest(options: GlobalOptions, hint: str) -> None:
    """Like `notify`, for a message that suggests commands: add the target flags to them."""
    notify(options, qualify(hint))


def print_error(text: str, *, title: str = "") -> None:
    """Print a part of an error message to stderr, also with ``-q``; a title is red if there are colours.

    If stderr cannot be written (a full disk), the command continues without the message.
    """
    _progress_line.remove()
    if title:
        use_colour = sys.stderr.isatty() and "NO_COLOR" not in os.environ
        title = f"{typer.style(title, fg='red') if use_colour else title} "
    try:
        typer.echo(title + _sanitize_lines(text), err=True)
    except OSError:
        _discard(sys.stderr)


def _sanitize_lines(text: str) -> str:
    """Return the text with all control characters escaped, except line breaks."""
    return "\n".join(map(sanitize, text.split("\n")))


def flush_or_discard() -> None:
    """Discard output that could not be written. Otherwise Python would try again at exit, and print an error."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            _discard(stream)


def _discard(stream: TextIO) -> None:
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, stream.fileno())
    os.close(devnull)


# --- progress --------------------------------------------------------------------------------------------------------


class _ProgressLine:
    """The terminal line that shows the progress of a command; it is redrawn in place.

    All functions that print remove this line first. Otherwise their text would begin in the middle of the line, and the
    next redraw would erase it.
    """

    def __init__(self) -> None:
        self._live: Live | None = None

    def show(self, renderable: RenderableType) -> None:
        """Replace the content of the line; draw the line if it is not there."""
        if self._live is not None:
            self._live.update(renderable)
            return
        from rich.live import Live

        self._live = Live(
            renderable,
            console=make_console(stderr=True),
            refresh_per_second=_REFRESHES_PER_S,
            transient=True,
            redirect_stdout=False,  # not needed, because all functions that print remove this line first
            redirect_stderr=False,
        )
        self._live.start()

    def remove(self) -> None:
        """Erase the line and leave the cursor where it began."""
        live, self._live = self._live, None
        if live is not None:
            live.stop()


_REFRESHES_PER_S = 12.5
"""How often per second the progress line is redrawn: enough for a spinner."""

_progress_line = _ProgressLine()


@contextlib.contextmanager
def progress(options: GlobalOptions) -> Iterator[Callable[[str], None]]:
    """Yield a function that shows progress: with a spinner on a terminal, as lines with ``-v``, else not at all."""
    with live_line(options) as render:
        if render is not None:
            from rich.spinner import Spinner
            from rich.text import Text

            spinner = Spinner("dots")

            def spin(text: str) -> None:
                spinner.update(text=Text(text))
                render(spinner)

            yield spin
            return
    previous = ""

    def print_line(text: str) -> None:
        nonlocal previous
        if options.verbose and not options.quiet and text != previous:
            print_error(text)
        previous = text

    yield print_line


@contextlib.contextmanager
def live_line(options: GlobalOptions) -> Iterator[Callable[[RenderableType], None] | None]:
    """Yield a function that shows something in a line that is redrawn in place; None if stderr is not a terminal."""
    if options.quiet or not sys.stderr.isatty() or os.environ.get("TERM", "") == "dumb":
        yield None
        return
    try:
        yield _progress_line.show
    finally:
        _progress_line.remove()


def make_console(*, stderr: bool = False) -> Console:
    """Return the rich console for stdout (or stderr). Its width is that of the terminal, or COLUMNS, or unlimited."""
    from raftctl.views.style import SafeConsole

    stream = sys.stderr if stderr else sys.stdout
    return SafeConsole(file=stream, width=None if stream.isatty() else _pipe_width())


def stdout_width() -> int:
    """Return how many columns a line on stdout can have."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else _pipe_width()


def _pipe_width() -> int:
    columns = os.environ.get("COLUMNS", "")
    return min(max(int(columns), 40), UNLIMITED_WIDTH) if columns.isdecimal() else UNLIMITED_WIDTH


def is_interactive() -> bool:
    """Whether stdout is a terminal that can be redrawn."""
    return sys.stdout.isatty() and os.environ.get("TERM", "") != "dumb"

"""Alternate screen and keyboard handling for ``raftctl status --watch``."""

import asyncio
import contextlib
import os
import signal
import sys
import termios
import tty
from collections.abc import Callable
from typing import Self

from rich.console import RenderableType

from raftctl.cli import output
from raftctl.views.style import to_ascii


def _has_keyboard() -> bool:
    """Return whether stdin is a readable terminal. A background job would be suspended if it tried to read."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # not the controlling terminal
        return os.isatty(0)


class AlternateScreen:
    """A context manager for full-screen output that restores the terminal on exit.

    Only changed lines are rewritten, to avoid flicker.

    Attributes:
        on_keys: called from the event loop with keyboard input, which is not echoed.
    """

    def __init__(self) -> None:
        self.console = output.make_console()
        self._lines: list[str] = []
        self._size = (0, 0)
        self._reads_keys = False
        self._cleanup = contextlib.ExitStack()
        self.on_keys: Callable[[bytes], None] = lambda keys: None

    def __enter__(self) -> Self:
        self._lines, self._reads_keys = [], _has_keyboard()
        if self._reads_keys:
            loop = asyncio.get_running_loop()
            self._cleanup.callback(termios.tcsetattr, 0, termios.TCSAFLUSH, termios.tcgetattr(0))
            self._cleanup.callback(loop.remove_reader, 0)
            tty.setcbreak(0, termios.TCSANOW)
            # EOF means that the terminal was closed; treat it as quit.
            loop.add_reader(0, lambda: self.on_keys(os.read(0, 1024) or b"q"))
        self._write("\x1b[?1049h\x1b[?25l")  # enter the alternate screen and hide the cursor
        self._cleanup.callback(self._write, "\x1b[?25h\x1b[?1049l")
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(termios.error):  # the terminal was closed
            self._cleanup.close()

    def draw(self, renderable: RenderableType) -> None:
        """Draw a frame, cropped to the terminal height."""
        if not self._reads_keys and _has_keyboard():  # `fg` does not signal a job that is already running
            self.__exit__()
            self.__enter__()
        size = (self.console.width, self.console.height)
        with self.console.capture() as capture:
            self.console.print(renderable)
        lines = capture.get().splitlines()[: size[1]]
        # With LC_ALL=C, Python writes UTF-8 even if the terminal does not support it.
        if not output.supports_unicode(self.console):
            lines = list(map(to_ascii, lines))
        lines += [""] * (size[1] - len(lines))
        previous = self._lines if size == self._size else []
        updates = [
            "" if row < len(previous) and line == previous[row] else f"\x1b[K{line}"
            for row, line in enumerate(lines)
        ]
        if any(updates):
            self._write("\x1b[H" + "\r\n".join(updates))
        self._lines, self._size = lines, size

    def reraise_signal(self, signum: int) -> None:
        """Restore the terminal and apply the signal's default action: exit or, for Ctrl-Z, suspend until ``fg``."""
        self.__exit__()
        if signum != signal.SIGTSTP:
            signal.signal(signum, signal.SIG_DFL)
        signal.raise_signal(signal.SIGSTOP if signum == signal.SIGTSTP else signum)
        self.__enter__()

    def _write(self, text: str) -> None:
        output.write_data(text)
        sys.stdout.flush()

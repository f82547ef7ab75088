"""The terminal of ``raftctl status --watch``: its alternate screen and its keys."""

import asyncio
import contextlib
import locale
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
    """Return whether stdin is a terminal that this process may read. In the background, reading would stop it."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # it is not the controlling terminal
        return os.isatty(0)


class AlternateScreen:
    """A picture that fills the terminal and is drawn again and again, until the ``with`` block ends.

    Only lines that have changed are written, so that nothing flickers. Afterwards, the terminal is as it was.

    Attributes:
        on_keys: the running event loop calls this with the keys that were pressed. They are not printed.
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
            # A terminal that was closed returns no bytes.
            loop.add_reader(0, lambda: self.on_keys(os.read(0, 1024) or b"q"))
        self._write("\x1b[?1049h\x1b[?25l")  # the alternate screen, without a cursor
        self._cleanup.callback(self._write, "\x1b[?25h\x1b[?1049l")
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(termios.error):  # the terminal was closed
            self._cleanup.close()

    def draw(self, renderable: RenderableType) -> None:
        """Replace the picture. If it does not fit, leave out its last lines."""
        if not self._reads_keys and _has_keyboard():  # `fg` sends no signal to a job that runs
            self.__exit__()
            self.__enter__()
        size = (self.console.width, self.console.height)
        with self.console.capture() as capture:
            self.console.print(renderable)
        lines = capture.get().splitlines()[: size[1]]
        # With LC_ALL=C, Python writes UTF-8 although the terminal may not understand it.
        if not all(name.lower().startswith("utf") for name in (self.console.encoding, locale.getencoding())):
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
        """Restore the terminal, and let a signal end this process, or stop it until ``fg`` in the case of Ctrl-Z."""
        self.__exit__()
        if signum != signal.SIGTSTP:
            signal.signal(signum, signal.SIG_DFL)
        signal.raise_signal(signal.SIGSTOP if signum == signal.SIGTSTP else signum)
        self.__enter__()

    def _write(self, text: str) -> None:
        output.write_data(text)
        sys.stdout.flush()

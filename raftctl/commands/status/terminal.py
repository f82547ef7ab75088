"""Alternate screen and keyboard handling for ``raftctl status --watch``."""

import asyncio
import contextlib
import os
import signal
import sys
import termios
import tty
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Self

from rich.text import Text

from raftctl.cli import output
from raftctl.commands.status.keyboard import ESCAPE_TIMEOUT_S, KeyDecoder
from raftctl.views.style import to_ascii

_ENTER = "\x1b[?1049h\x1b[?25l\x1b[?2004h"  # alternate screen, hidden cursor, bracketed paste
_RESTORE = "\x1b[?2004l\x1b[?25h\x1b[?1049l"
_SIGNALS = (signal.SIGWINCH, signal.SIGTSTP, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


def _has_keyboard() -> bool:
    """Return whether stdin is a readable terminal. A background job would be suspended if it tried to read."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # not the controlling terminal
        return os.isatty(0)


class AlternateScreen:
    """A context manager for full-screen output that restores the terminal on exit.

    Only changed lines are rendered and rewritten, which saves CPU time and avoids flicker.

    Args:
        on_invalidate: requests a redraw, after a resize or ``fg``.
    """

    def __init__(self, on_invalidate: Callable[[], None]) -> None:
        self.console = output.make_console()
        self.has_keyboard = False
        self._on_invalidate = on_invalidate
        self._lines: list[Text] = []
        self._size = (0, 0)
        self._cleanup = contextlib.ExitStack()
        self._input = asyncio.Queue[bytes]()

    def __enter__(self) -> Self:
        loop = asyncio.get_running_loop()
        self._lines, self.has_keyboard = [], _has_keyboard()
        with contextlib.ExitStack() as cleanup:
            for signum in _SIGNALS:
                if signum != signal.SIGHUP or signal.getsignal(signum) is not signal.SIG_IGN:  # respect nohup
                    loop.add_signal_handler(signum, self._on_signal, signum)
                    cleanup.callback(loop.remove_signal_handler, signum)
            if self.has_keyboard:
                cleanup.callback(termios.tcsetattr, 0, termios.TCSAFLUSH, termios.tcgetattr(0))
                cleanup.callback(loop.remove_reader, 0)
                tty.setcbreak(0, termios.TCSANOW)
                loop.add_reader(0, self._read_input)
            cleanup.callback(self._write, _RESTORE)
            self._write(_ENTER)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(termios.error, OSError):  # the terminal was closed
            self._cleanup.close()

    async def read_keys(self) -> AsyncGenerator[list[str], None]:
        """Yield the keys of each read, without echoing them, until the terminal is closed."""
        decoder = KeyDecoder()
        timeout_s: float | None = None
        while True:
            try:
                async with asyncio.timeout(timeout_s):
                    data = await self._input.get()
            except TimeoutError:
                keys, timeout_s = decoder.flush(), None
            else:
                if not data:
                    return
                keys, timeout_s = decoder.feed(data), ESCAPE_TIMEOUT_S
            if keys:
                yield keys

    def _read_input(self) -> None:
        try:
            self._input.put_nowait(os.read(0, 4096))
        except OSError:  # a closed terminal may report EIO instead of EOF
            self._input.put_nowait(b"")

    def draw(self, frame: Sequence[Text]) -> None:
        """Draw a frame, cropped to the terminal."""
        if not self.has_keyboard and _has_keyboard():  # `fg` does not signal a job that is already running
            self.__exit__()
            self.__enter__()
        size = (self.console.width, self.console.height)
        _, height = size
        lines = list(frame[:height]) + [Text()] * (height - len(frame))
        previous = self._lines if size == self._size else []
        updates = [
            "" if row < len(previous) and line == previous[row] else f"\x1b[K{self._encode(line)}"
            for row, line in enumerate(lines)
        ]
        if any(updates):
            self._write("\x1b[H" + "\r\n".join(updates))
        self._lines, self._size = lines, size

    def _encode(self, line: Text) -> str:
        with self.console.capture() as capture:
            self.console.print(line, end="", no_wrap=True)
        # With LC_ALL=C, Python writes UTF-8 even if the terminal does not support it.
        return capture.get() if output.supports_unicode(self.console) else to_ascii(capture.get())

    def _on_signal(self, signum: int) -> None:
        """Apply the signal's default action on a restored terminal: exit or, for Ctrl-Z, suspend until ``fg``."""
        if signum != signal.SIGWINCH:
            self.__exit__()
            signal.raise_signal(signal.SIGSTOP if signum == signal.SIGTSTP else signum)
            self.__enter__()
        self._lines = []
        self._on_invalidate()

    def _write(self, text: str) -> None:
        output.write_data(text)
        sys.stdout.flush()

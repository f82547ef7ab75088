"""A minimal terminal emulator for checking what commands display.

It supports the control sequences that rich uses to redraw a line. Any other sequence fails the test.
"""

from __future__ import annotations

import fcntl
import os
import re
import struct
import termios
import threading
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

_SEQUENCE = re.compile(r"\x1b\[\??(?P<number>\d*)(?:;\d+)*(?P<letter>[A-Za-z])")


class Terminal:
    """A pseudo-terminal that captures its output."""

    def __init__(self, columns: int, rows: int = 50) -> None:
        self._columns = columns
        self._read_end, self.device = os.openpty()
        fcntl.ioctl(self.device, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
        self._written = b""
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        while True:
            try:
                self._written += os.read(self._read_end, 65536)
            except OSError:  # EIO: all writers have closed the device
                return

    def close(self) -> None:
        """Wait until everything has been read. All writers must have closed the device."""
        os.close(self.device)
        self._reader.join()
        os.close(self._read_end)

    def press(self, keys: str) -> None:
        """Send keystrokes."""
        os.write(self._read_end, keys.encode())

    def text(self) -> str:
        """Return everything that was written so far."""
        return self._written.decode(errors="replace")

    def screen(self) -> list[str]:
        """Return the final screen contents, without trailing whitespace."""
        return render(self._written.decode(), self._columns)


def render(written: str, columns: int) -> list[str]:
    """Interpret text and control sequences at this terminal width, and return the screen lines."""
    lines = [""]
    row = column = position = 0
    while position < len(written):
        character = written[position]
        position += 1
        if character == "\r":
            column = 0
        elif character == "\n":
            row += 1
        elif character == "\x1b":
            sequence = _SEQUENCE.match(written, position - 1)
            assert sequence is not None, (
                f"unsupported escape sequence: {written[position - 1 : position + 9]!r}"
            )
            position = sequence.end()
            match sequence["letter"]:
                case "A":
                    row -= int(sequence["number"] or 1)
                case "K":
                    lines[row] = "" if sequence["number"] == "2" else lines[row][:column]
                case letter:
                    # Ignore cursor visibility (h, l) and colours (m).
                    assert letter in "hlm", f"unsupported escape sequence: {sequence[0]!r}"
        else:
            if column == columns:
                row, column = row + 1, 0
            lines += [""] * (row + 1 - len(lines))
            lines[row] = lines[row].ljust(column)[:column] + character + lines[row][column + 1 :]
            column += 1
        lines += [""] * (row + 1 - len(lines))
    return [line.rstrip() for line in lines]


@contextmanager
def on_terminal(patch: pytest.MonkeyPatch, columns: int = 80) -> Iterator[Terminal]:
    """Redirect stdout and stderr to a terminal during the block. Its screen stays readable afterwards."""
    terminal = Terminal(columns)
    patch.setenv("TERM", "xterm-256color")
    try:
        with patch.context() as patched, os.fdopen(os.dup(terminal.device), "w", encoding="utf-8") as stream:
            patched.setattr("sys.stdout", stream)
            patched.setattr("sys.stderr", stream)
            yield terminal
    finally:
        terminal.close()


def is_control(character: str) -> bool:
    return unicodedata.category(character) in ("Cc", "Cs", "Zl", "Zp") or character in "\u202e\u2066\u200f"

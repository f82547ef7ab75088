"""Runs ``raftctl status --watch`` on a pseudo-terminal, for tests and the README animation."""

import re
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import dropwhile

from tests.support.process_cluster import COMMAND_TIMEOUT_S, ProcessCluster
from tests.support.terminal import Terminal
from tests.support.waiting import wait_until

DOWN, ENTER, TAB, ESC = "\x1b[B", "\r", "\t", "\x1b"

_HOME = "\x1b[H"
_ERASE_LINE = "\x1b[K"
_RESTORE = "\x1b[?2004l\x1b[?25h\x1b[?1049l"


@dataclass(frozen=True)
class LiveScreen:
    """A terminal that shows the live screen."""

    terminal: Terminal
    columns: int
    rows: int
    process: "subprocess.Popen[bytes]"

    def expect(self, pattern: str) -> re.Match[str]:
        """Wait until the latest frame matches a regular expression."""
        try:
            match = wait_until(lambda: re.search(pattern, strip_colours(self.frames()[-1])), 120, pattern)
        finally:
            print(strip_colours(self.frames()[-1]))  # for the failure report
        assert match is not None
        return match

    def press(self, keys: str, pattern: str) -> None:
        """Send keys and wait for their effect. Without the wait, the next key could look like part of a paste."""
        self.terminal.press(keys)
        self.expect(pattern)

    def frames(self) -> list[list[str]]:
        """Return the lines of every frame so far, unclipped and with ANSI colours.

        The command redraws each frame from the top and skips unchanged lines.
        """
        written, has_exited, _ = self.terminal.text().partition(_RESTORE)
        updates = [update.replace("\r", "").split("\n") for update in written.split(_HOME)[1:]]
        if updates and not has_exited and not self._is_complete(updates[-1]):
            updates.pop()
        frames = [[""] * self.rows]
        for update in updates:
            pairs = zip(update, frames[-1], strict=True)
            frames.append([new.removeprefix(_ERASE_LINE) if new else old for new, old in pairs])
        return list(dropwhile(lambda frame: not frame[-1], frames))  # skip the startup message

    def _is_complete(self, update: list[str]) -> bool:
        return len(update) >= self.rows and (
            not update[-1] or len(strip_colours(update[-1:])) >= self.columns
        )


def strip_colours(frame: list[str]) -> str:
    """Return a frame's text without ANSI colours."""
    return re.sub(r"\x1b\[[\d;]*m", "", "\n".join(frame))


@contextmanager
def watch_status(
    cluster: ProcessCluster, columns: int, rows: int, exit_code: int = 0, **variables: str
) -> Iterator[LiveScreen]:
    """Run the live screen during the block. Then press ``q`` and assert that the terminal was restored."""
    environment = cluster.environment
    for name in ("NO_COLOR", "COLORTERM", "COLUMNS", "LINES"):
        environment.pop(name, None)
    environment |= {"TERM": "xterm-256color", "LC_ALL": "C.UTF-8", **variables}
    with closing(Terminal(columns, rows)) as terminal:
        modes = termios.tcgetattr(terminal.device)
        with subprocess.Popen(
            [sys.executable, "-m", "raftctl", "status", "--watch"],
            stdin=terminal.device,
            stdout=terminal.device,
            stderr=terminal.device,
            cwd=cluster.home,
            env=environment,
        ) as process:
            screen = LiveScreen(terminal, columns, rows, process)
            try:
                wait_until(lambda: screen.frames() or process.poll() is not None, 60, "the first frame")
                assert process.poll() is None, terminal.text()
                yield screen
                terminal.press("q")
                assert process.wait(COMMAND_TIMEOUT_S) == exit_code, terminal.text()[-2000:]
            finally:
                process.kill()
        assert termios.tcgetattr(terminal.device) == modes
    assert _RESTORE in terminal.text().rpartition(_HOME)[2]

"""Runs ``raftctl render`` on a pseudo-terminal, for tests and the README animation."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager

from rich.text import Text

from tests.support.process_cluster import ProcessCluster
from tests.support.terminal import Terminal

_IMAGE_LINE = r"\r\x1b\[\d+;[^\r\n]*\r\n"


def parse_frames(terminal: Terminal) -> list[list[Text]]:
    """Return every preview so far. Each has the image and the text lines below it."""
    frames = re.findall(rf"((?:{_IMAGE_LINE})+[^\r\n]+(?:\r\n[^\r\n]+)*)", terminal.text())
    return [[Text.from_ansi(line) for line in frame.replace("\r", "").split("\n")] for frame in frames]


@contextmanager
def start_render(
    cluster: ProcessCluster, columns: int, rows: int, *args: str, **variables: str
) -> Iterator[tuple["subprocess.Popen[bytes]", Terminal]]:
    """Run the command during the block. The terminal stays readable afterwards."""
    ignored = ("NO_COLOR", "COLUMNS", "LINES")
    environment = {name: value for name, value in cluster.environment.items() if name not in ignored}
    environment |= {"TERM": "xterm-256color", "COLORTERM": "truecolor", "LC_ALL": "C.UTF-8", **variables}
    with (
        closing(Terminal(columns, rows)) as terminal,
        subprocess.Popen(
            [sys.executable, "-m", "raftctl", "render", *args],
            stdin=terminal.device,
            stdout=terminal.device,
            stderr=terminal.device,
            cwd=cluster.home,
            env=environment,
        ) as process,
    ):
        try:
            yield process, terminal
        finally:
            process.kill()

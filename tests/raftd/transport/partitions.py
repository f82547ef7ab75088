"""Cuts between nodes for tests."""

import json
from collections.abc import Iterable
from pathlib import Path

from raftd.transport.partitions import Cut, FaultTable


class OwnFaults(FaultTable):
    """A fault table with a file of its own, so that a test can cut a connection at only one end."""

    def __init__(self, local: str, file: Path) -> None:
        super().__init__(local, file)
        self.file = file

    def change(self, add: Iterable[Cut], remove: Iterable[Cut], heal: bool) -> None:
        """Remove some cuts, or all with `heal`, then add cuts. The listeners are called at once."""
        kept = set() if heal else set(self.cuts).difference(remove)
        self.file.write_text(json.dumps([*kept, *add]))
        self.refresh()

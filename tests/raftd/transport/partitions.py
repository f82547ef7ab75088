"""Network partition injection for tests."""

import json
from collections.abc import Iterable
from pathlib import Path

from raftd.transport.partitions import BlockedLink, FaultTable


class LocalFaultTable(FaultTable):
    """A fault table with a private file, so that a test can partition just one end of a connection."""

    def __init__(self, local: str, file: Path) -> None:
        super().__init__(local, file)
        self.file = file

    def change(self, add: Iterable[BlockedLink], remove: Iterable[BlockedLink], heal: bool) -> None:
        """Remove the given partitions (all if `heal`), add new ones, and notify listeners immediately."""
        kept = set() if heal else set(self.blocked_links).difference(remove)
        self.file.write_text(json.dumps([*kept, *add]))
        self.refresh()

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

    def set_blocked(self, links: Iterable[BlockedLink]) -> None:
        """Block exactly these (sender, receiver) links, and notify listeners immediately."""
        self.file.write_text(json.dumps(list(links)))
        self.refresh()

    def heal(self) -> None:
        self.set_blocked([])

"""Makes a copied data directory usable, which raftd itself never does."""

from pathlib import Path

from raftd.base.filesystem import RealFileSystem
from raftd.storage.identity import Incarnation, read_identity, read_incarnation, write_incarnation


def adopt_copy(directory: Path) -> str:
    """Erase the inodes that identify the original directory, and return the path."""
    fs = RealFileSystem()
    path = str(directory)
    store_id = read_identity(fs, path).store_id
    write_incarnation(fs, path, store_id, Incarnation(read_incarnation(fs, path, store_id).number))
    return path

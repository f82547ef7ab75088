"""Creates and opens data directories for node n1, on the real file system or a simulated disk."""

from __future__ import annotations

from pathlib import Path

from raftd.storage.directory import DataDirectory, init_directory
from raftd.storage.identity import Identity
from tests.raftd.storage.logs import (
    BOOTSTRAP,
    BOOTSTRAP_HARD_STATE,
    CLUSTER_ID,
    SEGMENT_BYTES,
    STORE_ID,
)
from tests.verification.sim.disk import SimulatedDisk

IDENTITY = Identity(CLUSTER_ID, STORE_ID, "n1")


def init(path: Path | str, fs: SimulatedDisk | None = None, identity: Identity = IDENTITY) -> None:
    init_directory(str(path), identity, BOOTSTRAP_HARD_STATE, [BOOTSTRAP], fs=fs, segment_bytes=SEGMENT_BYTES)


def open_directory(path: Path | str, fs: SimulatedDisk | None = None) -> DataDirectory:
    return DataDirectory.open(str(path), fs=fs, segment_bytes=SEGMENT_BYTES)

"""Monitors node memory, disk usage and logs during the mixed workload (Linux only)."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from raftctl.discovery.cluster_paths import LOG, STDERR
from raftctl.discovery.process import ProcessIdentity, is_alive
from tests.support.process_cluster import ProcessCluster
from tests.verification.workload.checker import Sample

MIB = 1 << 20


class Observer:
    """Samples the nodes' resource usage and collects their logs."""

    def __init__(self, cluster: ProcessCluster, directory: Path, on_violation: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._directory = directory
        self._on_violation = on_violation
        self._first_seen_s: dict[ProcessIdentity, float] = {}
        # Keep the files open, so that their last lines stay readable after log rotation or node removal.
        self._logs: dict[tuple[str, int], BinaryIO] = {}

    def samples(self, at_s: float) -> Iterator[Sample]:
        """Yield the resident memory of each running raftd process, and the size of its data directory."""
        for node in self._nodes():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a fault killed the node
                process = self._cluster.process(node.name)
                if process is not None and is_alive(process):
                    pages = int(Path(f"/proc/{process.pid}/statm").read_text().split()[1])
                    age_s = at_s - self._first_seen_s.setdefault(process, at_s)
                    memory_mib = pages * os.sysconf("SC_PAGE_SIZE") / MIB
                    yield Sample(at_s, node.name, age_s, memory_mib, used_bytes(node / "data") / MIB)

    def copy_logs(self) -> None:
        """Copy new log output. A traceback is a violation."""
        for path in (node / name for node in self._nodes() for name in (LOG, STDERR)):
            with contextlib.suppress(FileNotFoundError):
                key = (f"{path.parent.name}-{path.name}", path.stat().st_ino)
                if key not in self._logs:
                    self._logs[key] = path.open("rb")
        for (name, _), file in self._logs.items():
            if os.fstat(file.fileno()).st_size < file.tell():
                file.seek(0)  # a node restart truncated the file
            if text := file.read():
                with (self._directory / name).open("ab") as copy:
                    copy.write(text)
                if b"Traceback" in text:
                    self._on_violation(f"traceback in {self._directory / name}")

    def close(self) -> None:
        """Copy the remaining output and close the logs."""
        self.copy_logs()
        for file in self._logs.values():
            file.close()

    def _nodes(self) -> list[Path]:
        return sorted(path for path in self._cluster.directory.glob("[nw][0-9]*") if path.is_dir())


def used_bytes(directory: Path) -> int:
    """Return the disk space allocated to a directory tree, whose files may vanish meanwhile."""
    total = 0
    for parent, directories, files in os.walk(directory):
        for name in (*directories, *files):
            with contextlib.suppress(FileNotFoundError):
                total += Path(parent, name).lstat().st_blocks * 512
    return total

"""Creates cgroups for tests, below that of the test process."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.waiting import wait_until

_CPU_PERIOD_US = 20_000


def writable_cgroup(controller: str) -> Path | None:
    """Return this process's v1 cgroup if it is writable. A populated v2 cgroup cannot delegate controllers."""
    listing = Path("/proc/self/cgroup")
    lines = listing.read_text().splitlines() if listing.exists() else []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        group = Path(f"/sys/fs/cgroup/{controller}{path}")
        if controller in controllers.split(",") and os.access(group, os.W_OK):
            return group
    return None


@contextmanager
def cpu_cgroup(cores: float) -> Iterator[Path]:
    """Create a cgroup that is limited to this many cores, and yield its ``cgroup.procs``. On exit, lift the limit."""
    parent = writable_cgroup("cpu")
    assert parent is not None, 'the test needs the marker cgroup("cpu")'
    group = Path(tempfile.mkdtemp(prefix="raftd-test-", dir=parent))

    def evacuate() -> bool:
        pids = (group / "cgroup.procs").read_text().split()
        for pid in pids:
            with suppress(ProcessLookupError):
                (parent / "cgroup.procs").write_text(pid)
        return not pids

    try:
        (group / "cpu.shares").write_text("32768")  # so that other processes cannot take its share
        (group / "cpu.cfs_period_us").write_text(str(_CPU_PERIOD_US))
        (group / "cpu.cfs_quota_us").write_text(str(round(cores * _CPU_PERIOD_US)))
        yield group / "cgroup.procs"
    finally:
        wait_until(evacuate, 60, f"{group} is empty")
        group.rmdir()

"""Tests for file descriptor exhaustion: a node waits for a free one, and connections cannot take them all."""

from __future__ import annotations

import errno
import resource
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftd.base import fd_limits
from raftd.base.filesystem import RealFileSystem
from tests.support.host_faults import exhausted_descriptors
from tests.support.waiting import wait_until

DEADLINE_S = 30


def test_storage_waits_for_free_descriptor(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    fs = RealFileSystem()
    (tmp_path / "old").write_bytes(b"data")

    def use_storage() -> tuple[bytes, list[str]]:
        file = fs.create(f"{tmp_path}/new")
        file.pwrite(b"1", 0)
        file.close()
        fs.fsync_dir(str(tmp_path))
        return fs.read(f"{tmp_path}/old"), fs.listdir(str(tmp_path))

    with ThreadPoolExecutor(1) as pool:
        with exhausted_descriptors():
            future = pool.submit(use_storage)
            wait_until(lambda: "waiting for a free file descriptor" in caplog.text, DEADLINE_S, "the warning")
            assert not future.done()
        assert future.result(DEADLINE_S) == (b"data", ["new", "old"])
    assert "free again" in caplog.text


def test_other_errors_are_raised_immediately() -> None:
    def fail() -> None:
        raise OSError(errno.EIO, "broken")

    with pytest.raises(OSError, match="broken"):
        fd_limits.wait_for_descriptor(fail)


def test_connections_may_use_half_of_descriptor_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, hard))
    try:
        assert fd_limits.max_connections() == 100
        fd_limits.raise_limit()
        raised_soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        assert raised_soft >= soft
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

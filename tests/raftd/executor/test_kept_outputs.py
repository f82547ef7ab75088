"""When a node deletes the outputs that it kept. A fake disk is full while more than ``capacity`` attempts are kept."""

import errno
import os
import time
from pathlib import Path

import pytest

from raftd.base.config import NodeConfig
from raftd.executor.config import ExecutorConfig
from raftd.executor.kept_outputs import RETENTION_S, add_location, probe_with_eviction
from raftd.spec.reason_messages import describe_reason


def keep(directory: Path, **ages_s: float) -> None:
    for name, age_s in ages_s.items():
        (directory / name).mkdir()
        (directory / name / "model.bin").touch()
        os.utime(directory / name, (0, time.time() - age_s))


def probe(
    directory: Path, capacity: int = 100, code: int = errno.ENOSPC, *, log_capacity: int = 100
) -> set[str]:
    """Probe the fake disk, and return what is still kept."""

    def write_file() -> None:
        if len(os.listdir(directory)) > capacity:
            raise OSError(code, os.strerror(code))

    probe_with_eviction(directory, write_file, lambda: len(os.listdir(directory)) <= log_capacity)
    return set(os.listdir(directory))


def test_outputs_expire_after_a_day(tmp_path: Path) -> None:
    keep(tmp_path, old=RETENTION_S + 1, recent=RETENTION_S - 600)
    assert probe(tmp_path) == {"recent"}


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_full_disk_evicts_the_oldest_until_the_probe_passes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, code: int
) -> None:
    keep(tmp_path, a=10, b=30, c=20)
    assert probe(tmp_path, capacity=2, code=code) == {"a", "c"}
    assert str(tmp_path / "b") in caplog.text


def test_member_evicts_for_its_log(tmp_path: Path) -> None:
    keep(tmp_path, a=10, b=30, c=20)
    assert probe(tmp_path, log_capacity=1) == {"a"}


def test_other_probe_failures_evict_nothing(tmp_path: Path) -> None:
    keep(tmp_path, a=10)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        probe(tmp_path, capacity=0, code=errno.EIO)
    assert os.listdir(tmp_path) == ["a"]


def test_probe_fails_if_eviction_does_not_help(tmp_path: Path) -> None:
    keep(tmp_path, a=10)
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        probe(tmp_path, capacity=-1)


def test_reason_warns_of_a_temporary_worker(tmp_path: Path) -> None:
    config = ExecutorConfig(NodeConfig(tmp_path, temporary=True), store_id=1, name="w1")
    assert "temporary worker exits" in describe_reason(add_location(None, config, tmp_path))

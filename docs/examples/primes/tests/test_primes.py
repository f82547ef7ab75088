"""Unit tests for the task kinds. Run `python -m pytest` after installing this package and raftd."""

import json
from pathlib import Path

import pytest
import raftd_primes

from raftd.errors import InvalidArguments
from raftd.tasks.context import AttemptCancelled, AttemptFailed
from raftd.tasks.testing import LocalSlot


def test_count_primes_reports_result_and_progress(tmp_path: Path) -> None:
    slot = LocalSlot(tmp_path)
    result = slot.run(raftd_primes.count_primes, "0", "3000")
    assert json.loads(result) == {"from": 0, "to": 3000, "primes": 430}
    assert slot.progressed[-1] == (1.0, "at 3000")


@pytest.mark.parametrize("args", [(), ("1",), ("2", "1"), ("0", "-1"), ("0", "x"), ("0", "9999999999")])
def test_invalid_arguments_are_rejected(args: tuple[str, ...]) -> None:
    with pytest.raises(InvalidArguments):
        raftd_primes.count_primes.check(args)


def test_list_primes_stores_result_as_blob(tmp_path: Path) -> None:
    slot = LocalSlot(tmp_path)
    result = json.loads(slot.run(raftd_primes.list_primes, "10", "20"))
    assert slot.blob(result["blob"]) == b"11\n13\n17\n19\n"


def test_list_primes_fails_if_range_has_no_primes(tmp_path: Path) -> None:
    slot = LocalSlot(tmp_path)
    with pytest.raises(AttemptFailed, match="no prime") as exc_info:
        slot.run(raftd_primes.list_primes, "24", "28")
    assert json.loads(exc_info.value.result) == {"from": 24, "to": 28}


def test_cancellation_logs_progress(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    slot = LocalSlot(tmp_path, stop_at=0.5)
    with pytest.raises(AttemptCancelled):
        slot.run(raftd_primes.list_primes, "0", "4000")
    assert capsys.readouterr().err == "stopped after 303 primes\n"


def test_stale_attempt_cannot_publish(tmp_path: Path) -> None:
    slot = LocalSlot(tmp_path / "slot")
    path = tmp_path / "result"
    slot.run(raftd_primes.publish, str(path), payload=b"first", fencing_token="1.9")
    slot.run(raftd_primes.publish, str(path), payload=b"second", fencing_token="1.10")
    with pytest.raises(AttemptFailed, match="older"):
        slot.run(raftd_primes.publish, str(path), payload=b"late", fencing_token="1.9")
    assert path.read_bytes() == b"second"

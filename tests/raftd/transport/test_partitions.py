"""Partitions: which messages are dropped, and how a stream ends after it has lost messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd.transport.partitions import FaultTable
from tests.raftd.transport.partitions import LocalFaultTable


def table(path: Path) -> LocalFaultTable:
    return LocalFaultTable("n1", path / "partitions.json")


def test_a_cut_holds_in_one_direction_as_soon_as_it_is_in_the_file(tmp_path: Path) -> None:
    faults = table(tmp_path)
    assert not faults.drops_to("n2")
    faults.file.write_text('[["n1", "n2"], ["n3", "n1"], ["n2", "n3"]]')
    assert (faults.drops_to("n2"), faults.drops_from("n2")) == (True, False)
    assert (faults.drops_to("n3"), faults.drops_from("n3")) == (False, True)
    assert table(tmp_path).blocked_links == (("n1", "n2"), ("n3", "n1")), "a restart does not end the cuts"
    faults.file.unlink()
    assert not faults.drops_from("n3")


def test_without_fault_injection_nothing_is_cut() -> None:
    faults = FaultTable("n1", None)
    assert (faults.enabled, faults.blocked_links) == (False, ())


@pytest.mark.parametrize("content", [b"", b'[["\xff", ""]]', b"{}", b'[["n1"]]'])
def test_a_damaged_file_changes_nothing_and_is_logged_once(
    tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    faults = table(tmp_path)
    faults.change([("n1", "n2")], [], heal=False)
    faults.file.write_bytes(content)
    assert faults.drops_to("n2")
    assert not faults.drops_from("n2")
    assert ["partitions.json" in message for message in caplog.messages] == [True]


def test_listeners_are_called_after_each_change(tmp_path: Path) -> None:
    faults, heard = table(tmp_path), list[object]()
    faults.on_change(lambda: heard.append(faults.blocked_links))
    faults.change([("n1", "n2")], [], heal=False)
    faults.change([("n1", "n2")], [], heal=False)
    faults.change([], [], heal=True)
    assert heard == [(("n1", "n2"),), ()]

"""Tests for the fault table, which injects network partitions from a file."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd.transport.partitions import FaultTable
from tests.raftd.transport.partitions import LocalFaultTable


def make_table(path: Path) -> LocalFaultTable:
    return LocalFaultTable("n1", path / "partitions.json")


def test_blocked_links_are_directional_and_follow_the_file(tmp_path: Path) -> None:
    faults = make_table(tmp_path)
    assert not faults.drops_to("n2")

    faults.file.write_text('[["n1", "n2"], ["n3", "n1"], ["n2", "n3"]]')
    assert faults.drops_to("n2")
    assert not faults.drops_from("n2")
    assert not faults.drops_to("n3")
    assert faults.drops_from("n3")

    # A restarted node reads the same partitions.
    assert make_table(tmp_path).blocked_links == (("n1", "n2"), ("n3", "n1"))

    faults.file.unlink()
    assert not faults.drops_from("n3")


def test_fault_injection_is_disabled_without_file() -> None:
    faults = FaultTable("n1", file=None)
    assert not faults.enabled
    assert faults.blocked_links == ()


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b'[["\xff", ""]]', id="invalid UTF-8"),
        pytest.param(b"{}", id="not a list"),
        pytest.param(b'[["n1"]]', id="incomplete link"),
    ],
)
def test_corrupt_file_is_ignored_and_logged_once(
    tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    faults = make_table(tmp_path)
    faults.set_blocked([("n1", "n2")])
    faults.file.write_bytes(content)
    assert faults.drops_to("n2")
    assert not faults.drops_from("n2")
    [message] = caplog.messages
    assert "partitions.json" in message


def test_listeners_are_called_after_each_change(tmp_path: Path) -> None:
    faults = make_table(tmp_path)
    notifications: list[object] = []
    faults.on_change(lambda: notifications.append(faults.blocked_links))
    faults.set_blocked([("n1", "n2")])
    faults.set_blocked([("n1", "n2")])  # no change
    faults.heal()
    assert notifications == [(("n1", "n2"),), ()]

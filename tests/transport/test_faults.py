"""Partitions: which messages are dropped, and how a stream ends after it has lost messages."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftd.transport.faults import FaultTable, StreamGuard
from tests.support import eventually
from tests.transport.cuts import OwnFaults


def table(path: Path) -> OwnFaults:
    return OwnFaults("n1", path / "cuts.json")


def test_a_cut_holds_in_one_direction_as_soon_as_it_is_in_the_file(tmp_path: Path) -> None:
    faults = table(tmp_path)
    assert not faults.drops_to("n2")
    faults.file.write_text('[["n1", "n2"], ["n3", "n1"], ["n2", "n3"]]')
    assert (faults.drops_to("n2"), faults.drops_from("n2")) == (True, False)
    assert (faults.drops_to("n3"), faults.drops_from("n3")) == (False, True)
    assert table(tmp_path).cuts == (("n1", "n2"), ("n3", "n1")), "a restart does not end the cuts"
    faults.file.unlink()
    assert not faults.drops_from("n3")


def test_without_fault_injection_nothing_is_cut() -> None:
    faults = FaultTable("n1", None)
    assert (faults.enabled, faults.cuts) == (False, ())


@pytest.mark.parametrize("content", [b"", b'[["\xff", ""]]', b"{}", b'[["n1"]]'])
def test_a_damaged_file_changes_nothing_and_is_logged_once(
    tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    faults = table(tmp_path)
    faults.change([("n1", "n2")], [], heal=False)
    faults.file.write_bytes(content)
    assert faults.drops_to("n2")
    assert not faults.drops_from("n2")
    assert ["cuts.json" in message for message in caplog.messages] == [True]


def test_a_blocked_stream_ends_when_the_cut_leaves_the_file(tmp_path: Path) -> None:
    async def scenario() -> None:
        faults, ends = table(tmp_path), list[str]()
        guard = StreamGuard(faults, "n2", lambda: ends.append("end"))
        watching = asyncio.create_task(faults.watch())
        faults.file.write_text('[["n1", "n2"]]')
        assert not guard.allows_send()
        faults.file.unlink()
        await eventually(lambda: bool(ends), 10, "the stream has ended")
        watching.cancel()

    asyncio.run(scenario())


def test_listeners_are_called_until_they_unsubscribe(tmp_path: Path) -> None:
    faults, heard = table(tmp_path), list[str]()
    stop_first = faults.on_change(lambda: heard.append("first"))
    faults.on_change(lambda: heard.append("second"))
    faults.change([("n1", "n2")], [], heal=False)
    stop_first()
    stop_first()
    faults.change([("n1", "n2")], [], heal=False)  # this changes nothing, so no listener is called
    faults.change([], [], heal=True)
    assert heard == ["first", "second", "second"]


def test_a_guarded_stream_blocks_after_its_first_dropped_message(tmp_path: Path) -> None:
    faults, ends = table(tmp_path), list[str]()
    guard = StreamGuard(faults, "n2", lambda: ends.append("end"))
    assert guard.allows_send()
    assert guard.allows_receive()
    faults.change([("n1", "n2")], [], heal=False)
    assert guard.allows_receive(), "this direction is not cut, and nothing was lost in the other one"
    assert not guard.allows_send()
    assert not guard.allows_receive(), "a message was lost, so the stream must end"
    assert not ends
    faults.change([("n2", "n1")], [("n1", "n2")], heal=False)
    assert not ends, "now the other direction is cut"
    faults.change([], [], heal=True)
    assert ends == ["end"]
    assert not guard.allows_send(), "a stream that is ending delivers nothing"
    faults.change([("n1", "n2")], [], heal=False)
    faults.change([], [], heal=True)
    assert ends == ["end"], "once"
    guard.close()


def test_a_cut_without_dropped_messages_does_not_end_the_stream(tmp_path: Path) -> None:
    faults, ends = table(tmp_path), list[str]()
    guard = StreamGuard(faults, "n2", lambda: ends.append("end"))
    faults.change([("n1", "n2")], [], heal=False)
    faults.change([], [], heal=True)
    assert not ends
    assert guard.allows_send()


def test_a_closed_guard_does_not_end_its_stream(tmp_path: Path) -> None:
    faults, ends = table(tmp_path), list[str]()
    guard = StreamGuard(faults, "n2", lambda: ends.append("end"))
    faults.change([("n1", "n2")], [], heal=False)
    assert not guard.allows_send()
    guard.close()
    guard.close()
    faults.change([], [], heal=True)
    assert not ends

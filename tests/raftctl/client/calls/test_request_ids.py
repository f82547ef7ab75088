"""Request ids are unique, and their age does not depend on the wall clock."""

from __future__ import annotations

import time

import pytest

from raftctl.client.calls.requests import is_generated_id, new_request_id, request_age_ms

HOUR_MS = 3_600_000


def test_ids_differ_and_are_new() -> None:
    ids = [new_request_id() for _ in range(100)]
    assert len(set(ids)) == 100
    for request_id in ids:
        age = request_age_ms(request_id)
        assert age is not None
        assert age < HOUR_MS


def test_a_clock_that_is_set_does_not_change_the_age(monkeypatch: pytest.MonkeyPatch) -> None:
    request_id = new_request_id()
    for shown_ns in (0, time.time_ns() + 2 * HOUR_MS * 1_000_000):
        monkeypatch.setattr(time, "time_ns", lambda shown_ns=shown_ns: shown_ns)
        for one in (request_id, new_request_id()):
            age = request_age_ms(one)
            assert age is not None
            assert age < HOUR_MS


def test_the_age_of_an_id_of_an_earlier_process_follows_the_clock() -> None:
    made, _, random = new_request_id().partition("-")
    earlier = f"{int(made, 16) - HOUR_MS:012x}-{random}"
    for request_id in (earlier, f"{earlier}-17"):
        assert (request_age_ms(request_id) or 0) >= HOUR_MS
    assert request_age_ms(f"{int(made, 16) + HOUR_MS:012x}-{random}") is None, "the clock was set back since"


def test_other_ids_have_no_age() -> None:
    for request_id in ("nightly", "202612180001-backup", "0191a2b3c4d5", "", "0191a2b3c4d5-xyz"):
        assert request_age_ms(request_id) is None


def test_only_ids_of_this_process_are_new() -> None:
    request_id = new_request_id()
    assert is_generated_id(request_id)
    made, _, random = request_id.partition("-")
    assert not is_generated_id(f"{int(made, 16) - HOUR_MS:012x}-{random}")
    assert not is_generated_id("nightly")

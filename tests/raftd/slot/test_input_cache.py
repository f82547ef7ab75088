"""Tests for the cache of shared inputs. They count fetches, each of which makes raftd hash the blob."""

import resource
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftctl.client.parts import pickle_call
from raftd.base import capacity
from raftd.slot import input_cache, syscalls
from raftd.slot.input_cache import InputCache, has_spare_memory
from tests.raftd.executor.fakes import ExecutorHarness
from tests.raftd.slot.assignments import make_harness, python_task, run_call

TABLE_BYTES = 5_000_000


def run_attempts(cache: InputCache, directory: Path, attempts: str) -> str:
    """Run one attempt per word, with one 10-byte input per letter. Return the fetches, with ``-`` for none."""
    fetches: list[str] = []

    def fetch(digest: str) -> Path:
        fetches[-1] += digest
        (directory / digest).write_text(digest + "123456789")
        return directory / digest

    for digests in attempts.split():
        fetches.append("")
        cache.retain(digests)
        for digest in digests:
            with cache.open(digest, fetch) as file:
                assert file.read(4) == f"{digest}123".encode()
                assert file.read() == b"456789"
            (directory / digest).write_text("corrupt")
    return " ".join(digests or "-" for digests in fetches)


@pytest.mark.parametrize(
    ("attempts", "fetches"),
    [
        pytest.param("a a a a", "a a - -", id="shared"),
        pytest.param("xya zwa uva", "xya zwa uv", id="single-use-inputs-take-no-space"),
        pytest.param("abc abc abc abc", "abc abc c c", id="over-capacity"),
        pytest.param("ab ab cd cd cd ab", "ab ab cd cd - ab", id="evicted"),
    ],
)
def test_caches_inputs_of_consecutive_attempts(tmp_path: Path, attempts: str, fetches: str) -> None:
    assert run_attempts(InputCache(max_bytes=20, is_allowed=lambda: True), tmp_path, attempts) == fetches


def test_memory_pressure_empties_the_cache(tmp_path: Path) -> None:
    is_allowed = True
    cache = InputCache(max_bytes=20, is_allowed=lambda: is_allowed)
    assert run_attempts(cache, tmp_path, "a a a") == "a a -"
    is_allowed = False
    assert run_attempts(cache, tmp_path, "a a a") == "a a a"


@pytest.mark.parametrize("limit", [None, "rlimit", "cgroup", "pressure"])
def test_any_memory_limit_disables_caching(monkeypatch: pytest.MonkeyPatch, limit: str | None) -> None:
    soft_limit = 1 << 40 if limit == "rlimit" else resource.RLIM_INFINITY
    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft_limit, resource.RLIM_INFINITY))
    monkeypatch.setattr(capacity, "memory_mib", lambda: 100 if limit == "cgroup" else 1 << 40)
    monkeypatch.setattr(syscalls, "is_memory_low", lambda: limit == "pressure")
    monkeypatch.setattr(input_cache, "_may_use_all_memory", input_cache._may_use_all_memory.__wrapped__)
    assert has_spare_memory() == (limit is None)


async def is_cache_hit(harness: ExecutorHarness, program: str = "program", **options: Any) -> bool:
    """Run a call that modifies a large argument. Return whether it needed no fetch."""

    def increment(table: bytearray) -> int:
        table[-1] += 1
        return table[-1]

    pickled = pickle_call(increment, (bytearray(TABLE_BYTES),), {})
    files = {digest: harness.store.add(part.data) for digest, part in pickled.parts.items()}
    task_id = len(harness.leader.finished) + 1
    task = replace(python_task(task_id, int), payload=pickled.payload(), files=files, **options)

    fetches = harness.store.fetches
    assert await run_call(harness, task, program) == 1
    return harness.store.fetches == fetches


@pytest.mark.ci
async def test_only_active_interpreter_without_memory_limit_caches(tmp_path: Path) -> None:
    async with make_harness(tmp_path) as harness:
        hits = 0
        while hits < 2 and has_spare_memory():  # on a busy machine, the interpreter may go idle between calls
            if await is_cache_hit(harness):
                hits += 1

        # Another program's call makes the first interpreter idle, which empties its cache.
        assert not await is_cache_hit(harness, "other")
        assert not await is_cache_hit(harness)

        # A task with a memory limit never uses the cache.
        for _ in range(3):
            assert not await is_cache_hit(harness, memory_bytes=1 << 30)

"""Tests for a node that starts before the network is up."""

import asyncio
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftd.app import startup_retry
from raftd.base.config import load
from raftd.security.join_file import WORKER, read
from tests.support.certificates import write_join_file
from tests.support.waiting import eventually


@pytest.mark.parametrize(
    ("flags", "reason", "listen"),
    [
        ({}, "no route to m1:1", "127.0.0.1:7411"),
        ({"advertise": "w1:9"}, "no route to m1:1", "127.0.0.1:7411"),
        ({"listen": "w1:9"}, "w1 is not a local", "w1:9"),
        ({"listen": "127.0.0.1:9", "metrics": "w1:7"}, "w1 is not a local", "127.0.0.1:9"),
    ],
)
async def test_unknown_names_are_waited_for(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    flags: dict[str, str],
    reason: str,
    listen: str,
) -> None:
    real, known, failures = socket.getaddrinfo, {"127.0.0.1"}, []

    def resolve(host: str, *more: Any, **options: Any) -> Any:
        if host not in known:
            failures.append(host)
            raise socket.gaierror("no such name")
        return real("127.0.0.1", *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(startup_retry, "RETRY_DELAY_S", 0.01)
    file = tmp_path / "workers.join"
    write_join_file(file, 0xC1, "workers", ["n1=1@m1:1"], role=WORKER)
    config = load(flags, {}, None, read(file).node_settings(file), tmp_path)
    waiting = asyncio.create_task(startup_retry.wait_for_network(config, read(file)))
    await eventually(lambda: len(failures) > 2, 30, "it tries again")
    known.update(("m1", "w1"))
    assert (await waiting).listen == listen
    assert caplog.text.count(reason) == 1


@pytest.mark.ci
@pytest.mark.parametrize("option", ["--idle-timeout=1s", "--time-limit=1s"])
def test_a_worker_gives_up_with_a_code_that_systemd_restarts(tmp_path: Path, option: str) -> None:
    write_join_file(tmp_path / "w.join", 0xC1, "workers", ["n1=1@127.0.0.1:1"], role=WORKER)
    command = [sys.executable, "-m", "raftd", f"--join-file={tmp_path}/w.join", option]
    finished = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert finished.returncode == 1
    assert "error: cannot reach any of 127.0.0.1:1" in finished.stderr

"""Runs the web service of the background jobs guide, and audits it under faults."""

from __future__ import annotations

import http.client
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID

from tests.support import ROOT
from tests.support.doc_examples import File, parse_steps
from tests.support.ports import free_port
from tests.support.process_cluster import ProcessCluster
from tests.support.waiting import wait_until

GUIDE = ROOT / "docs/guide/background-jobs.md"
TIMEOUT_S = 120
SERVER_OPTIONS = {
    "uvicorn": "--port={port}",
    "gunicorn": "--bind=127.0.0.1:{port} --workers=2 --preload --worker-class=uvicorn_worker.UvicornWorker",
}


@contextmanager
def _serve(cluster: ProcessCluster, directory: Path, server: str, port: int) -> Iterator[None]:
    """Run the server during the block, then kill it and its workers."""
    options = SERVER_OPTIONS[server].format(port=port).split()
    command = [sys.executable, "-m", server, "service:app", "--log-level=warning", *options]
    with subprocess.Popen(command, cwd=directory, env=cluster.environment, process_group=0) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def _request(port: int, method: str, number: int, query: str = "") -> tuple[int, Any]:
    """Repeat a request for a report, as the guide tells clients to. Return the status and the body."""

    def send() -> tuple[int, Any] | None:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            try:
                connection.request(method, f"/reports/{UUID(int=number)}{query}")
                response = connection.getresponse()
                return None if response.status == 503 else (response.status, json.load(response))
            except (OSError, http.client.HTTPException):
                return None

    response = wait_until(send, TIMEOUT_S, "a response")
    assert response is not None
    return response


def audit_service(cluster: ProcessCluster, directory: Path, server: str, count: int) -> None:
    """Create `count` reports while the leader and the server are killed. Each must have one task and its own result."""
    for step in parse_steps(GUIDE, "A FastAPI service"):
        assert isinstance(step, File)
        (directory / step.name).write_text(step.content)
    port, leader_pid = free_port(), cluster.pid(cluster.leader())

    def create(number: int) -> tuple[int, Any]:
        return _request(port, "PUT", number, f"?pages={number}")

    def read_finished(number: int) -> Any:
        _, body = _request(port, "GET", number)
        return None if body["state"] in ("pending", "running") else body

    with ThreadPoolExecutor(count // 20) as pool:
        with _serve(cluster, directory, server, port):
            replies = [pool.submit(create, number) for number in range(count)]
            replies[count // 3].result()
            os.kill(leader_pid, signal.SIGKILL)
            replies[2 * count // 3].result()
        with _serve(cluster, directory, server, port):
            assert {reply.result()[0] for reply in replies} == {202}
            assert list(pool.map(create, range(count))) == [(202, {"duplicate": True})] * count
            assert _request(port, "PUT", 1, "?pages=2")[0] == 409
            assert _request(port, "GET", count)[0] == 404
            empty, *others = (
                wait_until(partial(read_finished, n), TIMEOUT_S, "a report") for n in range(count)
            )

    assert empty["error"].startswith("ValueError")
    assert [body["value"] for body in others] == [{"pages": number} for number in range(1, count)]
    assert sorted(task["name"] for task in cluster.tasks()) == [f"report-{UUID(int=n)}" for n in range(count)]

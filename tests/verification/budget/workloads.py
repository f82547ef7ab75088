"""The measured workloads. ``measurement.measure`` runs this module, which prints their costs as JSON."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from blake3 import blake3

from raftctl import Client, RaftExecutor, Submission
from raftctl.calls.capture import modules
from raftctl.client.models import BlobRef
from raftctl.discovery.endpoints import Endpoints
from raftd.app.bootstrap import create_bootstrap_dir
from raftd.app.member_server import MemberServer
from raftd.base.config import ALLOW_ALL, NodeConfig
from raftd.executor import executor
from raftd.storage.directory import DataDirectory
from tests.support.certificates import TOKEN, get_signer, write_join_file
from tests.verification.budget import memory_grpc, single_thread
from tests.verification.budget.counter import ROLE, count_bytecodes
from tests.verification.budget.slots import FakeSupervisor

CLUSTER_ID = 0xC1
SEGMENT_BYTES = 4 * 1024 * 1024
ADDRESSES = {"n1": "127.0.0.1:7010", "n2": "127.0.0.1:7020", "n3": "127.0.0.1:7030"}  # nothing listens there
CALLERS = 256


def _fail(error: BaseException) -> None:
    traceback.print_exception(error)
    os._exit(1)


async def _start_member(name: str) -> MemberServer:
    ROLE.set("leader" if name == "n1" else "followers")
    initial_members = [f"{member}={member[1:]:0>16}@{address}" for member, address in ADDRESSES.items()]
    path = Path.cwd() / name
    config = NodeConfig(
        path,
        name=name,
        listen=ADDRESSES[name],
        join_file=write_join_file(path.with_suffix(".join"), CLUSTER_ID, name, initial_members),
        segment_bytes=SEGMENT_BYTES,
        slots=1,
        allow=(ALLOW_ALL,),
    )
    create_bootstrap_dir(path, name, f"{CLUSTER_ID:x}", initial_members, SEGMENT_BYTES)
    server = MemberServer(config, DataDirectory.open(str(path), segment_bytes=SEGMENT_BYTES), _fail)
    await asyncio.sleep(0)  # let the other members open their ports
    await server.start()
    if name == "n1":
        server.member.node.loop.raw.campaign()
        server.member.node.loop.wake()
    return server


async def _start_cluster() -> list[MemberServer]:
    servers = await asyncio.gather(*map(_start_member, ADDRESSES))
    await asyncio.sleep(3)
    assert servers[0].member.node.is_leader
    return servers


class Workloads:
    """A cluster and its clients. Each workload is a method that repeats an operation ``count`` times."""

    def __init__(self) -> None:
        self._loop = single_thread.simulate()
        memory_grpc.install()
        single_thread.replace(executor, SupervisorClient=FakeSupervisor)
        # Otherwise the SDK would ship the tests as user modules.
        single_thread.replace(modules, own_modules=lambda _: {}, own_path=list)
        self._servers = self._loop.run_until_complete(_start_cluster())
        os.mkdir("client")  # the client watches its directory, so the nodes must not write there
        os.chdir("client")
        endpoints = Endpoints(tuple(ADDRESSES.items()), TOKEN, get_signer(CLUSTER_ID).certificate.decode())
        self._client = Client(endpoints)
        self._executor = RaftExecutor(cluster=endpoints)

    def call(self, count: int) -> None:
        for number in range(count):
            assert self._executor.submit(abs, number).result() == number

    def submit_loop(self, count: int) -> None:
        futures = [self._executor.submit(abs, number) for number in range(count)]
        assert [future.result() for future in futures] == list(range(count))

    def map(self, count: int) -> None:
        assert list(self._executor.map(abs, range(count))) == list(range(count))

    def program(self, count: int) -> None:
        for _ in range(count):
            self._client.wait([self._client.submit(Submission("shell", ("true",))).task_id])

    def array(self, count: int) -> None:
        accepted = self._client.submit(Submission("shell", ("true",), array=range(1, count + 1)))
        assert self._client.wait_job(accepted.job_id).succeeded == count

    def commit(self, count: int) -> None:
        for number in range(count):
            self._client.submit(_delayed_submission(number))

    def commits(self, count: int) -> None:
        async def caller(first: int) -> None:
            for number in range(first, count, CALLERS):
                await self._client._async.submit(_delayed_submission(number))

        self._loop.run_until_complete(
            asyncio.wait([self._loop.create_task(caller(n)) for n in range(CALLERS)])
        )

    def measure(self, name: str, count: int) -> dict[str, Any]:
        """Return a workload's ``measurement.Cost`` as a dict."""
        workload: Callable[[int], None] = getattr(self, name)
        workload(count)  # warm up connections, imports and caches
        # Always start at the same phase of the nodes' periodic background tasks.
        self._loop.run_until_complete(asyncio.sleep(2.1 - time.monotonic() % 2))
        messages = memory_grpc.Pipe.sent_count
        fsyncs = self._fsyncs()
        with count_bytecodes() as functions:
            workload(count)
            self._loop.run_until_complete(self._wait_until_applied())
        return {
            "functions": {name: total / count for name, total in functions.items()},
            "messages": (memory_grpc.Pipe.sent_count - messages) / count,
            "fsyncs": (self._fsyncs() - fsyncs) / count,
        }

    def hashes(self, size_bytes: int) -> dict[str, float]:
        """Count how often each byte of a large blob is hashed between the client and a slot with a local replica."""
        from raftd.base import digests  # local import: the other workloads also run on older versions

        sizes: list[int] = []

        class CountingHash:
            def __init__(self, data: bytes = b"") -> None:
                self._hash = blake3()
                self.hexdigest = self._hash.hexdigest
                self.update(data)

            def update(self, data: bytes) -> None:
                sizes.append(len(data))
                self._hash.update(data)

        single_thread.replace(digests, blake3=CountingHash)
        blobs = self._servers[0].member.blobs
        run = self._loop.run_until_complete
        run(blobs.fetcher.fetch(self._client.blobs.put(b"i" * size_bytes).digest))
        input_bytes = sum(sizes)
        result = run(self._servers[1].member.blobs.writer.put(b"r" * size_bytes, 1))
        self._client.blobs.get(BlobRef(result.digest, size_bytes))
        return {"input": input_bytes / size_bytes, "result": (sum(sizes) - input_bytes) / size_bytes}

    async def _wait_until_applied(self) -> None:
        """Wait for the followers, which may not learn the commit index until the next heartbeat."""
        while len({server.member.state.applied_index for server in self._servers}) > 1:  # noqa:ASYNC110  # simulated
            await asyncio.sleep(0.05)

    def _fsyncs(self) -> int:
        return sum(sum(server.member.storage.fsyncs_s.counts) for server in self._servers)


def _delayed_submission(number: int) -> Submission:
    """Return a task that is committed but never starts during the run."""
    return Submission("sleep", (str(number),), delay=3600)


def main() -> None:
    """Print one JSON line for each ``WORKLOAD=COUNT`` argument."""
    sys.excepthook = lambda _, error, __: _fail(error)
    gc.disable()  # finalizers would run at nondeterministic times
    for argument in sys.argv[1:]:
        name, count = argument.split("=")
        # Use a fresh cluster per workload, so that the measurements are independent.
        if not os.fork():
            Path(name).mkdir()
            os.chdir(name)
            result = (
                Workloads().hashes(int(count)) if name == "hashes" else Workloads().measure(name, int(count))
            )
            print(json.dumps(result), flush=True)
            os._exit(0)  # the fakes do not support shutdown
        _, exit_status = os.wait()
        if exit_status != 0:
            sys.exit(f"workload {name} failed")


if __name__ == "__main__":
    main()

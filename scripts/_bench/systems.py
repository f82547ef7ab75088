"""The systems that ``scripts/bench peers`` compares: one class each, with the same few operations.

`peers` runs this module once for each system and round, with the Python of that system's environment::

    python -m scripts._bench.systems ray

It starts the system on this machine, measures it, stops it, and prints the figures as one line of JSON. So the top of
this file imports only what needs no package, and each class imports its own.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Sequence
from concurrent.futures import ProcessPoolExecutor
from importlib.metadata import version
from typing import Any

from raftctl.commands.bench import timing
from scripts._bench import processes
from scripts._bench.etcd_client import EtcdClient

WORKERS = 3
"""How many processes run calls in each system: a cluster of three nodes has one slot on each."""
CALLS = 3_000
PROGRAMS = 1_500
SINGLE_S = 2.0
CALLERS = (64, 256)
CALLERS_S = 3.0
KILLS = 3
START_TIMEOUT_S = 60.0


def square(number: int) -> int:
    """Return the square of a number. The benchmark calls this function."""
    return number * number


class System(ABC):
    """A system that the benchmark runs on this machine. It keeps its files in the current directory."""

    @abstractmethod
    async def start(self) -> None:
        """Start the system, and return when it can be used."""

    @abstractmethod
    async def stop(self) -> None:
        """Stop the system."""

    @abstractmethod
    def version(self) -> str:
        """Return the name and version of the system."""

    async def processes(self) -> dict[str, list[int]]:
        """Return the process ids of the system for each role, such as ``leader``. This process is not among them."""
        return {"system": processes.descendants(os.getpid())}

    async def clean(self) -> None:  # noqa: B027  # most systems leave nothing
        """Delete what a measurement has left, if that would slow down the next one."""


class CallSystem(System):
    """A system that runs Python functions in other processes."""

    @abstractmethod
    async def call_many(self, count: int) -> None:
        """Call `square` this many times, each call submitted by itself, and wait for all results."""


class ProgramSystem(System):
    """A system that runs programs, `WORKERS` at a time."""

    @abstractmethod
    async def run_programs(self, count: int) -> None:
        """Run the program ``true`` this many times, and wait until all have ended."""


class StoreSystem(System):
    """Three nodes that acknowledge a command when it is on the disks of two."""

    @abstractmethod
    async def store(self) -> None:
        """Store one command; return when it is acknowledged."""

    @abstractmethod
    async def kill_leader(self) -> float:
        """Kill the leader with SIGKILL, and start it again.

        Return how many milliseconds after the signal the next command was acknowledged.
        """


# --- the systems -----------------------------------------------------------------------------------------------------


class RaftScheduler(CallSystem, ProgramSystem, StoreSystem):
    """This project."""

    async def start(self) -> None:
        from raftctl import AsyncClient
        from raftctl.cluster.launcher import Launcher
        from raftctl.cluster.request import UpRequest
        from raftctl.commands.bench.measurements import Workbench
        from raftctl.discovery.cluster_files import ClusterDirectory

        self._launcher = Launcher(ClusterDirectory("default"), START_TIMEOUT_S)
        await self._launcher.up(UpRequest(size=3))
        self._bench = Workbench(AsyncClient())

    async def stop(self) -> None:
        await self._bench.client.close()
        await self._launcher.down(purge=True)

    def version(self) -> str:
        return f"raft-scheduler {version('raft-scheduler')}"

    async def processes(self) -> dict[str, list[int]]:
        nodes = (await self._bench.client.admin.node_infos()).values()
        return {
            "leader": [node.pid for node in nodes if node.role == "leader"],
            "followers": [node.pid for node in nodes if node.role != "leader"],
            "workers": [below for node in nodes for below in processes.descendants(node.pid)],
        }

    async def call_many(self, count: int) -> None:
        await self._bench.call_many(count)

    async def run_programs(self, count: int) -> None:
        await self._bench.run_array(count, "shell", "true")

    async def store(self) -> None:
        await self._bench.store()

    async def clean(self) -> None:
        await self._bench.clean()

    async def kill_leader(self) -> float:
        from raftctl.commands.bench.measurements import kill_leader

        return await kill_leader(self._bench, self._launcher)


class Etcd(StoreSystem):
    """Three members with the default settings. The client is connected to the leader."""

    async def start(self) -> None:
        from raftctl.cluster.ports import free_ports

        ports = free_ports(6)
        self._ports = ports[:3]
        peers = [f"http://127.0.0.1:{port}" for port in ports[3:]]
        clients = [f"http://127.0.0.1:{port}" for port in self._ports]
        cluster = ",".join(f"e{number}={url}" for number, url in enumerate(peers))
        self._commands = [
            (
                *("etcd", "--name", f"e{number}", "--data-dir", f"e{number}", "--logger", "zap"),
                *("--listen-client-urls", client, "--advertise-client-urls", client),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                *("--initial-cluster", cluster),
            )
            for number, (client, peer) in enumerate(zip(clients, peers, strict=True))
        ]
        self._members = [_start_quietly(command) for command in self._commands]
        await self._connect()

    async def stop(self) -> None:
        await self._client.close()
        for member in self._members:
            member.kill()
            member.wait()

    def version(self) -> str:
        return f"etcd {_said('etcd', '--version').split()[2]}"

    async def _connect(self) -> None:
        """Wait until all members agree about the leader, and connect to it."""
        endpoints = ",".join(f"127.0.0.1:{port}" for port in self._ports)
        deadline_s = time.monotonic() + START_TIMEOUT_S
        ids: list[int] = []
        leaders: set[int] = set()
        while not (len(ids) == 3 and len(leaders) == 1 and leaders <= set(ids)):
            if time.monotonic() > deadline_s:
                raise TimeoutError("the members of etcd do not agree about a leader")
            await asyncio.sleep(0.1)
            said = _said("etcdctl", "--endpoints", endpoints, "endpoint", "status", "-w", "json")
            rows = [one["Status"] for one in json.loads(said or "[]")]
            ids, leaders = [row["header"]["member_id"] for row in rows], {row.get("leader") for row in rows}
        self._leader = ids.index(leaders.pop())
        self._client = await EtcdClient.connect(self._ports[self._leader])

    async def processes(self) -> dict[str, list[int]]:
        leader = self._members[self._leader]
        return {
            "leader": [leader.pid],
            "followers": [member.pid for member in self._members if member is not leader],
        }

    async def store(self) -> None:
        await self._client.put()

    async def kill_leader(self) -> float:
        await self._client.close()
        survivor = await EtcdClient.connect(self._ports[self._leader - 1])
        leader = self._members[self._leader]
        began_s = time.monotonic()
        leader.send_signal(signal.SIGKILL)
        await _first_acknowledged(survivor)
        took_ms = 1000 * (time.monotonic() - began_s)
        await survivor.close()
        leader.wait()
        self._members[self._leader] = _start_quietly(self._commands[self._leader])
        await self._connect()
        return took_ms


async def _first_acknowledged(client: EtcdClient) -> None:
    """Send puts until one is acknowledged.

    While there is no leader, a member loses the puts that it gets, and reports that only after seconds. So send one
    every 10 ms without waiting for the earlier ones.
    """
    waiting: set[asyncio.Future[None]] = set()
    while True:
        waiting.add(client.put())
        ended, waiting = await asyncio.wait(waiting, timeout=0.01, return_when=asyncio.FIRST_COMPLETED)
        if any(put.exception() is None for put in ended):
            for put in waiting:
                put.cancel()
            return
        if ended:
            await asyncio.sleep(0.01)


class Ray(CallSystem):
    """Ray on one machine."""

    async def start(self) -> None:
        import ray

        os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
        ray.init(
            num_cpus=WORKERS,
            include_dashboard=False,
            log_to_driver=False,
            logging_level="error",
            object_store_memory=100 * 2**20,
            _temp_dir=os.getcwd(),
        )
        self._ray, self._square = ray, ray.remote(square)

    async def stop(self) -> None:
        self._ray.shutdown()

    def version(self) -> str:
        return f"Ray {version('ray')}"

    async def call_many(self, count: int) -> None:
        self._ray.get([self._square.remote(number) for number in range(count)])


class Dask(CallSystem):
    """Dask with a local cluster."""

    async def start(self) -> None:
        from distributed import Client, LocalCluster

        self._cluster = LocalCluster(n_workers=WORKERS, threads_per_worker=1, dashboard_address=None)
        self._client = Client(self._cluster)

    async def stop(self) -> None:
        self._client.close()
        self._cluster.close()

    def version(self) -> str:
        return f"Dask {version('distributed')}"

    async def call_many(self, count: int) -> None:
        self._client.gather([self._client.submit(square, number, pure=False) for number in range(count)])


class Celery(CallSystem):
    """Celery with Redis, which writes each command to the disk before it answers."""

    fsync = "always"

    async def start(self) -> None:
        path = f"{os.getcwd()}/redis.sock"
        os.environ["BENCH_REDIS"] = f"redis+socket://{path}"
        durable = ("--appendonly", "yes", "--appendfsync", self.fsync, "--save", "")
        self._redis = _start_quietly(("redis-server", "--port", "0", "--unixsocket", path, *durable))
        self._wait_for_redis(path)
        from scripts._bench.celery_app import task

        worker = ("worker", "--concurrency", str(WORKERS), "--loglevel", "error")
        quiet = ("--without-gossip", "--without-mingle", "--without-heartbeat")
        self._worker = _start_quietly(
            (sys.executable, "-m", "celery", "-A", "scripts._bench.celery_app", *worker, *quiet)
        )
        self._task: Any = task

    def _wait_for_redis(self, path: str) -> None:
        while _said("redis-cli", "-s", path, "ping").strip() != "PONG":
            if self._redis.poll() is not None:
                raise RuntimeError(f"redis-server ended with exit code {self._redis.returncode}")
            time.sleep(0.05)

    async def stop(self) -> None:
        for process in (self._worker, self._redis):
            process.terminate()
            process.wait()

    def version(self) -> str:
        return f"Celery {version('celery')}, Redis {_said('redis-server', '--version').split()[2][2:]}"

    async def call_many(self, count: int) -> None:
        for result in [self._task.delay(number) for number in range(count)]:
            result.get(timeout=START_TIMEOUT_S)


class CeleryEverySecond(Celery):
    """Celery with Redis, which writes to the disk only once a second: a power failure loses the last tasks."""

    fsync = "everysec"


class Pool(CallSystem):
    """``ProcessPoolExecutor`` of the standard library: no network, and nothing survives the program."""

    async def start(self) -> None:
        self._pool = ProcessPoolExecutor(WORKERS)

    async def stop(self) -> None:
        self._pool.shutdown()

    def version(self) -> str:
        return f"Python {sys.version.split()[0]}"

    async def call_many(self, count: int) -> None:
        for future in [self._pool.submit(square, number) for number in range(count)]:
            future.result()


class HyperQueue(ProgramSystem):
    """HyperQueue on one machine."""

    async def start(self) -> None:
        from hyperqueue import LocalCluster
        from hyperqueue.cluster import WorkerConfig

        self._cluster = LocalCluster(worker_config=WorkerConfig(cores=WORKERS))
        self._client = self._cluster.client()

    async def stop(self) -> None:
        self._cluster.stop()

    def version(self) -> str:
        return f"HyperQueue {version('hyperqueue')}"

    async def run_programs(self, count: int) -> None:
        from hyperqueue import Job

        job = Job()
        for _ in range(count):
            job.program(["true"])
        self._client.wait_for_jobs([self._client.submit(job)])


class Parallel(ProgramSystem):
    """GNU parallel: no queue, and nothing survives the program."""

    words: tuple[str, ...] = ("parallel", "-j", str(WORKERS), "true {}")

    async def start(self) -> None:
        pass

    async def stop(self) -> None:
        pass

    def version(self) -> str:
        return " ".join(_said(self.words[0], "--version").splitlines()[0].split()[:3])

    async def run_programs(self, count: int) -> None:
        numbers = "".join(f"{number}\n" for number in range(count))
        running = await asyncio.create_subprocess_exec(*self.words, stdin=subprocess.PIPE)
        await running.communicate(numbers.encode())


class Xargs(Parallel):
    """``xargs -P``, the cheapest way to start programs."""

    words = ("xargs", "-P", str(WORKERS), "-n", "1", "true")


SYSTEMS: dict[str, type[System]] = {
    "raft-scheduler": RaftScheduler,
    "etcd": Etcd,
    "ray": Ray,
    "dask": Dask,
    "celery": Celery,
    "celery-everysec": CeleryEverySecond,
    "pool": Pool,
    "hyperqueue": HyperQueue,
    "parallel": Parallel,
    "xargs": Xargs,
}


def _start_quietly(command: Sequence[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def _said(*command: str) -> str:
    """Return what a command printed; empty if it failed."""
    return subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, check=False
    ).stdout


# --- the measurements ------------------------------------------------------------------------------------------------


class _Meter:
    """Measures how much CPU time each process uses for one operation."""

    def __init__(self, system: System) -> None:
        self._system = system
        self.cpu_ms: dict[str, dict[str, float]] = {}

    async def run(self, name: str, work: Awaitable[Any], count: Any) -> Any:
        """Wait for `work`. Store how much CPU time one operation took for each role, such as ``leader``.

        ``count(result, took_s)`` returns the number of operations, from the result of `work` and its duration.
        """
        roles = await self._system.processes()
        before = {role: processes.cpu_ms(pids) for role, pids in roles.items()}
        client_s, began_s = time.process_time(), time.monotonic()
        result = await work
        took_s = time.monotonic() - began_s
        done = count(result, took_s)
        used = {role: processes.cpu_ms(pids) - before[role] for role, pids in roles.items()}
        used["client"] = 1000 * (time.process_time() - client_s)
        self.cpu_ms[name] = {role: spent / done for role, spent in used.items()}
        return result


async def measure(system: System) -> dict[str, Any]:
    """Return all figures of a running system: times in milliseconds, and rates in operations a second."""
    found: dict[str, Any] = {"version": system.version()}
    meter = _Meter(system)
    if isinstance(system, CallSystem):
        await system.call_many(100)  # some systems start their workers only with the first call
        found["calls"] = await meter.run("calls", timing.burst(system.call_many, CALLS), lambda *_: CALLS)
        times_ms = await timing.one_at_a_time(lambda: system.call_many(1), SINGLE_S)
        found["call_ms"] = timing.percentile(times_ms, 50)
        await system.clean()
    if isinstance(system, ProgramSystem):
        await system.run_programs(10)
        found["programs"] = await timing.burst(system.run_programs, PROGRAMS)
        await system.clean()
    if isinstance(system, StoreSystem):
        work = timing.one_at_a_time(system.store, SINGLE_S)
        times_ms = await meter.run("commit", work, lambda times, _: len(times))
        found["commit_ms"] = timing.percentile(times_ms, 50)
        await system.clean()
        for callers in CALLERS:
            name = f"commits_{callers}"
            rate = timing.at_once(system.store, callers, CALLERS_S)
            found[name] = await meter.run(name, rate, lambda rate, took_s: rate * took_s)
            await system.clean()
        found["failover_ms"] = timing.percentile([await system.kill_leader() for _ in range(KILLS)], 50)
    return {**found, "cpu_ms": meter.cpu_ms}


async def main(name: str) -> None:
    """Measure one system and print its figures."""
    system = SYSTEMS[name]()
    await system.start()
    try:
        found = await measure(system)
    finally:
        await system.stop()
    print(json.dumps(found))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

"""Adapters that give the systems compared by ``scripts/bench run`` a common interface.

`rounds` imports this module in each system's own environment, so third-party imports must stay inside the adapters.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import cache, cached_property
from importlib.metadata import version
from pathlib import Path
from typing import Any

from scripts.lib.bench import postgres
from scripts.lib.bench.etcd_client import EtcdClient
from scripts.lib.bench.functions import multiply, square

WORKERS = 3
"""Worker processes per system, matching a three-node cluster with one slot per node."""
START_TIMEOUT_S = 60.0


_counter = itertools.count()


def new_value() -> str:
    """Return a unique 100-character commit payload that also parses as a number of seconds."""
    return f"0.{next(_counter):098d}"


class System(ABC):
    """A system under test. It runs locally and keeps its files in the current directory."""

    @abstractmethod
    async def start(self) -> None:
        """Start the system and wait until it is ready."""

    @abstractmethod
    async def stop(self) -> None:
        """Stop the system."""

    @abstractmethod
    def version(self) -> str:
        """Return the name and version of the system."""

    def apply_tunings(self, metric: str) -> Iterator[None]:
        """Apply each configuration that is worth trying for a metric, and yield while it is measured."""
        yield


class MapSystem(System):
    """A system that runs Python functions in other processes.

    Attributes:
        first_map_code: a line with which a new program connects and computes `results` from `square` and `numbers`.
        joblib_backend: the name of the system's backend, if it has one.
    """

    first_map_code: str
    joblib_backend: str

    @abstractmethod
    def map(self, numbers: range, size: int | None) -> list[int]:
        """Square the numbers with the system's native map.

        Args:
            size: batch size, or None for the system's default.
        """


class JobSystem(System):
    """A system that runs the CPU-bound tasks of `cpu_job`."""

    def prepare_job(self) -> None:
        """Configure the system for long tasks, with its scheduler outside the client's process."""

    @abstractmethod
    def run_job(self, tasks: Sequence[tuple[int, int]]) -> list[int]:
        """Submit one `multiply` call per task, then gather the results."""


class ServerSystem(System):
    """A system whose queue or cluster state is held by a server process."""

    @abstractmethod
    def find_scheduler(self) -> int:
        """Return the pid of that process. Call `JobSystem.prepare_job` first."""


class CallSystem(MapSystem, JobSystem):
    """A system that also returns a future per call."""

    @abstractmethod
    def submit(self, numbers: range) -> list[int]:
        """Square the numbers by submitting one call each, then gathering the results."""


class FunctionSystem(CallSystem):
    """A system that runs arbitrary functions on picklable arguments."""

    @abstractmethod
    def call_each(self, function: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
        """Submit one call per value, then gather the results."""

    @abstractmethod
    def map_each(self, function: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
        """Apply `function` using the system's ``map`` with default settings."""

    def share(self, value: object) -> object:
        """Prepare a large argument for reuse, as the system's documentation recommends."""
        return value

    def submit(self, numbers: range) -> list[int]:
        return self.call_each(square, numbers)

    def run_job(self, tasks: Sequence[tuple[int, int]]) -> list[int]:
        return self.call_each(multiply, tasks)


class ExecutorSystem(FunctionSystem):
    """A system that implements ``concurrent.futures.Executor``."""

    executor: Executor

    def map(self, numbers: range, size: int | None) -> list[int]:
        if size is None:
            return self.map_each(square, numbers)
        return list(self.executor.map(square, numbers, chunksize=size))

    def call_each(self, function: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
        futures = [self.executor.submit(function, item) for item in values]
        return [future.result() for future in futures]

    def map_each(self, function: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
        return list(self.executor.map(function, values))


class PoolSystem(System):
    """A system that implements ``multiprocessing.Pool``."""

    @abstractmethod
    def open_pool(self) -> AbstractContextManager[Any]:
        """Return a pool with `WORKERS` processes."""


class ProgramSystem(System):
    """A system that runs programs, `WORKERS` at a time."""

    @abstractmethod
    async def run_programs(self, count: int) -> None:
        """Run ``true`` `count` times and wait for completion."""


class StoreSystem(System):
    """A three-node replicated store that acknowledges a write once it is durable on two."""

    @abstractmethod
    async def store(self) -> None:
        """Write a `new_value` and wait for the acknowledgement."""

    @abstractmethod
    async def fail_leader(self, signum: signal.Signals) -> float:
        """Send SIGKILL or SIGSTOP to the leader, and restart it after the failover.

        Returns:
            Milliseconds from the signal to the next acknowledged write.
        """


# --- the systems -----------------------------------------------------------------------------------------------------


class RaftScheduler(ExecutorSystem, PoolSystem, ProgramSystem, StoreSystem, ServerSystem):
    """This project. Uses only the public CLI and SDK, so it also works with old releases."""

    first_map_code = (
        "import raftctl; executor = raftctl.RaftExecutor(); results = executor.map(square, numbers)"
    )
    joblib_backend = "raft"

    async def start(self) -> None:
        import raftctl

        self._sdk = raftctl
        run_raftctl("cluster", "up", "-n", str(WORKERS), "--slots", "1")
        self._connect()

    def _connect(self) -> None:
        self._client = self._sdk.AsyncClient()
        self.executor = self._sdk.RaftExecutor()

    async def _disconnect(self) -> None:
        self.executor.shutdown()
        await self._client.close()

    async def stop(self) -> None:
        await self._disconnect()
        run_raftctl("cluster", "down", "--purge")

    def version(self) -> str:
        return f"raft-scheduler {self._sdk.__version__}"

    def open_pool(self) -> AbstractContextManager[Any]:
        return self._sdk.Pool(WORKERS)

    def find_scheduler(self) -> int:
        nodes = json.loads(run_raftctl("node", "list", "-o", "json"))
        # The node list also marks the leader, but 0.5.0 uses another key for that.
        leader = json.loads(run_raftctl("raft", "status", "-o", "json"))["leader"]
        return next(int(node["pid"]) for node in nodes if node["id"] == leader)

    async def run_programs(self, count: int) -> None:
        array = self._sdk.Submission("shell", ("true",), array=range(1, count + 1))
        job = await self._client.wait_job((await self._client.submit(array)).job_id)
        if job.succeeded != count:
            raise RuntimeError(f"only {job.succeeded} of {count} programs succeeded")

    async def store(self) -> None:
        # The one-hour delay keeps the task from running.
        await self._client.submit(self._sdk.Submission("sleep", (new_value(),), delay=3600))

    async def fail_leader(self, signum: signal.Signals) -> float:
        leader = self.find_scheduler()
        await self.store()  # opens the connection
        start_s = time.monotonic()
        os.kill(leader, signum)
        await self.store()
        elapsed_ms = 1000 * (time.monotonic() - start_s)
        if signum is signal.SIGSTOP:
            os.kill(leader, signal.SIGKILL)
        await self._disconnect()
        run_raftctl("cluster", "start")
        self._connect()
        return elapsed_ms


def run_raftctl(*argv: str) -> bytes:
    """Run a ``raftctl`` command and return its stdout."""
    return subprocess.run(
        (sys.executable, "-m", "raftctl", *argv),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        check=True,
    ).stdout


class Etcd(StoreSystem):
    """Three members with the default settings. The client is connected to the leader."""

    async def start(self) -> None:
        from raftctl.cluster.ports import find_free_ports

        ports = find_free_ports(6)
        self._ports = ports[:3]
        peers = [f"http://127.0.0.1:{port}" for port in ports[3:]]
        clients = [f"http://127.0.0.1:{port}" for port in self._ports]
        cluster = ",".join(f"e{index}={url}" for index, url in enumerate(peers))
        self._commands = [
            (
                *("etcd", "--name", f"e{index}", "--data-dir", f"e{index}", "--logger", "zap"),
                *("--listen-client-urls", client, "--advertise-client-urls", client),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                *("--initial-cluster", cluster),
            )
            for index, (client, peer) in enumerate(zip(clients, peers, strict=True))
        ]
        self._members = [_start_quietly(command) for command in self._commands]
        await self._connect()

    async def stop(self) -> None:
        await self._client.close()
        for member in self._members:
            member.kill()
            member.wait()

    def version(self) -> str:
        return f"etcd {_capture_stdout('etcd', '--version').split()[2]}"

    async def _connect(self) -> None:
        """Wait until all members agree on the leader, and connect to it."""
        endpoints = ",".join(f"127.0.0.1:{port}" for port in self._ports)
        deadline_s = time.monotonic() + START_TIMEOUT_S
        ids: list[int] = []
        leaders: set[int] = set()
        while not (len(ids) == 3 and len(leaders) == 1 and leaders <= set(ids)):
            if time.monotonic() > deadline_s:
                raise TimeoutError("the etcd members do not agree on a leader")
            await asyncio.sleep(0.1)
            output = _capture_stdout("etcdctl", "--endpoints", endpoints, "endpoint", "status", "-w", "json")
            rows = [item["Status"] for item in json.loads(output or "[]")]
            ids = [row["header"]["member_id"] for row in rows]
            leaders = {row.get("leader") for row in rows}
        self._leader = ids.index(leaders.pop())
        self._client = await EtcdClient.connect(self._ports[self._leader])

    async def store(self) -> None:
        await self._client.put(new_value().encode())

    async def fail_leader(self, signum: signal.Signals) -> float:
        await self._client.close()
        survivor = await EtcdClient.connect(self._ports[self._leader - 1])
        leader = self._members[self._leader]
        start_s = time.monotonic()
        leader.send_signal(signum)
        await _put_until_acknowledged(survivor)
        elapsed_ms = 1000 * (time.monotonic() - start_s)
        await survivor.close()
        leader.kill()
        leader.wait()
        self._members[self._leader] = _start_quietly(self._commands[self._leader])
        await self._connect()
        return elapsed_ms


async def _put_until_acknowledged(client: EtcdClient) -> None:
    """Send puts until one is acknowledged.

    A leaderless member drops puts and takes seconds to report it, so send one every 10 ms without waiting.
    """
    pending: set[asyncio.Future[None]] = set()
    while True:
        pending.add(client.put(new_value().encode()))
        done, pending = await asyncio.wait(pending, timeout=0.01, return_when=asyncio.FIRST_COMPLETED)
        if any(put.exception() is None for put in done):
            for put in pending:
                put.cancel()
            return
        if done:
            await asyncio.sleep(0.01)


class Ray(FunctionSystem, PoolSystem, ServerSystem):
    """Single-machine Ray. Ray tasks have no ``map``, so that comes from its ``multiprocessing.Pool`` replacement."""

    async def start(self) -> None:
        import ray

        context = ray.init(
            num_cpus=WORKERS,
            include_dashboard=False,
            log_to_driver=False,
            logging_level="error",
            object_store_memory=2**30,
            _temp_dir=os.getcwd(),
        )
        # For so few calls, plain tasks avoid the cost of starting a pool.
        self.first_map_code = (
            f"import ray; ray.init({context['gcs_address']!r}, log_to_driver=False); "
            "results = ray.get(list(map(ray.remote(square).remote, numbers)))"
        )
        self._ray = ray
        self._remote = cache(ray.remote)

    @cached_property
    def _pool(self) -> Any:
        """The pool, started on demand so that its processes do not count towards the idle cost."""
        from ray.util.multiprocessing import Pool

        return Pool(WORKERS)

    async def stop(self) -> None:
        self._ray.shutdown()

    def version(self) -> str:
        return f"Ray {version('ray')}"

    def open_pool(self) -> AbstractContextManager[Any]:
        return nullcontext(self._pool)

    def find_scheduler(self) -> int:
        (gcs,) = self._ray._private.worker.global_worker.node.all_processes["gcs_server"]
        return int(gcs.process.pid)

    def map(self, numbers: range, size: int | None) -> list[int]:
        return list(self._pool.map(square, numbers, size))

    def call_each(self, function: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
        remote = self._remote(function)
        return list(self._ray.get([remote.remote(item) for item in values]))

    def map_each(self, function: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
        return list(self._pool.map(function, values))

    def share(self, value: object) -> object:
        return self._ray.put(value)


class Dask(FunctionSystem, ServerSystem):
    """Dask with a local cluster."""

    joblib_backend = "dask"

    async def start(self) -> None:
        from distributed import Client, LocalCluster

        self._cluster = LocalCluster(n_workers=WORKERS, threads_per_worker=1, dashboard_address=None)
        self._client = Client(self._cluster)
        self.first_map_code = (
            f"import distributed; client = distributed.Client({self._cluster.scheduler_address!r}); "
            "results = client.gather(client.map(square, numbers))"
        )

    async def stop(self) -> None:
        self._client.close()
        self._cluster.close()

    def version(self) -> str:
        return f"Dask {version('distributed')}"

    def prepare_job(self) -> None:
        from distributed import Client, SubprocessCluster

        self._client.close()
        self._cluster.close()
        self._cluster = SubprocessCluster(n_workers=WORKERS, threads_per_worker=1, dashboard_address=None)
        self._client = Client(self._cluster)
        self._client.wait_for_workers(WORKERS, START_TIMEOUT_S)

    def find_scheduler(self) -> int:
        return int(self._client.run_on_scheduler(os.getpid))

    def map(self, numbers: range, size: int | None) -> list[int]:
        from dask import bag

        if size is None:
            return self.map_each(square, numbers)
        # `Client.map` creates one task per call even with `batch_size`. A bag creates one per partition.
        return list(bag.from_sequence(numbers, partition_size=size).map(square).compute())

    def call_each(self, function: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
        return list(self._client.gather([self._client.submit(function, item, pure=False) for item in values]))

    def map_each(self, function: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
        return list(self._client.gather(self._client.map(function, values, pure=False)))

    def share(self, value: object) -> object:
        return self._client.scatter(value)


class Celery(CallSystem, ServerSystem):
    """Celery with a Redis that fsyncs once per second, so a power failure loses the latest tasks."""

    async def start(self) -> None:
        path = f"{os.getcwd()}/redis.sock"
        os.environ["BENCH_REDIS"] = f"redis+socket://{path}"
        durable = ("--appendonly", "yes", "--appendfsync", "everysec", "--save", "")
        self._redis = _start_quietly(("redis-server", "--port", "0", "--unixsocket", path, *durable))
        self._wait_for_redis(path)
        from scripts.lib.bench.celery_app import task

        worker = ("worker", "--concurrency", str(WORKERS), "--loglevel", "error")
        quiet = ("--without-gossip", "--without-mingle", "--without-heartbeat")
        self._worker = _start_quietly(
            (sys.executable, "-m", "celery", "-A", "scripts.lib.bench.celery_app", *worker, *quiet)
        )
        self._task: Any = task

    def _wait_for_redis(self, path: str) -> None:
        while _capture_stdout("redis-cli", "-s", path, "ping").strip() != "PONG":
            if self._redis.poll() is not None:
                raise RuntimeError(f"redis-server exited with status {self._redis.returncode}")
            time.sleep(0.05)

    async def stop(self) -> None:
        for process in (self._worker, self._redis):
            process.terminate()
            process.wait()

    def version(self) -> str:
        redis_version = _capture_stdout("redis-server", "--version").split()[2].removeprefix("v=")
        return f"Celery {version('celery')}, Redis {redis_version}"

    def map(self, numbers: range, size: int | None) -> list[int]:
        from celery import group

        if size is None:
            return list(group([self._task.s(item) for item in numbers])().get(timeout=START_TIMEOUT_S))
        chunks = self._task.chunks([(item,) for item in numbers], size)().get(timeout=START_TIMEOUT_S)
        return list(itertools.chain.from_iterable(chunks))

    def submit(self, numbers: range) -> list[int]:
        results = [self._task.delay(item) for item in numbers]
        return [result.get(timeout=START_TIMEOUT_S) for result in results]

    def run_job(self, tasks: Sequence[tuple[int, int]]) -> list[int]:
        from scripts.lib.bench.celery_app import multiply_task

        results = [multiply_task.delay(task) for task in tasks]
        return [result.get(timeout=START_TIMEOUT_S) for result in results]

    def find_scheduler(self) -> int:
        return self._redis.pid


class Dbos(CallSystem, ServerSystem):
    """A DBOS queue on one PostgreSQL server that fsyncs every commit."""

    QUEUE = "bench"
    QUEUE_DISCOVERY_S = 1.0
    """How long a worker may take to start polling a new queue."""
    # Frequent polling cuts latency but takes CPU time from the calls, so the best interval depends on the machine.
    LATENCY_POLLING_INTERVALS_S = (0.001, 0.003, 0.01, 0.02)
    THROUGHPUT_POLLING_INTERVALS_S = (0.02, 0.1, 0.5)
    JOB_POLLING_INTERVAL_S = 0.1
    RESULT_POLLS_PER_QUEUE_POLL = 5

    async def start(self) -> None:
        import sqlalchemy
        from dbos import DBOSClient

        with ExitStack() as stack:
            url = stack.enter_context(postgres.run_server(Path.cwd() / "postgres"))
            for _ in range(WORKERS):
                self._start_worker(url, stack)
            # Unlike the client's own engine, this one does not ping the server before each transaction.
            self._engine = sqlalchemy.create_engine(url)
            self._client = DBOSClient(system_database_engine=self._engine)
            stack.callback(self._client.destroy)
            self._cleanup = stack.pop_all()
        await asyncio.sleep(self.QUEUE_DISCOVERY_S)

    def _start_worker(self, url: str, stack: ExitStack) -> None:
        command = (sys.executable, "-m", "scripts.lib.bench.dbos_app", url, self.QUEUE)
        worker = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        stack.callback(worker.terminate)
        assert worker.stdout is not None
        if not worker.stdout.readline():
            raise RuntimeError(f"a DBOS worker exited with status {worker.wait()}")

    async def stop(self) -> None:
        self._cleanup.close()

    def version(self) -> str:
        postgres_version = _capture_stdout("postgres", "--version").split()[2]
        return f"DBOS {version('dbos')}, PostgreSQL {postgres_version}"

    def apply_tunings(self, metric: str) -> Iterator[None]:
        is_latency = metric == "call_ms"
        intervals_s = self.LATENCY_POLLING_INTERVALS_S if is_latency else self.THROUGHPUT_POLLING_INTERVALS_S
        queue = self._client.retrieve_queue(self.QUEUE)
        for interval_s in intervals_s:
            # Workers approach a shorter interval by only 10% per poll.
            settling_s = 10 * max(0.0, queue.polling_interval_sec - interval_s)
            queue.set_polling_interval_sec(interval_s)
            time.sleep(settling_s)
            self._result_interval_s = interval_s / self.RESULT_POLLS_PER_QUEUE_POLL
            yield

    def map(self, numbers: range, size: int | None) -> list[int]:
        if size is None:
            return self._gather(self._enqueue_together("square", numbers))
        batches = [numbers[start : start + size] for start in range(0, len(numbers), size)]
        results = self._gather(self._enqueue_together("square_batch", batches))
        return list(itertools.chain.from_iterable(results))

    def submit(self, numbers: range) -> list[int]:
        options = {"queue_name": self.QUEUE, "workflow_name": "square"}
        return self._gather([self._client.enqueue(options, number) for number in numbers])

    def prepare_job(self) -> None:
        queue = self._client.retrieve_queue(self.QUEUE)
        queue.set_worker_concurrency(1)  # otherwise one worker can take all tasks, and run them in threads
        queue.set_polling_interval_sec(self.JOB_POLLING_INTERVAL_S)
        self._result_interval_s = self.JOB_POLLING_INTERVAL_S
        time.sleep(self.QUEUE_DISCOVERY_S)

    def run_job(self, tasks: Sequence[tuple[int, int]]) -> list[int]:
        return self._gather(self._enqueue_together("multiply", tasks))

    def find_scheduler(self) -> int:
        """Return the postmaster's pid. The server's other processes exit when it dies."""
        return int(Path("postgres/postmaster.pid").read_text().split()[0])

    def _enqueue_together(self, workflow: str, values: Sequence[object]) -> list[Any]:
        """Enqueue one workflow per value in a single transaction, and return their handles."""
        options = {"queue_name": self.QUEUE, "workflow_name": workflow}
        with self._engine.begin() as connection:
            return [self._client.enqueue_in_transaction(connection, options, value) for value in values]

    def _gather(self, handles: Sequence[Any]) -> list[Any]:
        return [handle.get_result(polling_interval_sec=self._result_interval_s) for handle in handles]


class Pool(ExecutorSystem, PoolSystem):
    """The standard library's ``ProcessPoolExecutor`` and ``Pool``: no network and no persistence."""

    first_map_code = (
        f"from concurrent import futures; executor = futures.ProcessPoolExecutor({WORKERS}); "
        "results = executor.map(square, numbers)"
    )

    async def start(self) -> None:
        self.executor = ProcessPoolExecutor(WORKERS)

    async def stop(self) -> None:
        self.executor.shutdown()

    def version(self) -> str:
        return f"Python {sys.version.split()[0]}"

    def open_pool(self) -> AbstractContextManager[Any]:
        return multiprocessing.Pool(WORKERS)


class Joblib(MapSystem):
    """joblib's default process backend: no network and no persistence."""

    first_map_code = (
        f"import joblib; results = joblib.Parallel({WORKERS})(map(joblib.delayed(square), numbers))"
    )
    joblib_backend = "loky"

    async def start(self) -> None:
        pass

    async def stop(self) -> None:
        pass

    def version(self) -> str:
        return f"joblib {version('joblib')}"

    def map(self, numbers: range, size: int | None) -> list[int]:
        import joblib  # type: ignore[import-untyped]  # joblib has no type stubs

        call = joblib.delayed(square)
        return list(joblib.Parallel(WORKERS, batch_size=size or "auto")(call(item) for item in numbers))


class HyperQueue(ProgramSystem, JobSystem, ServerSystem):
    """HyperQueue on one machine. Its Python package runs the server and the worker in one process."""

    async def start(self) -> None:
        from hyperqueue import Client

        ready = f"{os.getcwd()}/ready"
        self._server = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "scripts.lib.bench.hyperqueue_app", str(WORKERS), ready
        )
        _wait_for_file(ready)
        self._client = Client(os.getcwd())

    async def stop(self) -> None:
        self._server.kill()
        await self._server.wait()

    def find_scheduler(self) -> int:
        return self._server.pid

    def version(self) -> str:
        return f"HyperQueue {version('hyperqueue')}"

    async def run_programs(self, count: int) -> None:
        from hyperqueue import Job

        job = Job()
        self._run(job, [job.program(["true"]) for _ in range(count)])

    def run_job(self, tasks: Sequence[tuple[int, int]]) -> list[int]:
        from hyperqueue import Job

        # HyperQueue returns no values, so each task is a program that prints its result to a file.
        outputs = {task: Path(f"result-{next(_counter)}").absolute() for task in tasks}
        code = f"from {multiply.__module__} import multiply; print(multiply({{}}))"
        job = Job()
        programs = [
            job.program([sys.executable, "-c", code.format(task)], stdout=str(path))
            for task, path in outputs.items()
        ]
        self._run(job, programs)
        return [int(path.read_text()) for path in outputs.values()]

    def _run(self, job: Any, tasks: Sequence[Any]) -> None:
        # `wait_for_jobs` returns up to a second late. Instead, wait for a sentinel file, created by a final task that
        # depends on all others.
        sentinel = f"{os.getcwd()}/finished-{next(_counter)}"
        job.program(["touch", sentinel], deps=tasks)
        self._client.submit(job)
        _wait_for_file(sentinel)


def _wait_for_file(path: str) -> None:
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while not os.path.exists(path):
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"{path} was not created")
        time.sleep(0.005)


class Xargs(ProgramSystem):
    """``xargs -P``, the cheapest way to start programs."""

    argv = ("xargs", "-P", str(WORKERS), "-n", "1", "true")

    async def start(self) -> None:
        pass

    async def stop(self) -> None:
        pass

    def version(self) -> str:
        return _capture_stdout("xargs", "--version").splitlines()[0]

    async def run_programs(self, count: int) -> None:
        numbers = "".join(f"{number}\n" for number in range(count))
        process = await asyncio.create_subprocess_exec(*self.argv, stdin=subprocess.PIPE)
        await process.communicate(numbers.encode())


SYSTEMS: dict[str, type[System]] = {
    "raft-scheduler": RaftScheduler,
    "etcd": Etcd,
    "ray": Ray,
    "dask": Dask,
    "celery": Celery,
    "dbos": Dbos,
    "pool": Pool,
    "joblib": Joblib,
    "hyperqueue": HyperQueue,
    "xargs": Xargs,
}


def _start_quietly(command: Sequence[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def _capture_stdout(*command: str) -> str:
    """Return a command's stdout, ignoring its exit status."""
    return subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, check=False
    ).stdout

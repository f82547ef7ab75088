"""Slow is not dead: healthy tasks survive overloaded members and starved nodes.

Members are throttled, so that a few dozen simulated workers load them like hundreds. Each test prints its counts.
"""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager

import pytest

from raftctl import AsyncClient, Graph, Submission
from raftd.security import join_file
from scripts.lib.bench.fleet import BUSY_TASK_S, simulate_workers
from tests.support.cgroups import new_cgroup
from tests.support.process_cluster import ClusterFactory, ProcessCluster, shell
from tests.support.waiting import hold_fault

LONG_LEASE_MS = 20_000

pytestmark = [
    pytest.mark.check("overload"),
    pytest.mark.cgroup("cpu"),
    pytest.mark.timeout(900),
    pytest.mark.parametrize("lease_ms", [6_000, LONG_LEASE_MS]),
]

MEMBERS = ("n1", "n2", "n3")
CLIENT_TIMEOUT_S = 180.0
DELAYED_TASK = Submission("noop", delay=3600)
STORM_S = 20.0
GRAPH_SIZE = 2_000

# The lock fails a task whose previous attempt is still alive. Hashing releases the GIL; the alarm needs no CPU time.
SPIN_FOR_25_S = """
import fcntl, hashlib, os, signal, sys, threading

fcntl.flock(os.open(sys.argv[1], os.O_CREAT), fcntl.LOCK_EX | fcntl.LOCK_NB)
reader, writer = os.pipe()

def spin():
    os.read(reader, 1)
    hashlib.pbkdf2_hmac("sha256", b"", b"", 2**31 - 1)

for _ in range(128):
    threading.Thread(target=spin).start()
signal.alarm(25)
os.close(writer)
signal.pause()
"""


@pytest.fixture
def members(make_cluster: ClusterFactory, lease_ms: int) -> ProcessCluster:
    """Three members without slots."""
    cluster = make_cluster(len(MEMBERS), "--slots=0", default_timers=True)
    cluster.run("settings", f"lease_ms={lease_ms}")
    return cluster


def connect(cluster: ProcessCluster) -> AsyncClient:
    addresses = [address for _, address in join_file.read(cluster.join_file).addresses]
    return AsyncClient(cluster.endpoints(*addresses), timeout=CLIENT_TIMEOUT_S)


@asynccontextmanager
async def surviving_job(
    cluster: ProcessCluster,
    lease_ms: int,
    worker_count: int = 60,
    cores: float = 0.15,
    may_kill: bool = False,
) -> AsyncIterator[AsyncClient]:
    """Keep workers busy on throttled members while the block injects a fault, and then verify the outcome.

    The cluster must recover while it is still throttled. No task may fail, and no attempts may overlap. With the long
    lease, no attempt may be killed, unless `may_kill` is set.
    """
    async with (
        connect(cluster) as client,
        simulate_workers(worker_count, BUSY_TASK_S, cluster.environment) as fleet,
    ):
        job_id = (await client.submit(Submission("noop", array=range(20_000)))).job_id or ""
        await fleet.wait_until_steady(3_000)
        term = (await client.status()).term
        with ExitStack() as stack:
            cgroups = {name: stack.enter_context(new_cgroup("cpu")) for name in MEMBERS}
            for name, cgroup in cgroups.items():
                cgroup.limit_cpu(cores)
                cgroup.procs.write_text(str(cluster.pid(name)))
            await fleet.wait_until_steady(3_000)
            before = await fleet.counts()
            yield client
            recovery_s = await fleet.wait_until_steady(lease_ms)
            after = await fleet.counts()
            job = await client.job(job_id)
            assert any(cgroup.throttled_periods() for cgroup in cgroups.values())
        overlap_count = await fleet.count_overlaps()
        election_count = (await client.status()).term - term

    print(
        f"\n{after.killed} attempts killed with {before.running} running, {job.failed} tasks failed, "
        f"{overlap_count} overlaps, {after.lost} workers lost, {after.connects - before.connects} connects, "
        f"{election_count} elections, steady {recovery_s:.0f} s after the fault"
    )
    assert (job.failed, job.cancelled, overlap_count) == (0, 0, 0)
    if lease_ms == LONG_LEASE_MS and not may_kill:
        assert after.killed == 0
    for name in MEMBERS:
        assert "Traceback" not in (cluster.directory / name / "raftd.log").read_text()


async def test_job_survives_killed_leader(members: ProcessCluster, lease_ms: int) -> None:
    async with surviving_job(members, lease_ms) as client:
        os.kill(members.pid((await client.status()).leader or ""), signal.SIGKILL)


async def test_job_survives_8000_submissions_in_flight(members: ProcessCluster, lease_ms: int) -> None:
    async def submit_batches() -> int:
        count, deadline_s = 0, time.monotonic() + STORM_S
        async with connect(members) as client:
            while time.monotonic() < deadline_s:
                replies = await client.submit_many([DELAYED_TASK] * 1_000)
                assert not {repr(reply) for reply in replies if isinstance(reply, Exception)}
                count += len(replies)
        return count

    async with surviving_job(members, lease_ms):
        counts = await asyncio.gather(*(submit_batches() for _ in range(8)))
        print(f"\nsubmissions accepted per client: {counts}", end="")


@pytest.mark.parametrize(("length", "may_kill"), [(8_000, False), (16_000, True)])
async def test_job_survives_cancellation_of_long_chain(
    members: ProcessCluster, lease_ms: int, length: int, may_kill: bool
) -> None:
    """The longer chain blocks each member for over half a lease: the limit in docs/guide/scheduling.md."""
    async with connect(members) as client:
        root = last = (await client.submit(DELAYED_TASK)).task_id
        for _ in range(length // GRAPH_SIZE):
            links = {f"k{i}": Submission("noop", after=f"k{i - 1}" if i else last) for i in range(GRAPH_SIZE)}
            last = (await client.submit(Graph(links))).task_ids[-1]

    async with surviving_job(members, lease_ms, may_kill=may_kill) as client:
        await client.cancel(root)
        assert (await client.task(last)).state == "cancelled"


async def test_job_survives_repeated_stalls_of_all_members(members: ProcessCluster, lease_ms: int) -> None:
    def signal_members(signum: signal.Signals) -> None:
        for name in MEMBERS:
            os.kill(members.pid(name), signum)

    async with surviving_job(members, lease_ms, worker_count=10, cores=0.3):
        for gap_s in (3, 3, 4, 5, 0):  # long enough for the killed tasks to restart
            signal_members(signal.SIGSTOP)
            try:
                await hold_fault(7)
            finally:
                signal_members(signal.SIGCONT)
            await hold_fault(gap_s)


@pytest.mark.requires("taskset")
def test_tasks_with_128_threads_succeed_on_their_nodes_core(
    make_cluster: ClusterFactory, lease_ms: int
) -> None:
    cluster = make_cluster(0)
    home = cluster.home
    (home / "spin.py").write_text(SPIN_FOR_25_S)
    with new_cgroup("cpu") as cgroup:
        cgroup.limit_cpu(1)
        # Nodes and tasks share one cgroup, as under systemd, Slurm or Kubernetes.
        confine = f'echo $$ >{cgroup.procs} && exec taskset -c {max(os.sched_getaffinity(0))} "$@"'
        up = (sys.executable, "-m", "raftctl", "cluster", "up", "-q", "-n3", "--slots=2")
        subprocess.run(
            ["sh", "-c", confine, "sh", *up],
            env=cluster.environment,
            cwd=home,
            check=True,
            stdout=subprocess.DEVNULL,
        )
        cluster.run("settings", f"lease_ms={lease_ms}")

        spin = f'"{sys.executable}" {home}/spin.py {home}/lock-{{}}; test $? = {128 + signal.SIGALRM}'
        job_id = cluster.submit("--array", "1-6", *shell(spin))
        with cluster.start("wait", job_id, "--timeout", "10m") as waiter:  # too long for `run`
            waiter.communicate()
        cluster.run("cluster", "wait", "--for", "healthy", "--timeout", "2m")

    tasks = [cluster.task(f"t{number}") for number in range(1, 7)]
    print(
        "\nattempts:",
        Counter(attempt["reason"] or attempt["outcome"] for task in tasks for attempt in task["attempts"]),
    )
    assert [task["state"] for task in tasks] == ["succeeded"] * 6

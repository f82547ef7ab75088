"""One scenario on three machines, each of which runs a member under systemd with cgroup v2 and default settings.

This process is their client. It must run in new network, mount and PID namespaces, where it connects the machines with
a bridge. Durations are printed, but never checked: they depend on the host's load.
"""

import os
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from raftctl import Client
from raftd.errors import ExitCode
from tests.support import ROOT
from tests.support.process_cluster import COMMAND_TIMEOUT_S, LOG_LINES, CommandResult, ProcessCluster
from tests.support.waiting import wait_until
from tests.verification.power_cut import workloads
from tests.verification.power_cut.ledger import LedgerFile, Promise
from tests.verification.power_cut.machine import MOUNT_OPTIONS, SOURCES, Machine
from tests.verification.power_cut.workloads import LARGE_BYTES, LARGE_PREFIX, Workload, run_workload

ADDRESSES = {"m1": "10.77.0.1", "m2": "10.77.0.2", "m3": "10.77.0.3"}
LAPTOP_ADDRESS = "10.77.0.100"
CLOCK_OFFSETS_S = {"m1": 0, "m2": 90, "m3": -90}
SCENARIOS = (
    "leader",
    "follower",
    "majority",
    "all",
    "pause",
    "upload",
    "replication",
    "download",
    "oom_group",
    "memory_high",
)
"""Methods of `Laptop`."""
BRIDGE = "switch"
TIMEOUT = "--timeout=150s"
LOAD_INTERVAL_S = 2.0
SHORT_INTERVAL_S = 0.1
COUNTER = 'seq 1 3; [ "$RAFTD_ATTEMPT" != 1 ] || { echo $$ >/tmp/counter.pid; exec sleep infinity; }; seq 4 6'
"""A program whose first attempt hangs after half of its output."""


class Laptop:
    """The client of a cluster on three machines."""

    def __init__(self, directory: Path) -> None:
        self._home = directory / "laptop"
        self._home.mkdir()
        self._machines = {name: Machine(directory / name) for name in ADDRESSES}
        self._ledger = LedgerFile(directory)
        self._cli = ProcessCluster("power", self._home)
        self._cli.run(
            "cluster", "prepare", self._cli.name, "--lease=6s", *(f"{name}:7411" for name in ADDRESSES)
        )
        self._join_file = self._home / "m1.join"

    def run(self, scenario: str) -> None:
        """Create the cluster, run a scenario, and audit the ledger once all machines are back."""
        os.chdir(self._home)
        for name, machine in self._machines.items():
            machine.create(disk_count=1)
            shutil.copy(f"{name}.join", machine.directory / "node.join")
        try:
            self._power_on(*ADDRESSES)
            for name in ADDRESSES:
                self._raftctl("node", "label", name, workloads.WORKER_LABEL, f"machine={name}")
            getattr(self, scenario)()
            self._audit()
            self._raftctl("blob", "verify", "--all")
        except Exception:
            for name, machine in self._machines.items():
                print(f"--- {name}", *machine.output.read_text().splitlines()[-LOG_LINES:], sep="\n")
            raise

    # --- scenarios ---

    def leader(self) -> None:
        """The leader's machine loses power. The other two continue."""
        self._lose_minority(self._members()[0])

    def follower(self) -> None:
        """A follower's machine loses power. The other two continue."""
        self._lose_minority(self._members()[1])

    def majority(self) -> None:
        """The leader and a follower lose power."""
        self._lose_quorum(*self._members()[:2])

    def all(self) -> None:
        """All machines lose power."""
        self._lose_quorum(*self._members())

    def pause(self) -> None:
        """The leader's machine is paused until its task has rerun elsewhere. It must then kill the stale attempt."""
        victim = self._members()[0]
        with self._load():
            with self._counter(victim):
                self._machines[victim].pause()
            self._machines[victim].resume()
            self._raftctl("cluster", "wait", "--for=healthy")
        wait_for_exit = "pid=$(cat /tmp/counter.pid) && while [ -e /proc/$pid ]; do sleep 0.1; done"
        self._raftctl("run", f"--require=machine={victim}", wait_for_exit)

    def upload(self) -> None:
        """A machine loses power while it receives a blob."""
        self._interrupt_transfer(self._put_large_blob, after_bytes=LARGE_BYTES // 4)

    def replication(self) -> None:
        """A machine loses power when it has received a blob, but has not acknowledged it."""
        self._interrupt_transfer(self._put_large_blob, after_bytes=LARGE_BYTES)

    def download(self) -> None:
        """A machine loses power while it sends a blob to the audit."""
        self._put_large_blob()
        self._interrupt_transfer(self._audit, after_bytes=LARGE_BYTES // 4)

    def oom_group(self) -> None:
        """A node warns if, as on Kubernetes, the OOM killer would kill its whole cgroup."""
        self._reboot("m1", "MemoryMax=400M", "OOMPolicy=kill")
        self._check_cgroup_warning(
            "m1", "cgroup_oom_group", "memory.oom.group", remedy="singleProcessOOMKill"
        )

    def memory_high(self) -> None:
        """A node warns if the kernel would throttle it, unless it reaches MemoryMax first."""
        self._reboot("m1", "MemoryHigh=400M")
        self._reboot("m2", "MemoryHigh=400M", "MemoryMax=400M")
        self._check_cgroup_warning("m1", "cgroup_memory_high", "memory.high", remedy="MemoryMax=")

    # --- outages ---

    def _lose_minority(self, victim: str) -> None:
        with self._load(), self._counter(victim):
            self._power_off(victim)
        # Recent output may exist only on the victim.
        self._audit(skipped_kinds=("stdout", "output"))
        self._power_on(victim)

    def _lose_quorum(self, *victims: str) -> None:
        with self._load(), self._counter(victims[0]):
            self._power_off(*victims)
            self._raftctl("submit", "noop", timeout="--timeout=10s", code=ExitCode.UNAVAILABLE)
            self._power_on(*victims)

    def _interrupt_transfer(self, transfer: Callable[[], None], after_bytes: int) -> None:
        """Cut the power of the busiest machine once the laptop has sent or received `after_bytes`."""
        before = _read_traffic()
        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(transfer)
            wait_until(
                lambda: future.done() or (_read_traffic() - before)[BRIDGE] >= after_bytes,
                COMMAND_TIMEOUT_S,
                f"{after_bytes} bytes are transferred",
            )
            traffic = _read_traffic() - before
            victim = max(ADDRESSES, key=lambda name: traffic[name])
            assert not future.done(), f"the transfer ended before the cut: {future.exception()!r}"
            with _measure(f"the rest of the transfer without {victim}"):
                self._power_off(victim)
                future.result()
        self._audit()
        self._power_on(victim)

    # --- work ---

    @contextmanager
    def _load(self) -> Iterator[None]:
        """Repeat the workloads in the background, and report the slowest submission. No operation may fail."""
        stop = threading.Event()
        latencies_s = []

        def probe(client: Client, name: str) -> Iterator[Promise]:
            start_s = time.monotonic()
            acknowledgement = next(workloads.submit_noop(client, name))
            latencies_s.append(time.monotonic() - start_s)
            yield acknowledgement

        def repeat(workload: Workload, interval_s: float) -> None:
            while not stop.wait(interval_s):
                run_workload(workload, client, self._ledger)

        # --stdout needs a shared file system.
        remote = [workload for workload in workloads.WORKLOADS if workload is not workloads.run_with_streams]
        frequent = [probe, workloads.print_lines]
        with self._connect() as client, ThreadPoolExecutor(len(remote) + len(frequent)) as pool:
            for workload in remote:
                run_workload(workload, client, self._ledger)
            futures = [pool.submit(repeat, workload, LOAD_INTERVAL_S) for workload in remote]
            # Output is synced after a second, so only frequent programs have unsynced output at the cut.
            futures += [pool.submit(repeat, workload, SHORT_INTERVAL_S) for workload in frequent]
            try:
                yield
            finally:
                stop.set()
            for future in futures:
                future.result()
        print(f"the slowest of {len(latencies_s)} submissions took {max(latencies_s):.1f} s")

    @contextmanager
    def _counter(self, victim: str) -> Iterator[None]:
        """Start ``raftctl run`` on `victim`. After the block, it must finish, having printed each line once."""
        others = ADDRESSES.keys() - {victim}
        self._raftctl("node", "cordon", *others)
        with self._cli.start(f"--join-file={self._join_file}", "run", "--name=counter", COUNTER) as process:
            assert process.stdout is not None
            try:
                first_lines = [process.stdout.readline() for _ in range(3)]
                self._raftctl("node", "uncordon", *others)
                print(f"{victim} runs the program, and {self._members()[0]} is the leader")
                with _measure("the rest of `raftctl run`"):
                    yield
                    stdout, stderr = process.communicate(timeout=COMMAND_TIMEOUT_S)
            finally:
                process.kill()
        assert process.returncode == 0, stderr
        assert "".join([*first_lines, stdout]) == "1\n2\n3\n4\n5\n6\n", (first_lines, stdout, stderr)
        attempts = self._raftctl("task", "info", "counter", "-o", "json").json()["attempts"]
        assert (attempts[0]["node"], attempts[0]["outcome"]) == (victim, "lost"), attempts

    def _put_large_blob(self) -> None:
        with self._connect() as client:
            run_workload(workloads.put_blob, client, self._ledger, name=LARGE_PREFIX)

    # --- checks ---

    def _audit(self, skipped_kinds: tuple[str, ...] = ()) -> None:
        promises = [promise for promise in self._ledger.read().promises if promise.kind not in skipped_kinds]
        with self._connect() as client:
            workloads.audit(client, promises)
        print(f"the cluster kept {len(promises)} promises")

    def _check_cgroup_warning(self, name: str, code: str, setting: str, remedy: str) -> None:
        """Verify that only this node warns about a cgroup setting, and that the cluster counts as healthy."""
        for other, machine in self._machines.items():
            lines = machine.output.read_text().splitlines()
            warnings = [line for line in lines if "WARNING" in line and setting in line]
            assert [remedy in line for line in warnings] == ([True] if other == name else []), (
                other,
                warnings,
            )
        findings = self._raftctl("doctor", "-o", "json").json()
        [finding] = [finding for finding in findings if finding["code"].startswith("cgroup_")]
        expected = (code, "warning", name)
        assert (finding["code"], finding["severity"], finding["node"]) == expected, finding
        assert remedy in finding["hint"], finding
        self._raftctl("status", "--check")

    # --- machines and clients ---

    def _power_on(self, *names: str, unit_settings: tuple[str, ...] = ()) -> None:
        """Boot these machines, and wait until the cluster is healthy."""
        for name in names:
            machine = self._machines[name]
            settings = (
                "Environment=RAFTD_SLOTS=3",
                f"StandardOutput=append:{machine.output}",
                *unit_settings,
            )
            (machine.directory / "override.conf").write_text("\n".join(["[Service]", *settings]))
            identity = (name, ADDRESSES[name], CLOCK_OFFSETS_S[name])
            arguments = (*identity, MOUNT_OPTIONS, ROOT, sys.prefix, sys.base_prefix)
            command = shlex.join(map(str, ("exec", SOURCES / "systemd.sh", *arguments)))
            machine.power_on(command, f"eth0=tuntap,{name},02:00:00:00:00:0{name[-1]}")
        self._raftctl("cluster", "wait", "--for=healthy")

    def _power_off(self, *names: str) -> None:
        Machine.power_off(*(self._machines[name] for name in names))

    def _reboot(self, name: str, *unit_settings: str) -> None:
        self._power_off(name)
        self._power_on(name, unit_settings=unit_settings)

    def _members(self) -> list[str]:
        """Return the members' names, the leader's first."""
        leader = self._raftctl("status", "-o", "json").json()["leader"]
        return sorted(ADDRESSES, key=lambda name: name != leader)

    def _raftctl(self, *arguments: str, timeout: str = TIMEOUT, code: int = 0) -> CommandResult:
        return self._cli.run(f"--join-file={self._join_file}", timeout, *arguments, code=code)

    def _connect(self) -> Client:
        return Client(address=f"@{self._join_file}", timeout=COMMAND_TIMEOUT_S)


@contextmanager
def _measure(what: str) -> Iterator[None]:
    start_s = time.monotonic()
    yield
    print(f"{what} took {time.monotonic() - start_s:.1f} s")


def _read_traffic() -> Counter[str]:
    """Return the bytes that each network interface has sent and received. The laptop's is `BRIDGE`."""
    rows = (line.replace(":", " ").split() for line in Path("/proc/net/dev").read_text().splitlines()[2:])
    return Counter({row[0]: int(row[1]) + int(row[9]) for row in rows})


def _create_network(directory: Path) -> None:
    """Create the bridge with a port for each machine, and the host names, which the guests copy."""
    hosts = directory / "hosts"
    hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{ip} {name}\n" for name, ip in ADDRESSES.items()))
    subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)
    commands = [
        "link set lo up",
        # Without its own MAC address, a bridge uses that of a port.
        f"link add {BRIDGE} address 02:00:00:00:00:64 up type bridge",
        f"address add {LAPTOP_ADDRESS}/24 dev {BRIDGE}",
    ]
    for name in ADDRESSES:
        commands += [f"tuntap add {name} mode tap", f"link set {name} master {BRIDGE} up"]
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def main(directory: str, scenario: str) -> None:
    """Run the `Laptop` method that `scenario` names."""
    _create_network(Path(directory))
    Laptop(Path(directory)).run(scenario)


if __name__ == "__main__":
    main(*sys.argv[1:])

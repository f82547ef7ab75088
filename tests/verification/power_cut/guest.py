"""One boot of the guest: recover from the last cut as a user would, audit the ledger, and run a scenario.

A scenario schedules the cut within roughly as many flushes as it causes. If it finishes first, the power fails
immediately afterwards.
"""

import os
import re
import secrets
import sys
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from raftctl import Client
from tests.support.process_cluster import COMMAND_TIMEOUT_S, STABLE_LEADER_CONFIG, ProcessCluster, show_logs
from tests.verification.power_cut.ledger import LedgerFile, Promise
from tests.verification.power_cut.machine import Machine
from tests.verification.power_cut.workloads import (
    DATA_SIZES,
    WORKER_LABEL,
    WORKLOADS,
    Workload,
    audit,
    run_workload,
)

CONFIG = STABLE_LEADER_CONFIG + "segment_bytes = 65536\nsnapshot_entries = 25\nsnapshot_catchup_entries = 3\n"
"""Makes segment rotation, snapshots and compaction frequent enough for cuts to hit them."""
TIMEOUT = "--timeout=150s"
WORKER = "w1"
BACKUP = "power.backup"
LOAD_ROUNDS = 4
ALREADY_DONE = re.compile(r"node \S+ already exists|member \S+ not found|--from requires a new cluster")
"""A command that is cut during its last flushes may have taken full effect. Its rerun is then rejected."""


class Guest:
    """A cluster with one worker. Each initial node has its own disk, so that its fsyncs do not help the others."""

    def __init__(self, machine: Machine, member_count: int) -> None:
        self._machine = machine
        self._members = [f"n{number}" for number in range(1, member_count + 1)]
        self._ledger = LedgerFile(machine.directory)
        self._home = machine.directory / "mount"
        self._cluster = ProcessCluster("power", self._home, extra_path=(machine.directory / "planted",))
        self._restored = ProcessCluster("restored", self._home)

    def set_up(self) -> None:
        """Mount the disks and enter the home directory."""
        self._machine.mount(0, self._home)
        for disk, node in enumerate([*self._members, WORKER], start=1):
            self._machine.mount(disk, self._cluster.directory / node)
        os.chdir(self._home)
        os.environ.update(self._cluster.environment, HOME=str(self._home))

    @contextmanager
    def exit_on_error(self) -> Iterator[None]:
        """Report an error and exit immediately, before a scheduled cut can hide it."""
        try:
            yield
        except Exception:
            self._machine.cancel_cut()
            show_logs(self._home)
            traceback.print_exc()
            os._exit(1)

    # --- scenarios ---

    def create(self) -> None:
        """Create the cluster."""
        Path("raftd.toml").write_text(CONFIG)
        self._cluster.up(len(self._members), "--workers", "1", "--config=raftd.toml", TIMEOUT)
        self._cluster.run("node", "label", WORKER, WORKER_LABEL, TIMEOUT)
        with _connect(self._cluster) as client:
            _check_passes_files(client)

    def load(self) -> None:
        """Cut while all workloads are running."""
        self._recover()
        self._run_workloads()
        self._schedule_cut(flushes_per_member=150)
        self._run_workloads(LOAD_ROUNDS)

    def start(self) -> None:
        """Cut during the recovery from the previous cut."""
        self._schedule_cut(flushes_per_member=20)
        self._cluster.run("cluster", "start", TIMEOUT)

    def backup(self) -> None:
        """Cut while a backup replaces an older one."""
        self._recover()
        self._back_up()
        self._run_workloads()
        self._machine.schedule_cut(max_flushes=8)
        self._back_up()

    def restore(self) -> None:
        """Cut while the backup is restored as a second cluster."""
        self._recover()
        with self._ledger.update() as ledger:
            ledger.is_restored = True
        self._machine.schedule_cut(max_flushes=100)
        self._run_resumable("cluster", "up", self._restored.name, "-n1", "--slots=1", f"--from={BACKUP}")

    def rotate_key(self) -> None:
        """Cut during key rotation."""
        self._recover()
        self._schedule_cut(flushes_per_member=40)
        self._run_resumable("cluster", "rotate-key")

    def membership(self) -> None:
        """Cut while a member is added, which installs a snapshot, or while it is removed again."""
        self._recover()
        added = self._cluster.nodes().keys() - {*self._members, WORKER}
        if added:
            self._schedule_cut(flushes_per_member=15)
            self._run_resumable("node", "remove", *added)
        else:
            self._machine.schedule_cut(max_flushes=100)
            self._run_resumable("node", "add", f"added-{secrets.token_hex(4)}")

    def final_audit(self) -> None:
        """Verify all promises again, since a later cut may have broken an old one, and every blob replica."""
        with self._ledger.update() as ledger:
            ledger.audited_count = 0
        self._recover()
        self._cluster.run("blob", "verify", "--all", TIMEOUT)

    # --- steps ---

    def _recover(self) -> None:
        ledger = self._ledger.read()
        assert (self._cluster.directory / "raftd.toml").read_text() == CONFIG, "the --config copy is corrupt"
        # A half-removed node has lost its files, so it cannot start.
        is_removing = ledger.interrupted[:2] == ("node", "remove")
        self._cluster.run("cluster", "start", TIMEOUT, code=None if is_removing else 0)
        if ledger.interrupted:
            print("rerunning", *ledger.interrupted)
            result = self._cluster.run(*ledger.interrupted, TIMEOUT, code=None)
            assert result.code == 0 or ALREADY_DONE.search(result.stderr), result
        self._cluster.run("cluster", "wait", "--for=healthy", TIMEOUT)
        _audit_cluster(self._cluster, ledger.promises[ledger.audited_count :])
        if ledger.is_restored:
            self._restored.run("cluster", "start", TIMEOUT)
            self._restored.run("node", "uncordon", "--all", TIMEOUT)
            _audit_cluster(self._restored, ledger.promises[: ledger.backed_up_count])
            self._restored.run("cluster", "down", "--yes", TIMEOUT)
        with self._ledger.update() as ledger:
            ledger.audited_count = len(ledger.promises)
            ledger.is_restored = False
            ledger.interrupted = ()

    def _schedule_cut(self, flushes_per_member: int) -> None:
        self._machine.schedule_cut(flushes_per_member * len(self._members))

    def _run_resumable(self, *arguments: str) -> None:
        with self._ledger.update() as ledger:
            ledger.interrupted = arguments
        self._cluster.run(*arguments, TIMEOUT)
        with self._ledger.update() as ledger:
            ledger.interrupted = ()

    def _back_up(self) -> None:
        self._cluster.run("backup", BACKUP, TIMEOUT)
        with self._ledger.update() as ledger:
            ledger.backed_up_count = len(ledger.promises)

    def _run_workloads(self, rounds: int = 1) -> None:
        def repeat(workload: Workload) -> None:
            with self.exit_on_error():
                for _ in range(rounds):
                    run_workload(workload, client, self._ledger)

        with _connect(self._cluster) as client, ThreadPoolExecutor(len(WORKLOADS)) as pool:
            list(pool.map(repeat, WORKLOADS))


def _connect(cluster: ProcessCluster) -> Client:
    return Client(cluster.name, timeout=COMMAND_TIMEOUT_S)


def _check_passes_files(client: Client) -> None:
    """Check that the workloads' largest blobs bypass the network, so that the cuts test the file transfers."""
    data = os.urandom(max(DATA_SIZES))
    before_bytes = _loopback_bytes()
    assert client.blobs.get(client.blobs.put(data)) == data
    assert _loopback_bytes() - before_bytes < len(data), "the cluster streams large blobs"


def _loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])


def _audit_cluster(cluster: ProcessCluster, promises: list[Promise]) -> None:
    with _connect(cluster) as client:
        audit(client, promises)
    print(f"cluster {cluster.name} kept {len(promises)} promises")


def main(directory: str, member_count: str, scenario: str) -> None:
    """Run the `Guest` method that `scenario` names, and cut the power."""
    machine = Machine(Path(directory))
    guest = Guest(machine, int(member_count))
    guest.set_up()
    with guest.exit_on_error():
        getattr(guest, scenario)()
    print("finished before the cut")
    machine.cut()


if __name__ == "__main__":
    main(*sys.argv[1:])

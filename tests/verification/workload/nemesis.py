"""Fault injection for workload runs: randomly kills, freezes, restarts and partitions nodes.

Each fault is recorded in the history, along with the nodes that may lose attempts because of it.
"""

from __future__ import annotations

import json
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from raftctl import Client
from raftctl.base.private_files import replace_file
from raftctl.discovery import partitions
from raftctl.discovery.partitions import BlockedLink
from raftctl.discovery.process import is_alive, send_signal, wait_for_exit
from tests.support.process_cluster import ProcessCluster
from tests.support.waiting import wait_until
from tests.verification.workload.history import FAULT, History

NODES = ("n1", "n2", "n3", "n4", "n5")
WORKER = "w1"
LONG_LIVED_MEMBER = "n1"
"""The mixed workload only freezes and partitions this member, because a restart would hide a leak."""
FAULT_DURATIONS_S = ((0.3, 3.0), (0.3, 3.0), (5.0, 9.0))
"""Fault duration ranges. Some faults heal before any node notices, and some outlast a lease."""
FAULT_GAP_S = (0.5, 3.0)
LEADER_PROBABILITY = 0.5
"""Probability of targeting the leader. A uniform choice would hit it too rarely."""


@dataclass(frozen=True, slots=True)
class Fault:
    """An active fault.

    Attributes:
        description: a human-readable summary.
        affected: nodes that may lose attempts because of it.
        undo: heals the fault.
    """

    description: str
    affected: tuple[str, ...]
    undo: Callable[[], None]


class Nemesis:
    """Injects faults into a five-node cluster, usually one at a time but sometimes two.

    Args:
        history: records the faults.
        leader: returns the leader's name, or an empty string if it is unknown.
        stopping: when set, the nemesis stops after the current fault.
    """

    def __init__(
        self,
        cluster: ProcessCluster,
        seed: int,
        history: History,
        leader: Callable[[], str],
        stopping: threading.Event,
    ) -> None:
        self._cluster = cluster
        self._leader = leader
        self._members: tuple[str, ...] = NODES
        self._blocked_links: frozenset[BlockedLink] = frozenset()
        self._rng = Random(f"{seed}/nemesis")
        self._history = history
        self._stopping = stopping
        self._faults: tuple[Callable[[str, str], Fault], ...] = (
            self._kill, self._kill, self._kill_majority, self._freeze, self._freeze, self._restart,
            self._partition_one_way, self._partition_one_way, self._isolate, self._isolate, self._partition_minority,
        )  # fmt: skip
        self._remaining_faults: list[Callable[[str, str], Fault]] = []

    def run(self) -> None:
        """Inject faults until `stopping` is set, then undo them and start every node."""
        try:
            while not self._stopping.wait(self._rng.uniform(*FAULT_GAP_S)):
                self._inject_next()
        finally:
            self._heal()

    def _inject_next(self) -> None:
        rng = self._rng
        random_member = rng.choice(self._members)
        victim = (self._leader() or random_member) if rng.random() < LEADER_PROBABILITY else random_member
        invoked_ns = time.monotonic_ns()
        if not self._remaining_faults:  # use every kind once before repeating one
            self._remaining_faults = rng.sample(self._faults, len(self._faults))
        inject = self._remaining_faults.pop()
        targets = self._targets(inject)
        victim = victim if victim in targets else rng.choice(targets)
        peer = rng.choice([node for node in targets if node != victim])
        active_faults = [inject(victim, peer)]
        if rng.random() < 0.3:
            self._stopping.wait(rng.uniform(0.0, 2.0))
            # The second fault is always a partition. Its target may already be down because of the first fault, and
            # could then be neither killed nor frozen.
            second = rng.choice((self._partition_one_way, self._isolate))
            active_faults.append(second(peer, victim))
        self._stopping.wait(rng.uniform(*rng.choice(FAULT_DURATIONS_S)))
        for fault in reversed(active_faults):
            fault.undo()
        for fault in active_faults:
            self._history.record(
                "nemesis",
                FAULT,
                fault.description,
                invoked_ns,
                params={"affected": fault.affected},
                response={},
            )

    def _nodes(self) -> tuple[str, ...]:
        return self._members

    def _targets(self, _: Callable[[str, str], Fault], /) -> tuple[str, ...]:
        """Return the members that this fault type may target."""
        return self._members

    # --- faults -------------------------------------------------------------------------------------------------------

    def _kill(self, victim: str, _: str) -> Fault:
        self._signal(signal.SIGKILL, victim)
        return Fault(f"kill {victim}", (victim,), lambda: self._start(victim))

    def _kill_majority(self, victim: str, peer: str) -> Fault:
        """Kill a majority, so that nothing can be written and no lease is renewed."""
        third = next(node for node in reversed(self._members) if node not in (victim, peer))
        self._signal(signal.SIGKILL, victim, peer, third)
        return Fault(f"kill {victim} {peer} {third}", self._nodes(), lambda: self._start(victim, peer, third))

    def _restart(self, victim: str, _: str) -> Fault:
        self._cluster.run("node", "stop", victim)
        return Fault(f"stop {victim}", (victim,), lambda: self._start(victim))

    def _freeze(self, victim: str, _: str) -> Fault:
        self._signal(signal.SIGSTOP, victim)
        return Fault(f"freeze {victim}", (victim,), lambda: self._signal(signal.SIGCONT, victim))

    def _partition_one_way(self, victim: str, peer: str) -> Fault:
        sender, receiver = self._rng.sample((victim, peer), 2)
        return self._partition(
            f"partition-one-way {sender} -> {receiver}",
            (sender, receiver),
            self._blocked_links | {(sender, receiver)},
        )

    def _isolate(self, victim: str, _: str) -> Fault:
        return self._partition(
            f"isolate {victim}", (victim,), self._blocked_links | partitions.isolate([victim], self._nodes())
        )

    def _partition_minority(self, victim: str, peer: str) -> Fault:
        minority = (victim, peer)
        return self._partition(
            f"partition {victim} {peer} from the rest",
            minority,
            partitions.partition([minority], self._nodes()),
        )

    def _partition(self, description: str, affected: tuple[str, ...], pairs: Iterable[BlockedLink]) -> Fault:
        self._write_partitions(pairs)
        return Fault(description, affected, lambda: self._write_partitions(()))

    # --- recovery -----------------------------------------------------------------------------------------------------

    def _start(self, *names: str) -> None:
        self._raftctl("node", "start", *names)

    def _write_partitions(self, pairs: Iterable[BlockedLink]) -> None:
        """Write the partition file directly, because a raftctl command would be slow on a busy machine."""
        self._blocked_links = frozenset(pairs)
        replace_file(self._cluster.directory / "partitions.json", json.dumps(sorted(self._blocked_links)))

    def _signal(self, signum: int, *names: str) -> None:
        """Send the signal directly, because a raftctl command would be slow on a busy machine."""
        for name in names:
            process = self._cluster.process(name)
            assert process is not None, f"{name} exited unexpectedly"
            assert send_signal(process, signum), f"{name} exited unexpectedly"

    def _raftctl(self, *argv: str) -> None:
        self._cluster.run(*argv)

    def _heal(self) -> None:
        frozen = [name for name, node in self._cluster.nodes().items() if node["process"] == "frozen"]
        if frozen:
            self._raftctl("node", "thaw", *frozen)
        self._raftctl("heal")
        self._raftctl("cluster", "start")


class MixedNemesis(Nemesis):
    """Also replaces members, deletes their disks, and injects faults into the worker."""

    def __init__(
        self,
        cluster: ProcessCluster,
        seed: int,
        history: History,
        leader: Callable[[], str],
        stopping: threading.Event,
    ) -> None:
        super().__init__(cluster, seed, history, leader, stopping)
        worker_faults = map(_target_worker, (self._kill, self._freeze, self._isolate, self._fail_blob_writes))
        self._faults = (*dict.fromkeys(self._faults), self._replace, self._lose_disk, *worker_faults)

    def wait_until_healthy(self) -> None:
        """Wait until five voters are up and all blobs are fully replicated."""
        with Client(self._cluster.name, timeout=60) as client:

            def is_healthy() -> bool:
                status = client.status(recent_count=0)
                under_replicated = status.under_replicated_blobs or status.lost_blobs
                return status.quorum.up == status.quorum.voters == len(NODES) and not (
                    status.read.stale or under_replicated
                )

            wait_until(is_healthy, 120, "five voters are up and all blobs are replicated")

    def _inject_next(self) -> None:
        self._check_alive()
        super()._inject_next()

    def _heal(self) -> None:
        try:
            self._check_alive()
        finally:
            self._write_partitions(())
            super()._heal()

    def _check_alive(self) -> None:
        for name in self._nodes():
            process = self._cluster.process(name)
            assert process is not None, f"{name} is stopped"
            assert is_alive(process), f"{name} exited unexpectedly, or a fault was not undone"

    def _nodes(self) -> tuple[str, ...]:
        return (*self._members, WORKER)

    def _targets(self, inject: Callable[[str, str], Fault], /) -> tuple[str, ...]:
        terminates_node = inject in (
            self._kill,
            self._kill_majority,
            self._restart,
            self._replace,
            self._lose_disk,
        )
        return tuple(name for name in self._members if not (terminates_node and name == LONG_LIVED_MEMBER))

    def _replace(self, victim: str, _: str) -> Fault:
        self.wait_until_healthy()
        self._replace_member(victim)
        return Fault(f"replace {victim}", (victim,), lambda: None)

    def _lose_disk(self, victim: str, _: str) -> Fault:
        self.wait_until_healthy()
        process = self._cluster.process(victim)
        assert process is not None, f"{victim} exited unexpectedly"
        self._signal(signal.SIGKILL, victim)
        assert not wait_for_exit([process], 60), f"{victim} survived SIGKILL"
        # Move it first, because the node's tasks may still write files.
        lost = (self._cluster.directory / victim / "data").rename(self._cluster.home / f"lost-{victim}")

        def undo() -> None:
            self._replace_member(victim)
            shutil.rmtree(lost)

        return Fault(f"lose-disk {victim}", (victim,), undo)

    def _fail_blob_writes(self, victim: str, _: str) -> Fault:
        """Make every blob write fail by replacing the upload directory with a file. The node must recreate it."""
        uploads = self._cluster.directory / victim / "data" / "blobs" / "temp"
        while not uploads.is_file():  # races with the node's probe
            shutil.rmtree(uploads, ignore_errors=True)
            uploads.touch()
        return Fault(f"fail-blob-writes {victim}", (victim,), uploads.unlink)

    def _replace_member(self, name: str) -> None:
        self._members = tuple(
            sorted(self._cluster.json("node", "replace", name, "--timeout", "150s")["voters"])
        )


def _target_worker(inject: Callable[[str, str], Fault]) -> Callable[[str, str], Fault]:
    def inject_into_worker(_: str, peer: str) -> Fault:
        fault = inject(WORKER, peer)
        return Fault(f"worker-{fault.description}", fault.affected, fault.undo)

    return inject_into_worker

"""Fault injection for workload runs: randomly kills, pauses, restarts and partitions nodes.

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
from raftctl.cluster import partitions
from raftctl.cluster.partitions import Cut
from raftctl.discovery.cluster_files import replace_file
from raftctl.discovery.process import is_alive, send_signal, wait_for_exit
from tests.support.process_cluster import ProcessCluster
from tests.support.waiting import wait_until
from tests.verification.workload.history import FAULT, History

NODES = ("n1", "n2", "n3", "n4", "n5")
WORKER = "w1"
SPARED = "n1"
"""The mixed workload only pauses and partitions this member, because a restart would hide a leak."""
HOLDS_S = ((0.3, 3.0), (0.3, 3.0), (5.0, 9.0))
"""Fault duration ranges. Some faults heal before any node notices, and some outlast a lease."""
CALM_S = (0.5, 3.0)
LEADER_CHANCE = 0.5
"""Probability of targeting the leader. A uniform choice would hit it too rarely."""


@dataclass(frozen=True, slots=True)
class Fault:
    """An active fault.

    Attributes:
        description: a human-readable summary.
        affected: nodes that may lose attempts because of it.
        undo: heals the fault.
    """

    words: str
    touched: tuple[str, ...]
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
        self._cuts: frozenset[Cut] = frozenset()
        self._random = Random(f"{seed}/nemesis")
        self._history = history
        self._stopping = stopping
        self._faults: tuple[Callable[[str, str], Fault], ...] = (
            self._kill, self._kill, self._kill_three, self._pause, self._pause, self._restart,
            self._cut_one_way, self._cut_one_way, self._isolate, self._isolate, self._part,
        )  # fmt: skip
        self._next: list[Callable[[str, str], Fault]] = []

    def run(self) -> None:
        """Inject faults until `stopping` is set, then undo them and start every node."""
        try:
            while not self._stopping.wait(self._random.uniform(*CALM_S)):
                self._strike()
        finally:
            self._heal()

    def _strike(self) -> None:
        random = self._random
        anybody = random.choice(self._members)
        victim = (self._leader() or anybody) if random.random() < LEADER_CHANCE else anybody
        invoked_ns = time.monotonic_ns()
        if not self._next:  # use every kind once before repeating one
            self._next = random.sample(self._faults, len(self._faults))
        inject = self._next.pop()
        targets = self._targets(inject)
        victim = victim if victim in targets else random.choice(targets)
        other = random.choice([node for node in targets if node != victim])
        struck = [inject(victim, other)]
        if random.random() < 0.3:
            self._stopping.wait(random.uniform(0.0, 2.0))
            # The second fault is always a partition. Its target may already be down because of the first fault, and
            # could then be neither killed nor paused.
            second = random.choice((self._cut_one_way, self._isolate))
            struck.append(second(other, victim))
        self._stopping.wait(random.uniform(*random.choice(HOLDS_S)))
        for fault in reversed(struck):
            fault.undo()
        for fault in struck:
            self._history.note(
                "nemesis", FAULT, fault.words, invoked_ns, asked={"touched": fault.touched}, answer={}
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

    def _kill_three(self, victim: str, other: str) -> Fault:
        """Kill a majority, so that nothing can be written and no lease is renewed."""
        third = next(node for node in reversed(self._members) if node not in (victim, other))
        self._signal(signal.SIGKILL, victim, other, third)
        return Fault(
            f"kill {victim} {other} {third}", self._nodes(), lambda: self._start(victim, other, third)
        )

    def _restart(self, victim: str, _: str) -> Fault:
        self._cluster.run("node", "stop", victim)
        return Fault(f"stop {victim}", (victim,), lambda: self._start(victim))

    def _pause(self, victim: str, _: str) -> Fault:
        self._signal(signal.SIGSTOP, victim)
        return Fault(f"pause {victim}", (victim,), lambda: self._signal(signal.SIGCONT, victim))

    def _cut_one_way(self, victim: str, other: str) -> Fault:
        sender, receiver = self._random.sample((victim, other), 2)
        return self._cut(f"cut {sender} -> {receiver}", (sender, receiver), self._cuts | {(sender, receiver)})

    def _isolate(self, victim: str, _: str) -> Fault:
        return self._cut(
            f"isolate {victim}", (victim,), self._cuts | partitions.isolate([victim], self._nodes())
        )

    def _part(self, victim: str, other: str) -> Fault:
        few = (victim, other)
        return self._cut(
            f"part {victim} {other} from the rest", few, partitions.partition([few], self._nodes())
        )

    def _cut(self, words: str, touched: tuple[str, ...], pairs: Iterable[Cut]) -> Fault:
        self._write_cuts(pairs)
        return Fault(words, touched, lambda: self._write_cuts(()))

    # --- recovery -----------------------------------------------------------------------------------------------------

    def _start(self, *names: str) -> None:
        self._do("node", "start", *names)

    def _write_cuts(self, pairs: Iterable[Cut]) -> None:
        """Write the partition file directly, because a raftctl command would be slow on a busy machine."""
        self._cuts = frozenset(pairs)
        replace_file(self._cluster.directory / "cuts.json", json.dumps(sorted(self._cuts)))

    def _signal(self, number: int, *names: str) -> None:
        """Send the signal directly, because a raftctl command would be slow on a busy machine."""
        for name in names:
            process = self._cluster.process(name)
            assert process is not None, f"{name} ended by itself"
            assert send_signal(process, number), f"{name} ended by itself"

    def _do(self, *words: str) -> None:
        self._cluster.run(*words)

    def _heal(self) -> None:
        paused = [name for name, node in self._cluster.nodes().items() if node["process"] == "paused"]
        if paused:
            self._do("node", "resume", *paused)
        self._do("heal")
        self._do("cluster", "start")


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
        of_worker = map(_of_worker, (self._kill, self._pause, self._isolate))
        self._faults = (*dict.fromkeys(self._faults), self._replace, self._lose_disk, *of_worker)

    def wait_until_whole(self) -> None:
        """Wait until five voters are up and all blobs are fully replicated."""
        with Client(self._cluster.name, timeout_s=60) as client:

            def is_whole() -> bool:
                status = client.status(recent_count=0)
                lacking = status.blobs_with_too_few_copies or status.lost_blobs
                return status.quorum.up == status.quorum.voters == len(NODES) and not (
                    status.read.stale or lacking
                )

            wait_until(is_whole, 120, "five members vote, and all copies are back")

    def _strike(self) -> None:
        self._check_alive()
        super()._strike()

    def _heal(self) -> None:
        try:
            self._check_alive()
        finally:
            self._write_cuts(())
            super()._heal()

    def _check_alive(self) -> None:
        for name in self._nodes():
            process = self._cluster.process(name)
            assert process is not None, f"{name} is stopped"
            assert is_alive(process), f"{name} ended by itself, or a fault was not undone"

    def _nodes(self) -> tuple[str, ...]:
        return (*self._members, WORKER)

    def _targets(self, inject: Callable[[str, str], Fault], /) -> tuple[str, ...]:
        ends = inject in (self._kill, self._kill_three, self._restart, self._replace, self._lose_disk)
        return tuple(name for name in self._members if not (ends and name == SPARED))

    def _replace(self, victim: str, _: str) -> Fault:
        self.wait_until_whole()
        self._replace_member(victim)
        return Fault(f"replace {victim}", (victim,), lambda: None)

    def _lose_disk(self, victim: str, _: str) -> Fault:
        self.wait_until_whole()
        process = self._cluster.process(victim)
        assert process is not None, f"{victim} ended by itself"
        self._signal(signal.SIGKILL, victim)
        assert not wait_for_exit([process], 60), f"{victim} survives SIGKILL"
        # Move it first, because the node's tasks may still write files.
        lost = (self._cluster.directory / victim / "data").rename(self._cluster.home / f"lost-{victim}")

        def undo() -> None:
            self._replace_member(victim)
            shutil.rmtree(lost)

        return Fault(f"lose-disk {victim}", (victim,), undo)

    def _replace_member(self, name: str) -> None:
        self._members = tuple(
            sorted(self._cluster.json("node", "replace", name, "--timeout", "150s")["voters"])
        )


def _of_worker(inject: Callable[[str, str], Fault]) -> Callable[[str, str], Fault]:
    def inject_into_worker(_: str, other: str) -> Fault:
        fault = inject(WORKER, other)
        return Fault(f"worker-{fault.words}", fault.touched, fault.undo)

    return inject_into_worker

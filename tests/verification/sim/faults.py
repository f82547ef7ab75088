"""Fault injection for the simulator.

Each fault type has a method, which ``run`` calls at random times. ``heal`` must undo the effects of every fault.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Coroutine
from random import Random
from typing import TYPE_CHECKING

from raftd.raft.types import Role
from raftd.storage.directory import LOG_END_FILE
from raftd.storage.segment import SECTOR_BYTES, parse_segment_name
from raftd.storage.wal import read_mark
from tests.verification.sim.clock import EPOCH_MS
from tests.verification.sim.disk import SimulatedDisk
from tests.verification.sim.loop import NO_PROCESS, sleep
from tests.verification.sim.network import Host
from tests.verification.sim.plan import DATA

if TYPE_CHECKING:
    from tests.verification.sim.machine import Machine, SimulatedNode
    from tests.verification.sim.world import SimulatedWorld


class Faults:
    """Injects a plan's faults."""

    def __init__(self, world: SimulatedWorld) -> None:
        self._world = world
        self._random = Random(f"{world.plan.seed}/faults")
        self._under_way: set[asyncio.Task[None]] = set()
        self._leader_to_stop: tuple[SimulatedNode, int, Callable[[], None]] | None = None
        """(Leader, acknowledgements that it may still receive, function that stops it)."""
        self._kinds: dict[str, Callable[[], None]] = {
            "blackout": self._blackout,
            "clock rate": self._clock_rate,
            "cut": self._cut,
            "cut from leader": self._cut_from_leader,
            "damage": self._damage,
            "damaged blob": self._damage_blob,
            "disk full": lambda: self._refuse({"write": errno.ENOSPC, "create": errno.ENOSPC}),
            "fsync": lambda: self._refuse({"sync": errno.EIO, "fsync_dir": errno.EIO}),
            "isolate leader": self._isolate_leader,
            "kill": lambda: self._kill(power=False),
            "long cut": self._long_cut,
            "lost disk": self._lose_disk,
            "members": lambda: self._begin(world.operator.change_members),
            "no room": self._no_room,
            "no room for blobs": self._no_room_for_blobs,
            "pause": self._pause,
            "power": lambda: self._kill(power=True),
            "replay": lambda: world.network.replay(self._random.choice((1, 10, 30))),
            "short terms": self._stop_long_leader,
            "slot": self._slot,
            "snapshot": world.operator.snapshot,
            "transfer": lambda: self._begin(world.operator.transfer),
            "slow disk": lambda: self._slow((20, 300), self._random.choice((0.5, 3.0))),
            "stalled disk": lambda: self._slow((2_500, 6_000), 1.0),
            "stop": self._stop,
            "unreadable blobs": self._fail_blob_reads,
            "wall jump": self._wall_jump,
        }
        """One-shot faults. The other types stay active for the whole run."""

    async def run(self, until_s: float) -> None:
        """Inject faults at random times until the deadline."""
        world, random = self._world, self._random
        self._conditions()
        kinds = [kind for kind in world.plan.faults if kind in self._kinds]
        if "short terms" in world.plan.faults:
            world.checks.on_leader = self._stop_leader_early
            world.network.on_acknowledged = self._heard
        while True:
            await sleep(random.expovariate(1 / world.plan.every_s))
            if world.loop.time() >= until_s:
                return
            if not kinds:
                continue
            kind = random.choice(kinds)
            world.trace.say(f"fault: {kind}")
            world.fault_count += 1
            self._kinds[kind]()

    def _begin(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        task = self._world.loop.create_task(work(), context=NO_PROCESS.copy())
        self._under_way.add(task)
        task.add_done_callback(self._under_way.discard)

    def calm(self) -> None:
        """Clear all faults and restart every node that can start."""
        world = self._world
        world.checks.on_leader = lambda _: None
        self._leader_to_stop = None
        world.network.conditions.calm()
        world.network.heal()
        world.network.forget_old()
        for machine in world.machines:
            machine.slow_ms = (1, 4)
            machine.on_next_write = None
            machine.set_disk_errno({})
            machine.disk.free_bytes = None
            machine.blob_disk.set_full(False)
            machine.blob_disk.is_unreadable = False
            machine.supervisor.late_s = 0
            if machine.host is not None and machine.host.process.paused:
                machine.host.process.resume()
            machine.start()

    def _conditions(self) -> None:
        conditions, faults, random = self._world.network.conditions, self._world.plan.faults, self._random
        # Draw these values even if unused, so that removing a fault from a plan does not shift the random sequence.
        drop, duplicate, late, lose = (random.choice((10, 100)) for _ in range(4))
        conditions.drop = drop if "drop" in faults else 0
        conditions.duplicate = duplicate if "duplicate" in faults else 0
        conditions.reorder = "reorder" in faults
        conditions.late = late if "late" in faults else 0
        conditions.lose_answers = 2 * lose if "answers" in faults else 0
        if random.random() < 0.3:
            conditions.most_s = random.choice((0.02, 0.06))

    def _machine(self) -> Machine:
        return self._random.choice([machine for machine in self._world.machines if not machine.retired])

    def _victim(self) -> Machine:
        """Choose a machine, favoring the leader, where faults have the most impact."""
        leaders = [machine for machine in self._world.machines if self._leads(machine)]
        return self._random.choice(leaders) if leaders and self._random.random() < 0.5 else self._machine()

    @staticmethod
    def _leads(machine: Machine) -> bool:
        return machine.host is not None and machine.host.raw.state.role is Role.LEADER

    def _kill(self, *, power: bool) -> None:
        machine, silently = self._victim(), self._random.random() < 0.5
        back_s = self._random.choice((0.1, 0.5, 1.5, 4.0))

        def kill() -> None:
            if self._world.faults_ended:  # a write to a stalled disk can outlast the faults
                return
            if machine.up:
                self._world.trace.count("process killed")
            machine.kill(power=power, silently=silently)
            self._world.later(back_s, machine.start)

        if self._random.random() < 0.6:
            machine.on_next_write = kill
        else:
            kill()

    def _blackout(self) -> None:
        self._world.trace.count("power lost everywhere")
        for machine in self._world.machines:
            machine.kill(power=True, silently=True)
            self._world.later(0.1 + self._random.random() * 1.5, machine.start)

    def _stop(self) -> None:
        self._victim().stop(self._random.choice((0.3, 2.0)))

    def _pause(self) -> None:
        host = self._victim().host
        if host is None or host.process.paused:
            return
        self._world.trace.count("pause")
        host.process.pause()

        def resume() -> None:
            if host.process.paused:
                host.process.resume()

        self._world.later(self._random.choice((0.05, 0.3, 1.0, 3.0, 8.0)), resume)

    def _cut(self) -> None:
        network, random = self._world.network, self._random
        voters = self._world.store_ids
        if random.random() < 0.35:
            one, other = random.choice(voters), random.choice(voters)
            if one != other:
                self._world.trace.count("cut one way")
                network.cut(one, other)
        else:
            self._world.trace.count("cut both ways")
            random.shuffle(voters)
            split = random.randrange(1, len(voters)) if len(voters) > 1 else 1
            for one in voters[:split]:
                for other in voters[split:]:
                    network.cut(one, other)
                    network.cut(other, one)
        self._heal_later()

    def _isolate_leader(self) -> None:
        leaders = [machine.store_id for machine in self._world.machines if self._leads(machine)]
        if not leaders:
            return
        self._isolate(self._random.choice(leaders), outgoing_only=self._random.random() < 0.3)
        self._heal_later()

    def _cut_from_leader(self) -> None:
        """Partition a node from the leader for up to 16 s. It can still reach its peers and store blobs on them."""
        network, one = self._world.network, self._machine().store_id
        for leader in [machine.store_id for machine in self._world.machines if self._leads(machine)]:
            if leader != one:
                network.cut(one, leader)
                network.cut(leader, one)
        self._world.later(self._random.uniform(6, 16), lambda: network.heal_one(one))

    def _long_cut(self) -> None:
        """Isolate one node, often the leader, for 1 to 60 s."""
        isolated = self._victim().store_id
        self._isolate(isolated, outgoing_only=self._random.random() < 0.2)
        cut_s = 60 ** self._random.random()
        self._world.later(cut_s, lambda: self._world.network.heal_one(isolated))

    def _isolate(self, isolated: int, *, outgoing_only: bool) -> None:
        for other in self._world.store_ids:
            if other != isolated:
                self._world.network.cut(isolated, other)
                if not outgoing_only:
                    self._world.network.cut(other, isolated)
        self._world.trace.count("cut one way" if outgoing_only else "cut both ways")

    def _heal_later(self) -> None:
        if self._random.random() < 0.8:
            self._world.later(self._random.choice((0.3, 1.0, 3.0, 6.0)), self._world.network.heal)

    def _slow(self, slow_ms: tuple[int, int], for_s: float) -> None:
        machine = self._victim()
        machine.slow_ms = slow_ms

        def recover() -> None:
            machine.slow_ms = (1, 4)

        self._world.later(for_s, recover)

    def _refuse(self, errno_by_step: dict[str, int]) -> None:
        machine = self._victim()
        machine.set_disk_errno(errno_by_step)
        self._world.later(self._random.choice((0.1, 1.0)), lambda: machine.set_disk_errno({}))

    def _no_room(self) -> None:
        """Fill the disk for a while: files cannot grow, but preallocated space can be written."""
        machine = self._victim()
        machine.disk.free_bytes = self._random.choice((0, 1_000, 6_000))

        def make_room() -> None:
            machine.disk.free_bytes = None

        self._world.later(self._random.choice((0.5, 2.0, 6.0)), make_room)

    def _no_room_for_blobs(self) -> None:
        disk = self._machine().blob_disk
        disk.set_full(True)
        self._world.later(self._random.choice((0.1, 0.3, 2.0)), lambda: disk.set_full(False))

    def _fail_blob_reads(self) -> None:
        """Make blob reads fail for a while on one machine, or sometimes on all of them."""
        machines = list(self._world.machines) if self._random.random() < 0.15 else [self._machine()]

        def set_unreadable(is_unreadable: bool) -> None:
            for machine in machines:
                machine.blob_disk.is_unreadable = is_unreadable

        set_unreadable(True)
        self._world.later(self._random.choice((0.1, 0.3, 2.0)), lambda: set_unreadable(False))

    def _damage_blob(self) -> None:
        """Flip a bit in one replica of a blob, or occasionally in all of them."""
        world, random = self._world, self._random
        if not (records := [record for record in world.copies.records if record.holders]):
            return
        record = random.choice(records)
        for name in record.holders if random.random() < 0.15 else [random.choice(record.holders)]:
            disk = world.by_name(name).blob_disk
            if disk.is_intact(record.ref.digest):
                disk.damage(record.ref.digest)
                world.copies.destroyed(name, record.ref.digest)
                world.trace.count("blob damaged")

    def _lose_disk(self) -> None:
        """Permanently destroy a machine, provided that the cluster keeps its quorum."""
        world, machine = self._world, self._victim()
        if self._random.random() < 0.7 or not world.operator.can_lose(machine.name):
            return
        local = machine.blob_disk.local
        for digest, _ in (*local.disk.list_idle(0), *local.packs.entries()):
            world.copies.destroyed(machine.name, digest)
        machine.kill(power=True)
        machine.gone = machine.blob_disk.is_lost = True
        world.trace.count("disk lost")

    def _damage(self) -> None:
        """Power a node off and corrupt its log, by flipping a bit or zeroing the tail.

        A majority of the nodes is always left intact.
        """
        world, machine = self._world, self._machine()
        hurt = sum(other.damaged for other in world.machines)
        if machine.damaged or hurt >= world.plan.nodes - world.plan.quorum:
            return
        machine.kill(power=True, silently=True)
        machine.damaged = True
        if self._random.random() < 0.5 or not self._lose_end(machine.disk):
            self._flip_bit(machine.disk)
        world.later(0.5, machine.start)

    def _flip_bit(self, disk: SimulatedDisk) -> None:
        names = [name for name in disk.listdir(f"{DATA}/log") if parse_segment_name(name)]
        path = f"{DATA}/log/{names[-1] if self._random.random() < 0.7 else names[0]}"
        used = len(disk.read(path).rstrip(b"\0"))
        disk.flip_bit(path, self._random.randrange(used * 8))

    def _lose_end(self, disk: SimulatedDisk) -> bool:
        """Zero the log's tail, including acknowledged records.

        Return False, without changing anything, if the last segment has no acknowledged records.
        """
        end = read_mark(disk, f"{DATA}/{LOG_END_FILE}")
        path = f"{DATA}/log/{disk.listdir(f'{DATA}/log')[-1]}"
        parsed = parse_segment_name(path.rpartition("/")[2])
        if end is None or parsed is None or parsed[0] != end.sequence:
            return False
        first = self._random.randrange(1, end.offset // SECTOR_BYTES) * SECTOR_BYTES
        disk.overwrite(path, bytes(len(disk.read(path)) - first), first)
        return True

    def _stop_leader_early(self, host: SimulatedNode) -> None:
        """Stop a new leader early to produce diverging logs (Raft paper, figure 8).

        The leader stops before replicating anything, after its first acknowledgements, or at a random time.
        """
        random = self._random
        when, how = random.choice(("at once", "heard", "later")), random.choice(("kill", "power", "isolate"))
        back_s, outgoing_only = random.choice((0.2, 0.6, 1.5, 3.0)), random.random() < 0.5

        def end() -> None:
            if host.machine.host is not host:
                return
            self._world.fault_count += 1
            self._world.trace.count("leader stopped early")
            if how == "isolate":
                self._isolate(host.store_id, outgoing_only=outgoing_only)
                self._world.later(back_s, lambda: self._world.network.heal_one(host.store_id))
            else:
                host.machine.kill(power=how == "power", silently=True)
                self._world.later(back_s, host.machine.start)

        if random.random() < 0.25:
            return
        if when == "at once":
            # The leader still writes to its disk, but its messages are lost. It may be killed afterwards.
            self._isolate(host.store_id, outgoing_only=True)
            self._world.later(back_s, lambda: self._world.network.heal_one(host.store_id))
            self._world.later(0.03, end)
        elif when == "heard":
            self._leader_to_stop = (host, random.choice((1, 1, 2, 3)), end)
        else:
            self._world.later(random.random() ** 2 * 0.06, end)

    def _stop_long_leader(self) -> None:
        """Stop the current leader. Otherwise the first undisturbed leader would stay for the rest of the run."""
        for machine in self._world.machines:
            if machine.host is not None and self._leads(machine):
                self._stop_leader_early(machine.host)

    def _heard(self, receiver: Host) -> None:
        if self._leader_to_stop is None or self._leader_to_stop[0] is not receiver:
            return
        host, left, end = self._leader_to_stop
        self._leader_to_stop = (host, left - 1, end) if left > 1 else None
        if left == 1:
            self._world.later(0.0, end)

    def _slot(self) -> None:
        for machine in self._world.machines:
            machine.supervisor.late_s = self._random.choice((0.0, 0.0, 0.4))
            machine.supervisor.break_one()

    def _clock_rate(self) -> None:
        """Change a clock's rate within the drift that leases allow: 1 % between any two clocks."""
        self._machine().clock.set_rate(1 + self._random.randrange(-4, 5) / 1000)

    def _wall_jump(self) -> None:
        self._world.trace.count("wall clock jumped")
        clock = self._machine().clock
        clock.wall_off_ms = self._random.choice((-EPOCH_MS, -7_200_000, -5_000, 0, 700, 60_000, 7_200_000))

"""Builds the data directories that a killed cluster leaves behind."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftd.app import bootstrap
from raftd.backup.recover import Recovery, recover
from raftd.base.filesystem import RealFileSystem
from raftd.blobs.disk import DiskBlobs
from raftd.blobs.packs import PackStore
from raftd.blobs.ref import PACKED_BLOB_BYTES, compute_ref
from raftd.codec.entries import decode_batch, decode_bootstrap, encode_batch, encode_conf_change
from raftd.codec.snapshot import encode_snapshot
from raftd.raft.types import Configuration, Entry, EntryType, HardState
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import Batch, Command, Header, MembershipChange, RecordBlob
from raftd.scheduler.state.model import TaskSpec
from raftd.storage.directory import DataDirectory
from tests.raftd.scheduler.world import START_MS, registration, submission

MEMBERS = tuple(f"n{number}={number}@127.0.0.1:{7000 + number}" for number in (1, 2, 3))
SEGMENT_BYTES = 16 * 1024
DATE_MS = 1_800_000_000_000
SMALL = b"small"
LARGE = b"large" * PACKED_BLOB_BYTES
SUBMITTED = 8


class KilledCluster:
    """The data directories of three killed members, whose identical logs contain ``SUBMITTED`` tasks."""

    def __init__(self, path: Path, cluster_id: str = "c1", members: tuple[str, ...] = MEMBERS) -> None:
        self.path = path
        self.stores = [path / name / "data" for name in ("n1", "n2", "n3")[: len(members)]]
        payloads = [TaskSpec("python", payload_ref=compute_ref(data)) for data in (SMALL, LARGE)]
        specs = [*payloads, *(TaskSpec("noop", args=(f"<{number}>",)) for number in range(SUBMITTED - 2))]
        commands: list[Command] = [registration("n1", kinds=("noop", "python"))]
        commands += [RecordBlob(compute_ref(data), ("n1", "n2")) for data in (SMALL, LARGE)]
        commands += [submission(f"request-{number}", spec) for number, spec in enumerate(specs)]
        self.entries = [
            Entry(
                term=1,
                index=index,
                type=EntryType.NORMAL,
                data=encode_batch(Batch(Header(START_MS, random_u64=0, wall_ms=DATE_MS), (command,))),
            )
            for index, command in enumerate(commands, 2)
        ]

        for number, store in enumerate(self.stores, 1):
            bootstrap.create_bootstrap_dir(store, f"n{number}", cluster_id, members, SEGMENT_BYTES)
            directory = DataDirectory.open(str(store), segment_bytes=SEGMENT_BYTES)
            for entry in self.entries:
                directory.log.append(HardState(term=1, vote=0, commit=entry.index - 1), [entry], sync=True)
                directory.log.acknowledge()
            directory.log.close()
            directory.close()

        # Only n1 and n2 have replicas of the blobs.
        for store in self.stores[:2]:
            packs = PackStore(RealFileSystem(), str(self._blobs(store) / "packs"))
            packs.put({compute_ref(SMALL).digest: SMALL})
            packs.close()
            DiskBlobs(self._blobs(store)).put(LARGE)

    @staticmethod
    def _blobs(store: Path) -> Path:
        path = store / "blobs"
        path.mkdir(exist_ok=True)
        return path

    def recover(self, *numbers: int, accept_loss: bool = False) -> Recovery:
        """Recover from these directories and assert that they are left unchanged."""
        before = self.hash_files()
        recovery = recover(
            [self.stores[number - 1] for number in numbers], self.path / "a.backup", accept_loss=accept_loss
        )
        assert self.hash_files() == before
        return recovery

    def hash_files(self) -> dict[Path, bytes]:
        files = (path for store in self.stores for path in store.rglob("*") if path.is_file())
        return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}

    def corrupt(self, number: int, task: int) -> None:
        """Overwrite the log sector that holds a task's record."""
        for path in (self.stores[number - 1] / "log").iterdir():
            raw = path.read_bytes()
            offset = raw.find(b"<%d>" % task)
            if offset >= 0:
                start = offset // 512 * 512
                path.write_bytes(raw[:start] + b"?" * 512 + raw[start + 512 :])
                return
        raise AssertionError(f"there is no task {task}")

    @contextmanager
    def running(self, number: int) -> Iterator[DataDirectory]:
        """Open a data directory, and mark it as cleanly stopped on exit."""
        directory = DataDirectory.open(str(self.stores[number - 1]), segment_bytes=SEGMENT_BYTES)
        yield directory
        directory.log.close()
        directory.mark_stopped()
        directory.close()

    def change_members(self, number: int, change: MembershipChange, *, committed: bool) -> None:
        """Append a membership change to a member's log."""
        entry = Entry(
            term=1,
            index=self.entries[-1].index + 1,
            type=EntryType.CONF_CHANGE,
            data=encode_conf_change([change]),
        )
        commit_index = entry.index if committed else entry.index - 1
        with self.running(number) as directory:
            directory.log.append(HardState(term=1, vote=0, commit=commit_index), [entry], sync=True)

    def move(self, number: int) -> Path:
        """Stop a node cleanly and return a copy of its directory."""
        with self.running(number):
            pass
        return shutil.copytree(self.stores[number - 1], self.path / f"moved-{number}")

    def take_snapshot(self, number: int, index: int, missing: int = 0) -> Path:
        """Replace the log up to ``index`` with a snapshot, and return the snapshot's path.

        Args:
            missing: a task to omit from the snapshot, or 0.
        """
        directory = DataDirectory.open(str(self.stores[number - 1]), segment_bytes=SEGMENT_BYTES)
        machine = StateMachine()
        machine.apply_bootstrap(1, decode_bootstrap(directory.recovered.entries[0].data))
        for entry in self.entries[: index - 1]:
            machine.apply(entry.index, decode_batch(entry.data))
        if missing:
            machine.state.tasks.remove(missing)

        writer = directory.snapshots.begin(
            index, term=1, configuration=Configuration((1, 2, 3)), received=True
        )
        for chunk in encode_snapshot(machine.state.freeze()):
            writer.write(chunk)
        writer.finish()
        directory.log.install(writer.publish(), None, self.entries[index - 1 :])
        directory.log.close()
        directory.close()
        [path] = (self.stores[number - 1] / "snapshots").iterdir()
        return path

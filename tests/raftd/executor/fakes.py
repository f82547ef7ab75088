"""In-memory fakes for an executor's dependencies: leader, network, blob store and clock."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from raftd.base.blob_files import OwnedFile
from raftd.base.config import SETTINGS, NodeConfig
from raftd.base.digests import digest_of
from raftd.blobs.ref import UploadProgress
from raftd.errors import BlobNotFound, PeerUnreachable, RaftdError
from raftd.executor.config import ExecutorConfig
from raftd.executor.executor import Executor
from raftd.executor.slot_core import SlotCore
from raftd.executor.slot_states import AttemptState
from raftd.scheduler.attach.messages import (
    Assignment,
    AttachDown,
    AttachUp,
    AttemptFinished,
    AttemptLease,
    Heartbeat,
    Hello,
    Renewal,
    Stop,
    Welcome,
)
from raftd.scheduler.state.model import StopReason
from raftd.spec.records import BlobRef, FencingToken
from tests.support.waiting import eventually

WAIT_S = 30.0


class FakeClock:
    """A manually set clock."""

    def __init__(self) -> None:
        self.now_ms = 1_000_000

    def __call__(self) -> int:
        return self.now_ms


class FakeLeaderWatcher:
    """A ``LeaderWatcher`` whose leader is set by the test."""

    def __init__(self, leader: tuple[str, str] | None = None) -> None:
        self._leader = leader
        self._changed = asyncio.Event()
        self.reports: list[tuple[str, tuple[str, str]]] = []

    def set(self, leader: tuple[str, str] | None) -> None:
        self._leader = leader
        self._changed.set()
        self._changed = asyncio.Event()

    def leader(self) -> tuple[str, str] | None:
        return self._leader

    async def changed(self, previous: tuple[str, str] | None, /) -> tuple[str, str] | None:
        while self._leader == previous:
            await self._changed.wait()
        return self._leader

    def report_failure(self, leader: tuple[str, str], /) -> None:
        self.reports.append(("failed", leader))

    def report_success(self, leader: tuple[str, str], lease_ms: int, /) -> None:
        self.reports.append(("succeeded", leader))


class FakeStream:
    """Both ends of a fake Attach stream between an executor and the leader."""

    def __init__(self, leader: FakeLeader) -> None:
        self._leader = leader
        self._down: asyncio.Queue[AttachDown | RaftdError | None] = asyncio.Queue()
        self.closed = False

    async def send(self, message: AttachUp) -> None:
        if self.closed:
            raise PeerUnreachable("the stream is closed")
        self._leader.handle(self, message)

    async def receive(self) -> AttachDown:
        item = await self._down.get()
        if item is None:
            raise PeerUnreachable("the leader closed the stream")
        if isinstance(item, RaftdError):
            raise item
        return item

    async def close(self) -> None:
        self.closed = True

    def push(self, item: AttachDown | RaftdError | None) -> None:
        self._down.put_nowait(item)


class FakeLeader:
    """A fake leader for executors to attach to.

    It replies to a Hello with the attempts in `desired`. While `renewing` is set, each heartbeat renews the node's
    lease and grants `attempt_leases`. While `recording` is set, it acknowledges finished attempts.
    """

    def __init__(self, name: str = "n1", lease_ms: int = 6_000, heartbeat_ms: int = 200) -> None:
        self.name = name
        self.lease_ms = lease_ms
        self.heartbeat_ms = heartbeat_ms
        self.desired: dict[FencingToken, Assignment] = {}
        self.renewing = True
        self.attempt_leases: tuple[AttemptLease, ...] = ()
        self.recording = True
        self.welcoming = True
        self.timeout_s = WAIT_S
        self.store_blob: Callable[[bytes], object] = lambda data: None
        self.rejection: Callable[[Hello], RaftdError | None] = lambda hello: None
        self.hellos: list[Hello] = []
        self.heartbeats: list[Heartbeat] = []
        self.finished: list[AttemptFinished] = []
        self.received: list[AttachUp] = []
        self.streams: list[FakeStream] = []
        self.stream: FakeStream | None = None

    def handle(self, stream: FakeStream, message: AttachUp) -> None:
        self.received.append(message)
        if message.hello is not None:
            self._welcome(stream, message.hello)
            return
        if message.heartbeat is not None:
            self.heartbeats.append(message.heartbeat)
            if self.renewing:
                stream.push(AttachDown(renewal=Renewal(message.heartbeat.sequence, self.attempt_leases)))
        if message.finished:
            self.finished.extend(message.finished)
            if self.recording:
                for report in message.finished:
                    self.desired.pop(report.token, None)
                    for data in report.inline_blobs:
                        self.store_blob(data)
                stream.push(AttachDown(recorded=tuple(report.token for report in message.finished)))

    def _welcome(self, stream: FakeStream, hello: Hello) -> None:
        self.hellos.append(hello)
        self.stream = stream
        rejection = self.rejection(hello)
        if rejection is not None:
            stream.push(rejection)
        elif self.welcoming:
            welcome = Welcome(self.lease_ms, self.heartbeat_ms, tuple(self.desired.values()))
            stream.push(AttachDown(welcome=welcome))

    def push(self, message: AttachDown) -> None:
        assert self.stream is not None
        self.stream.push(message)

    def start(self, *assignments: Assignment) -> None:
        self.desired.update({assignment.token: assignment for assignment in assignments})
        if self.stream is not None:
            self.push(AttachDown(start=assignments))

    def stop(self, token: FencingToken, reason: StopReason = StopReason.CANCELLED) -> None:
        self.push(AttachDown(stop=(Stop(token, reason),)))

    async def wait_for_report(self, token: FencingToken) -> AttemptFinished:
        """Wait for an attempt to finish, and return its report."""

        def find_report() -> AttemptFinished | None:
            return next((report for report in self.finished if report.token == token), None)

        report = await eventually(find_report, self.timeout_s, f"attempt {token} to finish")
        assert report is not None
        return report


class FakeNetwork:
    """Connects to fake leaders by name."""

    def __init__(self, *leaders: FakeLeader) -> None:
        self._leaders = {leader.name: leader for leader in leaders}
        self.dials = 0

    async def connect(self, leader_name: str, address: str, timeout_s: float, /) -> FakeStream:
        self.dials += 1
        leader = self._leaders.get(leader_name)
        if leader is None:
            raise PeerUnreachable(f"no node at {address}")
        stream = FakeStream(leader)
        leader.streams.append(stream)
        return stream

    async def check_health(self, leader_name: str, address: str, timeout_s: float, /) -> bool:
        return leader_name in self._leaders


class FakeStore:
    """An in-memory blob store. Each operation first raises the next of `pending_errors`, if any."""

    def __init__(self, directory: Path | None = None) -> None:
        self._directory = directory
        self.blobs: dict[str, bytes] = {}
        self.pending_errors: list[Exception] = []
        self.puts = 0
        self.adoptions = 0
        self.partial_names: list[str] = []
        self.partial_errors: dict[str, Exception] = {}  # by file name
        self.fetches = 0
        self.held: list[str] = []

    async def put(self, data: bytes, task_id: int = 0) -> BlobRef:
        self.puts += 1
        if self.pending_errors:
            raise self.pending_errors.pop(0)
        return BlobRef(self.add(data), len(data))

    def add(self, data: bytes) -> str:
        """Add a blob as a client would, and return its digest."""
        digest = digest_of(data)
        self.blobs[digest] = data
        return digest

    def upload_progress(self, task_id: int) -> UploadProgress:
        return UploadProgress()

    async def adopt(self, source: OwnedFile, task_id: int) -> BlobRef:
        self.adoptions += 1
        return await self.put_file(source.path, task_id)

    async def put_frames(self, frames: AsyncIterator[bytes], size_bytes: int, task_id: int) -> BlobRef:
        return await self.put(b"".join([frame async for frame in frames]), task_id)

    async def put_file(self, path: Path, task_id: int, *, is_partial: bool = False) -> BlobRef:
        if is_partial:
            self.partial_names.append(path.name)
            if path.name in self.partial_errors:
                raise self.partial_errors[path.name]
        return await self.put(await asyncio.to_thread(path.read_bytes), task_id)

    @contextmanager
    def hold(self, digest: str) -> Iterator[None]:
        self.held.append(digest)
        yield
        self.held.remove(digest)

    async def fetch(self, digest: str) -> Path:
        self.fetches += 1
        if self.pending_errors:
            raise self.pending_errors.pop(0)
        if digest not in self.blobs or self._directory is None:
            raise BlobNotFound(f"no blob {digest}")
        path = self._directory / digest
        path.write_bytes(self.blobs[digest])
        return path


class IncarnationCounter:
    """An incarnation counter that raises `rejection` if set."""

    def __init__(self) -> None:
        self.value = 1
        self.rejection: RaftdError | None = None
        self.rejected_count = 0

    async def next(self) -> int:
        if self.rejection is not None:
            self.rejected_count += 1
            raise self.rejection
        self.value += 1
        return self.value


class FakeSlotCore(SlotCore):
    """A slotless core that records its `calls`. Discarded attempts linger while `is_killing` is set."""

    def __init__(self) -> None:
        self.assignments: dict[FencingToken, Assignment] = {}
        self.calls: list[tuple[str, object]] = []
        self.deadlines: list[int] = []
        self.leases: dict[FencingToken, int] = {}
        self.newest: FencingToken | None = None
        self.is_killing = False
        self._name = "n1"
        self._attempts = {}
        self._wait_counts = Counter()
        self.is_closed = False
        self.health_error = ""
        self.restart_required = False

    @property
    def is_stuck(self) -> bool:
        return False

    @property
    def has_discarded(self) -> bool:
        return self.is_killing

    def tokens(self) -> frozenset[FencingToken]:
        return frozenset(self.assignments)

    def is_stale(self, assignment: Assignment) -> bool:
        return self.newest is not None and assignment.token <= self.newest

    def set_deadline(self, deadline_ms: int, attempts: Mapping[FencingToken, int]) -> None:
        self.deadlines.append(deadline_ms)
        self.leases = dict(attempts)

    def assign(self, assignment: Assignment) -> None:
        self.calls.append(("start", assignment.token))
        self.assignments[assignment.token] = assignment
        self.newest = assignment.token

    def stop(self, token: FencingToken, reason: StopReason) -> None:
        self.calls.append(("stop", token))

    def discard(self, tokens: Iterable[FencingToken]) -> None:
        for discarded in tokens:
            self.calls.append(("discard", discarded))
            del self.assignments[discarded]


def token(counter: int) -> FencingToken:
    return FencingToken(1, counter)


def make_assignment(
    task_id: int,
    kind: str = "noop",
    *args: str,
    slot: int = 0,
    run_timeout_ms: int = 0,
    payload: bytes = b"",
    env: dict[str, str] | None = None,
    stop: StopReason | None = None,
    array_index: int | None = None,
    submitter_id: str = "program",
) -> Assignment:
    """Return a task's first attempt. The task id doubles as the fencing token's counter."""
    return Assignment(
        task_id=task_id,
        attempt=1,
        token=token(task_id),
        slot=slot,
        kind=kind,
        args=args,
        payload=payload,
        env=env or {},
        run_timeout_ms=run_timeout_ms,
        array_index=array_index,
        stop=stop,
        submitter_id=submitter_id,
    )


KINDS = ("noop", "sleep", "shell", "render-tile")


class ExecutorHarness(AbstractAsyncContextManager["ExecutorHarness"]):
    """An executor with real processes and a fake leader. Leaving the `async with` block terminates the processes."""

    def __init__(self, directory: Path, *, lease_ms: int = 20_000, **settings: Any) -> None:
        """``settings`` are fields of ``NodeConfig`` or of ``ExecutorConfig``."""
        self.leader = FakeLeader(lease_ms=lease_ms)
        self.leaders = FakeLeaderWatcher((self.leader.name, "nowhere:1"))
        self.network = FakeNetwork(self.leader)
        self.store = FakeStore(directory)
        self.leader.store_blob = self.store.add
        self.incarnations = IncarnationCounter()
        self.fatal: list[BaseException] = []
        settings = {"slots": 1, "slot_nice": 0, **settings}
        node_settings = {
            key: settings.pop(key) for key in (*SETTINGS, "gpu_variable", "gpu_uuids") if key in settings
        }
        values: dict[str, Any] = {
            "node": NodeConfig(directory, **node_settings),
            "store_id": int.from_bytes(hashlib.sha256(str(directory).encode()).digest()[:8], "big"),
            "name": "n1",
            "kinds": KINDS,
            "reported_result_bytes": 4_096,  # so that a result of a few kilobytes becomes a blob
        }
        self.config = ExecutorConfig(**(values | settings))
        self.executor = Executor(
            self.config,
            incarnation=1,
            next_incarnation=self.incarnations.next,
            leaders=self.leaders,
            transport=self.network,
            blob_source=self.store,
            blob_sink=self.store,
            fatal=self.fatal.append,
        )

    async def wait_for_slots(self) -> None:
        """Wait until every slot process is ready."""
        slots = self.executor.slots
        await eventually(lambda: slots.slots_ready == self.config.node.slots, 60, "the slots to be ready")

    def find_running(self, token: FencingToken) -> AttemptState | None:
        """Return the attempt with this token, or None if it has finished or not yet arrived."""
        return next(
            (attempt for attempt in self.executor.slots.running() if attempt.assignment.token == token), None
        )

    async def __aenter__(self) -> Self:
        await self.executor.start()
        await self.wait_for_slots()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.executor.stop(20_000)

    async def run(self, assignment: Assignment) -> AttemptFinished:
        """Run an attempt to completion and return the executor's report."""
        self.leader.start(assignment)
        return await self.leader.wait_for_report(assignment.token)

    def output(self, task_id: int, stream: str = "stdout") -> bytes:
        """Return an attempt's output so far."""
        if self.executor.logs.get((task_id, 1)) is None:
            return b""
        logs = self.executor.logs.open(task_id, 1)
        data = b""
        offset = 0
        while True:
            start, chunk = logs.read(stream, offset)
            if start == offset and not chunk:
                return data
            data += chunk
            offset = start + len(chunk)

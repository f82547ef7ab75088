"""Applies commands, and records the log, the state digests and snapshots."""

from collections.abc import Iterable
from typing import Any

from msgspec import Struct
from msgspec.structs import astuple, replace

from raftd.base.formats import BASE_FORMAT, FORMAT
from raftd.codec.entries import encode_batch, encode_bootstrap, encode_conf_change
from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.rules.restore import redact_environments
from raftd.scheduler.rules.state_machine import ApplyResult
from raftd.scheduler.state.commands import Batch, Command, Header, SetSettings, Submit, UseFormat, Vacate
from raftd.scheduler.state.model import AttemptOutcome, Dependency, TaskSpec
from raftd.scheduler.state.replies import Reply
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import BlobRef
from tests.compatibility.log_corpus import History, LogEntry, StateHasher, state_tables
from tests.raftd.codec.formats import describe
from tests.raftd.scheduler.histories import Entry, apply_entry, round_trip_entry
from tests.raftd.scheduler.world import BOOTSTRAP, SchedulerWorld, job_retry, submission, task_retry

BLOB = BlobRef("ab" * 32, 7)


def collect(value: object, collected: set[object]) -> None:
    """Add a value and everything nested in it to a set."""
    if isinstance(value, str | tuple | Struct) and value not in collected:
        collected.add(value)
        if not isinstance(value, str):
            for part in astuple(value) if isinstance(value, Struct) else value:
                collect(part, collected)


class Recorder(SchedulerWorld):
    """A state machine that records its history, with a checkpoint every ``interval`` entries.

    Like a real cluster, it uses the base format until ``upgrade``.
    """

    def __init__(self, name: str, interval: int = 1) -> None:
        super().__init__(format=BASE_FORMAT)
        self._name = name
        self._interval = interval
        self._entries = [LogEntry(1, "bootstrap", encode_bootstrap(BOOTSTRAP))]
        self._hasher = StateHasher(describe())
        self._stored = set[object]()
        self._logged = set[object]()

    def apply(self, *commands: Command, random_u64: int = 0) -> ApplyResult:
        self.advance(1)
        return self.record(Batch(Header(self.now_ms, random_u64), commands))

    def record(self, entry: Entry) -> ApplyResult:
        index = self.state.applied_index + 1
        if isinstance(entry, Batch):
            entry = replace(entry, header=replace(entry.header, format=self.state.format))
        outcome = apply_entry(self.machine, index, round_trip_entry(entry))
        if isinstance(entry, Batch):
            collect(entry.commands, self._logged)
            self._entries.append(LogEntry(index, "commands", encode_batch(entry)))
        else:
            data = encode_conf_change(entry.changes, self.state.format) if entry.changes else b""
            configuration = entry.after.voters, entry.after.learners, entry.after.outgoing
            self._entries.append(LogEntry(index, "membership", data, configuration))
        if index % self._interval == 0:
            self._checkpoint(with_snapshot=index % (10 * self._interval) == 0)
        return outcome

    def upgrade(self) -> None:
        """Switch to the newest format. Idempotent."""
        self.propose(UseFormat(FORMAT))

    def restore_without_blobs(self) -> None:
        self.machine.state = decode_snapshot(encode_snapshot(redact_environments(self.state.freeze())))
        index = self.state.applied_index + 1
        self.machine.apply_restore(index, replace(BOOTSTRAP, epoch=2), ())
        self._entries.append(LogEntry(index, "restore", self._snapshot()))

    def history(self) -> History:
        self._checkpoint(with_snapshot=True)
        generated = sorted(value for value in self._stored - self._logged if isinstance(value, str))
        return History(self._name, self._entries, generated)

    def _snapshot(self) -> bytes:
        return b"".join(encode_snapshot(self.state.freeze()))

    def _checkpoint(self, with_snapshot: bool) -> None:
        tables = state_tables(self.state)
        collect(tables["tasks"], self._stored)
        self._entries[-1].digests = self._hasher.digests(tables)
        if with_snapshot:
            self._entries[-1].snapshot = self._snapshot()

    def configure(self, **settings: int) -> None:
        self.propose(SetSettings(tuple(settings.items())))
        assert replace(self.state.settings, **settings) == self.state.settings

    def request(
        self, array: ArrayRange | None = None, after: Iterable[Dependency] = (), **spec: Any
    ) -> Submit:
        return submission(self.new_request_id(), TaskSpec("noop", **spec), array, tuple(after))

    def add(self, array: ArrayRange | None = None, after: Iterable[Dependency] = (), **spec: Any) -> int:
        """Submit a task or an array, and return the first task id."""
        return self.accept(self.request(array, after, **spec)).first_task_id

    def send_retry(self, task_id: int, **overrides: Any) -> Reply:
        return self.propose(task_retry(self.new_request_id(), task_id, **overrides))

    def send_job_retry(self, job_id: int, **overrides: Any) -> Reply:
        return self.propose(job_retry(self.new_request_id(), job_id, **overrides))

    def finish(
        self,
        task_id: int,
        outcome: AttemptOutcome = AttemptOutcome.SUCCEEDED,
        files: Iterable[str] = (),
        **fields: Any,
    ) -> None:
        """Finish the task's attempt, starting one if necessary. ``files`` names its output files."""
        if self.task(task_id).current is None:
            self.occupy(task_id)
        attempt = self.attempt(task_id)
        outputs = tuple((name, BLOB) for name in files)
        self.propose(Vacate(task_id, attempt.number, attempt.token, outcome, output_files=outputs, **fields))

    def fail(self, task_id: int) -> None:
        self.finish(task_id, AttemptOutcome.FAILED)

"""A fake cluster: real gRPC servers in threads, over a state that is a few dicts.

It keeps the promises that the client relies on (request ids, log order, pages, the trailing metadata of failures). A
test can make its nodes refuse calls, hang, send wrong bytes, or stop.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import NamedTemporaryFile
from types import TracebackType
from typing import Any, NoReturn, Self

import grpc

from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterOptions, ClusterRecord, NodeRecord
from raftctl.discovery.endpoints import Endpoints
from raftd import __version__
from raftd.codec.api import decode_submission
from raftd.pb import admin_pb2, blobs_pb2, scheduler_pb2
from raftd.scheduler.file_names import SURROUNDINGS, SURROUNDINGS_VARIABLE
from raftd.scheduler.model import Task, TaskSpec, TaskState, Value
from raftd.scheduler.values import task_args, task_title
from raftd.security import join_file
from raftd.tasks.surroundings import Surroundings, read
from tests.certificates import member_node, signer_of
from tests.raftctl.fake_members import FakeMembership, MemberHandlers
from tests.raftctl.fake_runs import serve_run

TOKEN = "let-me-in"
CLUSTER_ID = 0xC1
CERTIFICATES = signer_of(CLUSTER_ID).certificate.decode()
CHANGES = ("AddMember", "PromoteMember", "RemoveMember", "TransferLeadership")
ENDED = (
    scheduler_pb2.TASK_STATE_SUCCEEDED,
    scheduler_pb2.TASK_STATE_FAILED,
    scheduler_pb2.TASK_STATE_CANCELLED,
)


@dataclass(frozen=True, slots=True)
class Failure:
    """The failure of a call: a gRPC status and its trailing metadata."""

    code: str
    message: str = "scripted"
    status: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE
    try_: str = ""
    after_applying: bool = False  # fail after the command was applied; the caller cannot know that


@dataclass
class FakeNode:
    """One node: what it knows, and how it misbehaves. The cluster's condition protects all fields."""

    name: str
    address: str
    server: grpc.Server
    role: str = "follower"
    term: int = 1
    applied: int = 0
    believes_in: str = ""  # the leader according to this node
    pid: int = 0
    failures: dict[str, list[Failure]] = field(default_factory=lambda: defaultdict(list))
    always: dict[str, Failure] = field(default_factory=dict)
    hangs: set[str] = field(default_factory=set)
    silent_watch: bool = False
    watches: int = 0  # Watch streams that are open at this node
    connections: int = 0  # connections on which clients submit tasks (Run)
    waiting: int = 0  # how many running tasks have reported that they wait for other tasks
    damaged: set[str] = field(default_factory=set)  # digests of blobs for which this node sends wrong bytes
    cuts: list[tuple[str, str]] = field(default_factory=list)
    raft_events: list[admin_pb2.RaftEvent] = field(default_factory=list)
    raft_since_us: int = 0
    clock_ahead_us: int = 0
    log: admin_pb2.ReadLogResponse = field(default_factory=admin_pb2.ReadLogResponse)
    eligibility: str = "ready"
    late_ms: float = 0.0
    disk_full: bool = False
    version: str = __version__
    old_certificate_ends_ms: int = 0
    lost_entries: bool = False
    other_states: list[str] = field(default_factory=list)
    frame_s: float = 0.0  # how long each frame of a blob takes
    calls: Counter[str] = field(default_factory=Counter)
    stopped: threading.Event = field(default_factory=threading.Event)


def decoded(variable: str, blob: bytes) -> Surroundings:
    """Decrypt what a client has sent for a task, as a slot does it."""
    with NamedTemporaryFile() as file:
        Path(file.name).write_bytes(blob)
        found = read(
            {SURROUNDINGS_VARIABLE: variable}, hashlib.sha256(blob).hexdigest(), lambda _: Path(file.name)
        )
    assert found is not None
    return found


def listen_encrypted(server: grpc.Server) -> int:
    """Let a server listen on a free port, with the certificate of a member. Return the port."""
    own = member_node(CLUSTER_ID, 1, "n1").encryption
    assert own is not None
    return server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(own.own, own.own)]))


EVERYTHING = "*"
"""An element of `FakeNode.hangs` that stands for every method."""


class FakeCluster:
    """Several nodes with one common state. Use it as a context manager."""

    def __init__(self, size: int = 3, *, token: str = TOKEN) -> None:
        self.token = token
        self.changed = threading.Condition()
        self.tasks: dict[str, scheduler_pb2.Task] = {}
        self.jobs: dict[str, list[str]] = {}
        self.payloads: dict[str, bytes] = {}
        self.env: dict[str, dict[str, str]] = {}
        self.programs: dict[str, str] = {}  # ``Submission.program`` of each task
        self.after: dict[str, list[scheduler_pb2.Dependency]] = {}
        self.by_request: dict[str, scheduler_pb2.Accepted] = {}
        self.changes: list[scheduler_pb2.Change] = []
        self.forgotten_before = 0  # changes with a lower index are deleted
        self.history: list[scheduler_pb2.ListAttemptsResponse] = []
        self.blobs: dict[str, bytes] = {}
        # The output of each task, as a list of pieces: whether the piece is from stderr, and its bytes. If a piece was
        # lost, its size stands in the place of its bytes.
        self.logs: dict[str, list[tuple[bool, bytes | int]]] = defaultdict(list)
        self.confirmed: list[
            tuple[str, int, int]
        ] = []  # each ConfirmOutput: the task, and how much a client has
        self.backup = b""  # what each node sends as a backup
        self.signals: list[tuple[str, str]] = []  # each Signal: the task, and the name of the signal
        self.batches: list[int] = []  # number of submissions in each Submit call
        self.date_ms = 0  # the date in the answers of all nodes; 0: no date
        self.ages_ms: list[int | None] = []  # ``request_age_ms`` of each submission; None if it is not set
        self.kinds = {"noop", "sleep", "render-tile"}
        self.unfit: list[str] = []  # why no node can run any task
        self.cancelled_at_once = ""  # why new tasks are cancelled when they are submitted
        self.index = 1
        self.leader: str = "n1"
        self.others: dict[str, str] = {}  # roles of nodes that the cluster knows, but that do not answer
        self.nodes: dict[str, FakeNode] = {}
        self.membership = FakeMembership()
        self._threads = ThreadPoolExecutor(max_workers=48, thread_name_prefix="fake-node")
        for number in range(1, size + 1):
            self.start_node(f"n{number}", 9000 + number)
        self.membership.found(self.nodes.values())
        self.lead("n1")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for node in self.nodes.values():
            self.stop(node.name)
        self._threads.shutdown(wait=True)

    @property
    def endpoints(self) -> Endpoints:
        """Return the addresses of the fake nodes, with the token."""
        addresses = tuple((node.name, node.address) for node in self.nodes.values())
        return Endpoints(addresses, self.token, CERTIFICATES, "fake")

    def write_join_file(self, path: Path) -> str:
        """Write the join file of the member n1. Return its path."""
        content = join_file.JoinFile(
            role=join_file.MEMBER,
            name="n1",
            cluster="farm",
            cluster_id=f"{CLUSTER_ID:016x}",
            members=tuple(f"{node.name}={node.pid:016x}@{node.address}" for node in self.nodes.values()),
            token=self.token,
            signing_certificates=CERTIFICATES,
            signing_key=signer_of(CLUSTER_ID).key.decode(),
        )
        join_file.write(path, content, replace=True)
        return str(path)

    def register(self, name: str, size: int | None = None) -> ClusterDirectory:
        """Create the files of a local cluster with the first ``size`` of these nodes; by default with all."""
        directory = ClusterDirectory(name)
        nodes = tuple(
            NodeRecord(node.name, f"{node.pid:016x}", int(node.address.rpartition(":")[2]))
            for node in self.nodes.values()
        )[:size]
        directory.create(
            ClusterRecord(name, f"{CLUSTER_ID:016x}", "now", ClusterOptions(), nodes, complete=True)
        )
        self.write_join_file(directory.join_file(nodes[0]))
        return directory

    # --- control by the test ------------------------------------------------------------------------------------------

    def lead(self, name: str, *, term: int | None = None) -> None:
        """Make a node the leader. Nodes for which the test has called ``no_leader`` still refuse calls."""
        with self.changed:
            self.leader = name
            for node in self.nodes.values():
                node.role = "leader" if node.name == name else "follower"
                node.believes_in = name
                node.term = term if term is not None else node.term
            self.changed.notify_all()

    def no_leader(self, *names: str) -> None:
        """Make these nodes followers that know no leader. Without names, change all nodes."""
        with self.changed:
            for name in names or self.nodes:
                node = self.nodes[name]
                node.role, node.believes_in = "follower", ""
                for method in ("Submit", "Cancel", "Get", "GetJob", "List", "Status", *CHANGES):
                    node.always[method] = Failure("no_leader", f"{name} knows no leader")

    def pause(self, name: str) -> None:
        """Let a node answer no calls. It still accepts connections."""
        self.nodes[name].hangs.add(EVERYTHING)

    def stop(self, name: str) -> None:
        """Stop a node: its port refuses connections."""
        node = self.nodes[name]
        node.stopped.set()
        with self.changed:
            self.changed.notify_all()
        node.server.stop(0).wait()

    def raft_event(self, node: str, message: str, at_us: int, *, event: str = "voted", term: int = 2) -> None:
        """Let something happen in the Raft algorithm of a node, at this time on the clock of this machine."""
        with self.changed:
            one = self.nodes[node]
            one.raft_events.append(
                admin_pb2.RaftEvent(
                    number=len(one.raft_events) + 1,
                    time_us=at_us + one.clock_ahead_us,
                    event=event,
                    term=term,
                    message=message,
                )
            )
            self.changed.notify_all()

    def end(
        self,
        task_id: str,
        state: scheduler_pb2.TaskState.ValueType = scheduler_pb2.TASK_STATE_SUCCEEDED,
        inline: bytes | None = b"",
        blob: bytes | None = None,
        reason: str = "",
    ) -> None:
        """End a task on n2 with this result."""
        with self.changed:
            task = self.tasks[task_id]
            if task.state in ENDED:
                return
            task.state = state
            task.reason = reason
            task.finished_at_ms = 1_700_000_002_000
            outcome = (
                scheduler_pb2.ATTEMPT_OUTCOME_SUCCEEDED
                if not reason
                else scheduler_pb2.ATTEMPT_OUTCOME_FAILED
            )
            task.attempts.add(
                number=len(task.attempts) + 1,
                node="n2",
                fencing_token=scheduler_pb2.FencingToken(epoch=1, counter=self.index + 1),
                outcome=outcome,
                started_at_ms=1_700_000_001_000,
                ended_at_ms=1_700_000_002_000,
            )
            if blob is not None:
                digest = hashlib.sha256(blob).hexdigest()
                self.blobs[digest] = blob
                task.result.blob.digest = digest
                task.result.blob.size_bytes = len(blob)
            elif inline is not None and (inline or state == scheduler_pb2.TASK_STATE_SUCCEEDED):
                task.result.inline = inline
            self._change(scheduler_pb2.TaskState.Name(state).removeprefix("TASK_STATE_").lower(), task)

    @contextmanager
    def watched(self, node: FakeNode) -> Iterator[None]:
        """Count one more open stream at this node until the block ends."""
        with self.changed:
            node.watches += 1
            self.changed.notify_all()
        try:
            yield
        finally:
            with self.changed:
                node.watches -= 1

    def connected(self) -> int:
        """Return the number of open connections on which clients submit tasks."""
        with self.changed:
            return sum(node.connections for node in self.nodes.values() if not node.stopped.is_set())

    def all_watched(self) -> int:
        """Return the number of open watch streams."""
        with self.changed:
            return sum(node.watches for node in self.nodes.values() if not node.stopped.is_set())

    # --- the state ----------------------------------------------------------------------------------------------------

    def surroundings(self, task_id: str) -> Surroundings:
        """Return the directory and the environment that a client on another machine has sent for a task."""
        blob = self.blobs[self.tasks[task_id].files[SURROUNDINGS]]
        return decoded(self.env[task_id][SURROUNDINGS_VARIABLE], blob)

    def _change(self, what: str, task: scheduler_pb2.Task) -> None:
        self.index += 1
        task.changed_index = self.index
        change = scheduler_pb2.Change(index=self.index, time_ms=1_700_000_000_000, change=what)
        change.task.CopyFrom(task)
        self.changes.append(change)
        siblings = self.jobs.get(task.job_id, ())
        if siblings and all(self.tasks[one].state in ENDED for one in siblings):
            self.changes.append(
                scheduler_pb2.Change(index=self.index, change="job_finished", message=task.job_id)
            )
        self.changed.notify_all()

    def accept(self, request: scheduler_pb2.SubmitRequest) -> list[scheduler_pb2.SubmitReply]:
        """Accept or refuse each submission."""
        with self.changed:
            self.batches.append(len(request.submissions))
            self.ages_ms += [
                one.request_age_ms if one.HasField("request_age_ms") else None for one in request.submissions
            ]
            return [self._accept(submission) for submission in request.submissions]

    def _accept(self, submission: scheduler_pb2.Submission) -> scheduler_pb2.SubmitReply:
        reply = scheduler_pb2.SubmitReply(request_id=submission.request_id)
        known = self.by_request.get(submission.request_id)
        if known is not None:
            reply.accepted.CopyFrom(known)
            reply.accepted.duplicate = True
            return reply
        if submission.kind not in self.kinds:
            reply.refusal.code = "unknown_kind"
            reply.refusal.message = f"no node offers {submission.kind!r}"
            return reply
        if submission.HasField("array"):
            array = decode_submission(submission, 0).array
            assert array is not None
            job_id = f"j{len(self.jobs) + 1}"
            self.jobs[job_id] = [
                self._add(submission, job_id, index, array.values_at(index)) for index in array.indexes
            ]
            reply.accepted.job_id = job_id
            reply.accepted.first_task_id = int(self.jobs[job_id][0][1:])
            reply.accepted.task_count = len(self.jobs[job_id])
        else:
            reply.accepted.task_id = self._add(submission, "", None)
        self.by_request[submission.request_id] = reply.accepted
        return reply

    def _add(
        self,
        submission: scheduler_pb2.Submission,
        job_id: str,
        index: int | None,
        values: tuple[Value, ...] = (),
    ) -> str:
        spec = TaskSpec(
            submission.kind, tuple(submission.args), name=submission.name, path_parts=submission.path_parts
        )
        record = Task(
            1, spec, TaskState.PENDING, None, index, "", 0, 0, (), 0, 0, 0, None, "", 0, 0, values=values
        )
        task = scheduler_pb2.Task(
            task_id=f"t{len(self.tasks) + 1}",
            name=submission.name,
            title=task_title(record),
            kind=submission.kind,
            args=task_args(record),
            values=[scheduler_pb2.Value(name=value.name, text=value.text) for value in values],
            env_names=[name for name in submission.env if name != SURROUNDINGS_VARIABLE],
            priority=submission.priority,
            state=scheduler_pb2.TASK_STATE_PENDING,
            job_id=job_id,
            request_id=submission.request_id,
            submitted_at_ms=1_700_000_000_000,
            retries=submission.retries,
            run_timeout_ms=submission.run_timeout_ms,
            owner=submission.owner,
            client=submission.client,
            files=submission.files,
            outputs=submission.outputs,
            inputs=submission.inputs,
        )
        if index is not None:
            task.array_index = index
        self.tasks[task.task_id] = task
        self.payloads[task.task_id] = submission.payload
        self.env[task.task_id] = dict(submission.env)
        self.programs[task.task_id] = submission.program
        self.after[task.task_id] = list(submission.after)
        self._change("submitted", task)
        if self.cancelled_at_once:
            self.end(task.task_id, scheduler_pb2.TASK_STATE_CANCELLED, reason=self.cancelled_at_once)
        return task.task_id

    def _read(self, node: FakeNode, *, stale: bool) -> scheduler_pb2.ReadInfo:
        return scheduler_pb2.ReadInfo(
            stale=stale,
            applied_index=node.applied if stale and node.applied else self.index,
            answered_by=node.name if stale else self.leader,
            leader=node.believes_in if stale else self.leader,
            term=node.term,
            date_ms=self.date_ms,
        )

    # --- the nodes ----------------------------------------------------------------------------------------------------

    def start_node(self, name: str, pid: int) -> None:
        """Start a node. Unless the cluster is new, it is not a member."""
        server = grpc.server(self._threads, options=[("grpc.so_reuseport", 0)])
        port = listen_encrypted(server)
        node = FakeNode(name, f"127.0.0.1:{port}", server, pid=pid)
        for service, methods in _services(self, node).items():
            server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, methods),))
        server.start()
        self.nodes[name] = node

    def enter(self, node: FakeNode, method: str, context: grpc.ServicerContext) -> Failure | None:
        """Begin a call: check its token and count it. Let it hang or fail if the test has prepared that.

        If the call must fail only after its command was applied, return that failure.
        """
        failure = self.next_failure(node, method)
        carried = dict(context.invocation_metadata()).get("authorization", "")
        if self.token and carried != f"Bearer {self.token}":
            self.fail(
                context,
                node,
                Failure("unauthenticated", "a token is needed", grpc.StatusCode.UNAUTHENTICATED),
            )
        if method in node.hangs or EVERYTHING in node.hangs:
            node.stopped.wait()
        if failure is not None and not failure.after_applying:
            self.fail(context, node, failure)
        return failure

    def next_failure(self, node: FakeNode, method: str) -> Failure | None:
        """Count a call. Return the failure that the test has prepared for it; None if it must succeed."""
        with self.changed:
            node.calls[method] += 1
            return node.failures[method].pop(0) if node.failures[method] else node.always.get(method)

    def fail(self, context: grpc.ServicerContext, node: FakeNode, failure: Failure) -> NoReturn:
        """End a call with this failure. A follower that knows the leader also returns the leader's address."""
        trailing: list[tuple[str, str | bytes]] = [("raftd-error", failure.code)] if failure.code else []
        if failure.try_:
            trailing.append(("raftd-try", failure.try_))
        if failure.code == "not_leader" and node.believes_in:
            trailing.append(("raftd-leader", f"{node.believes_in}={self.nodes[node.believes_in].address}"))
        context.set_trailing_metadata(tuple(trailing))
        context.abort(failure.status, failure.message)
        raise AssertionError("abort raises")


Handler = Callable[[Any, grpc.ServicerContext], Any]


def _known_as(ident: str, letter: str) -> str:
    """Return the full id for a bare number, such as ``t7`` for ``7``, as nodes do."""
    digits = ident.removeprefix(letter)
    return f"{letter}{int(digits)}" if digits.isdecimal() else ident


def _services(cluster: FakeCluster, node: FakeNode) -> dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]]:
    """Return gRPC handlers for all methods that `_Handlers` implements."""
    handlers = _Handlers(cluster, node)
    found: dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]] = {}
    for module, name in ((scheduler_pb2, "Scheduler"), (admin_pb2, "Admin"), (blobs_pb2, "Blobs")):
        service = module.DESCRIPTOR.services_by_name[name]
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        for method in service.methods:
            handler = getattr(handlers, method.name if name != "Blobs" else f"Blob{method.name}", None)
            if handler is None:
                continue
            made: Any = {
                (False, False): grpc.unary_unary_rpc_method_handler,
                (False, True): grpc.unary_stream_rpc_method_handler,
                (True, False): grpc.stream_unary_rpc_method_handler,
                (True, True): grpc.stream_stream_rpc_method_handler,
            }[method.client_streaming, method.server_streaming]
            message = getattr(module, method.input_type.name, None) or getattr(
                scheduler_pb2, method.input_type.name
            )
            methods[method.name] = made(
                handler,
                request_deserializer=message.FromString,
                response_serializer=lambda response: response.SerializeToString(),
            )
        found[service.full_name] = methods
    return found


class _Handlers(MemberHandlers):
    """The handlers of one node."""

    def __init__(self, cluster: FakeCluster, node: FakeNode) -> None:
        self.cluster = cluster
        self.node = node

    def Submit(self, request: Any, context: grpc.ServicerContext) -> Any:
        cluster = self.cluster
        late = cluster.enter(self.node, "Submit", context)
        replies = cluster.accept(request)
        if late is not None:
            cluster.fail(context, self.node, late)
        return scheduler_pb2.SubmitResponse(replies=replies)

    def Retry(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "Retry", context)
        return scheduler_pb2.RetryResponse(replies=[self._retry(item) for item in request.items])

    def _retry(self, item: scheduler_pb2.RetryItem) -> scheduler_pb2.SubmitReply:
        task = self.cluster.tasks.get(item.task_id)
        if task is None or task.state not in ENDED:
            code, message = (
                ("task_not_found", "no task {}") if task is None else ("rejected", "{} has not ended")
            )
            refusal = scheduler_pb2.Refusal(code=code, message=message.format(item.task_id))
            return scheduler_pb2.SubmitReply(request_id=item.request_id, refusal=refusal)
        again = scheduler_pb2.Submission(kind=task.kind, args=task.args, request_id=item.request_id)
        [reply] = self.cluster.accept(scheduler_pb2.SubmitRequest(submissions=[again]))
        return reply

    def Run(self, requests: Iterator[Any], context: grpc.ServicerContext) -> Iterator[Any]:
        return serve_run(self.cluster, self.node, requests, context)

    def Cancel(self, request: Any, context: grpc.ServicerContext) -> Any:
        cluster = self.cluster
        cluster.enter(self.node, "Cancel", context)
        response = scheduler_pb2.CancelResponse()
        with cluster.changed:
            for one in request.ids:
                reply = response.replies.add(id=one)
                ids = cluster.jobs.get(one, [one])
                if any(task_id not in cluster.tasks for task_id in ids):
                    reply.refusal.code, reply.refusal.message = "task_not_found", f"no task {one}"
                    continue
                for task_id in ids:
                    task = cluster.tasks[task_id]
                    if task.state not in ENDED:
                        task.state = scheduler_pb2.TASK_STATE_CANCELLED
                        reply.count += 1
                        cluster._change("cancelled", task)
                    reply.state = task.state
        return response

    def KeepAlive(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "KeepAlive", context)
        return scheduler_pb2.KeepAliveResponse(timeout_ms=20)

    def SetPriority(self, request: Any, context: grpc.ServicerContext) -> Any:
        cluster = self.cluster
        cluster.enter(self.node, "SetPriority", context)
        response = scheduler_pb2.SetPriorityResponse()
        with cluster.changed:
            for one in request.ids:
                reply = response.replies.add(id=one)
                tasks = [cluster.tasks[task_id] for task_id in cluster.jobs.get(one, [one])]
                lasting = [task for task in tasks if task.state not in ENDED]
                if not lasting:
                    reply.refusal.code, reply.refusal.message = "rejected", f"{one} has ended"
                for task in lasting:
                    task.priority = request.priority
                    reply.count += 1
                    if one not in cluster.jobs:
                        reply.state = task.state
        return response

    def Purge(self, request: Any, context: grpc.ServicerContext) -> Any:
        """Delete the named tasks and jobs, all of which must have ended."""
        cluster = self.cluster
        cluster.enter(self.node, "Purge", context)
        response = scheduler_pb2.PurgeResponse()
        with cluster.changed:
            for one in request.ids:
                for task_id in cluster.jobs.pop(one, [one]):
                    task = cluster.tasks.pop(task_id, None)
                    assert task is None or task.state in ENDED
                    response.purged_count += task is not None
        return response

    def Get(self, request: Any, context: grpc.ServicerContext) -> Any:
        cluster = self.cluster
        if not request.options.stale:
            cluster.enter(self.node, "Get", context)
        with cluster.changed:
            task = cluster.tasks.get(_known_as(request.task_id, "t"))
            if task is None:
                missing = Failure("task_not_found", f"no task {request.task_id}", grpc.StatusCode.NOT_FOUND)
                cluster.fail(context, self.node, missing)
            return scheduler_pb2.GetResponse(
                task=task, read=cluster._read(self.node, stale=request.options.stale)
            )

    def Explain(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "Explain", context)
        with self.cluster.changed:
            reasons = self.cluster.unfit
            return scheduler_pb2.ExplainResponse(
                task=self.cluster.tasks[_known_as(request.task_id, "t")],
                summary=f"{request.task_id} waits for a slot to become free",
                read=self.cluster._read(self.node, stale=request.options.stale),
                nodes=[
                    scheduler_pb2.NodeVerdict(node=name, fits=not reasons, reasons=reasons)
                    for name in self.cluster.nodes
                ],
            )

    def GetJob(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "GetJob", context)
        return self._job(request, context)

    def _job(self, request: Any, context: grpc.ServicerContext) -> Any:
        cluster = self.cluster
        with cluster.changed:
            job_id = _known_as(request.job_id, "j")
            ids = cluster.jobs.get(job_id)
            if ids is None:
                missing = Failure("job_not_found", f"no job {request.job_id}", grpc.StatusCode.NOT_FOUND)
                cluster.fail(context, self.node, missing)
            states = Counter(cluster.tasks[task_id].state for task_id in ids)
            job = scheduler_pb2.Job(
                job_id=job_id,
                kind=cluster.tasks[ids[0]].kind,
                total=len(ids),
                pending=states[scheduler_pb2.TASK_STATE_PENDING],
                running=states[scheduler_pb2.TASK_STATE_RUNNING],
                succeeded=states[scheduler_pb2.TASK_STATE_SUCCEEDED],
                failed=states[scheduler_pb2.TASK_STATE_FAILED],
                cancelled=states[scheduler_pb2.TASK_STATE_CANCELLED],
                first_task_id=int(ids[0][1:]),
            )
            return scheduler_pb2.GetJobResponse(job=job, read=cluster._read(self.node, stale=False))

    def ListJobs(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "ListJobs", context)
        jobs = [
            self.GetJob(scheduler_pb2.GetJobRequest(job_id=job_id), context).job
            for job_id in sorted(self.cluster.jobs, reverse=request.newest_first)
        ]
        wanted = [job for job in jobs if not request.unfinished or job.pending or job.running]
        return scheduler_pb2.ListJobsResponse(
            jobs=wanted[: request.page_size], read=self.cluster._read(self.node, stale=False)
        )

    def List(self, request: Any, context: grpc.ServicerContext) -> Any:
        cluster = self.cluster
        cluster.enter(self.node, "List", context)
        with cluster.changed:
            wanted = [
                task
                for task in cluster.tasks.values()
                if (not request.states or task.state in request.states)
                and (not request.job_id or task.job_id == request.job_id)
                and (not request.name or task.name == request.name)
            ]
            if request.newest_first:
                wanted.reverse()
            start = int(request.page_token or 0)
            end = start + (request.page_size or 100)
            return scheduler_pb2.ListResponse(
                tasks=wanted[start:end],
                next_page_token=str(end) if end < len(wanted) else "",
                read=cluster._read(self.node, stale=request.options.stale),
            )

    def ListAttempts(self, request: Any, context: grpc.ServicerContext) -> Iterator[Any]:
        self.cluster.enter(self.node, "ListAttempts", context)
        yield from self.cluster.history

    def Status(self, request: Any, context: grpc.ServicerContext) -> Any:
        cluster = self.cluster
        stale = request.options.stale
        if not stale:
            cluster.enter(self.node, "Status", context)
        elif "StaleStatus" in self.node.hangs:
            self.node.stopped.wait()
        if self.node.believes_in not in ("", self.node.name):
            leader = cluster.nodes[self.node.believes_in]
            context.set_trailing_metadata((("raftd-leader", f"{leader.name}={leader.address}"),))
        with cluster.changed:
            read = cluster._read(self.node, stale=stale)
            states = Counter(task.state for task in cluster.tasks.values())
            response = scheduler_pb2.StatusResponse(
                cluster_id="00000000000000c1",
                leader=read.leader,
                term=read.term,
                commit_index=read.applied_index,
                read=read,
                pending=states[scheduler_pb2.TASK_STATE_PENDING],
                succeeded=states[scheduler_pb2.TASK_STATE_SUCCEEDED],
                failed=states[scheduler_pb2.TASK_STATE_FAILED],
            )
            voters = len(cluster.nodes)
            up = sum(not node.stopped.is_set() for node in cluster.nodes.values())
            response.quorum.voters, response.quorum.up, response.quorum.ok = voters, up, up > voters // 2
            for node in cluster.nodes.values():
                gone = node.stopped.is_set()
                response.nodes.add(
                    name=node.name,
                    role="voter",
                    raft_role="leader" if node.name == read.leader else "follower",
                    health="up",
                    eligibility=node.eligibility,
                    address=node.address,
                    slots=1,
                    slots_free=1,
                    kinds=sorted(cluster.kinds),
                    reachable=not gone,
                )
                response.free_nodes.add(node=node.name, role="voter", slots_free=1, slots=1, last_seen_ms=100)
            for name, role in cluster.others.items():
                response.nodes.add(name=name, role=role, health="lost", store_id="00000000000000e1")
            response.recent.extend(task for task in cluster.tasks.values() if task.state in ENDED)
            waiting = [task for task in cluster.tasks.values() if task.state not in ENDED]
            response.next_pending.extend(waiting[: request.recent_count])
            return response

    def Watch(self, request: Any, context: grpc.ServicerContext) -> Iterator[Any]:
        cluster = self.cluster
        cluster.enter(self.node, "Watch", context)
        position = request.from_index or cluster.index + 1
        if position < cluster.forgotten_before:
            position = cluster.forgotten_before
            yield scheduler_pb2.WatchResponse(next_index=position, gap=True)
        if not self.node.believes_in:
            yield scheduler_pb2.WatchResponse(
                changes=[scheduler_pb2.Change(change="leader", message="no leader is known")],
                next_index=position,
            )
        with cluster.watched(self.node):
            while context.is_active() and not self.node.stopped.is_set():
                with cluster.changed:
                    found = [
                        change
                        for change in cluster.changes
                        if change.index >= position
                        and not self.node.silent_watch
                        and request.job_id in ("", change.message, change.task.job_id)
                        and not (request.without_tasks and change.HasField("task"))
                        and (not request.task_ids or change.task.task_id in request.task_ids)
                    ]
                    if not found:
                        if 0 < request.to_index <= cluster.index:
                            return
                        cluster.changed.wait(0.05)
                        continue
                    position = max(position, found[-1].index + 1)
                yield scheduler_pb2.WatchResponse(changes=found, next_index=position)

    def DeclareWaiting(self, request: Any, context: grpc.ServicerContext) -> Iterator[Any]:
        self.cluster.enter(self.node, "DeclareWaiting", context)
        self.node.waiting += 1
        yield scheduler_pb2.DeclareWaitingResponse()
        while context.is_active() and not self.node.stopped.wait(0.02):
            continue
        self.node.waiting -= 1

    def Logs(self, request: Any, context: grpc.ServicerContext) -> Iterator[Any]:
        self.cluster.enter(self.node, "LogsStart", context)
        offsets = [0, 0]
        for is_error, piece in self.cluster.logs[request.task_id]:
            left_out = piece if isinstance(piece, int) else 0
            data = piece if isinstance(piece, bytes) else b""
            yield scheduler_pb2.LogsResponse(
                stream=scheduler_pb2.LOG_STREAM_STDERR if is_error else scheduler_pb2.LOG_STREAM_STDOUT,
                data=data,
                node=self.node.name,
                attempt=1,
                offset=offsets[is_error],
                left_out_bytes=left_out,
            )
            offsets[is_error] += left_out + len(data)
            self.cluster.enter(self.node, "Logs", context)

    def ConfirmOutput(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "ConfirmOutput", context)
        self.cluster.confirmed.append((request.task_id, request.stdout_bytes, request.stderr_bytes))
        return scheduler_pb2.ConfirmOutputResponse()

    def Signal(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "Signal", context)
        self.cluster.signals.append((request.task_id, request.signal))
        return scheduler_pb2.SignalResponse()

    def NodeInfo(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "NodeInfo", context)
        asked = dict(context.invocation_metadata()).get("raftd-node")
        if asked and asked not in self.cluster.nodes:
            unknown = Failure("node_not_found", f"there is no node {asked!r}", grpc.StatusCode.NOT_FOUND)
            self.cluster.fail(context, self.node, unknown)
        node = self.cluster.nodes[str(asked)] if asked else self.node
        return admin_pb2.NodeInfoResponse(
            name=node.name,
            cluster_id="00000000000000c1",
            store_id=f"{node.pid:016x}",
            address=node.address,
            pid=node.pid,
            version=node.version,
            role=node.role,
            leader=node.believes_in,
            leader_address=self.cluster.nodes[node.believes_in].address if node.believes_in else "",
            membership="voter",
            fault_injection=bool(node.cuts),
            cuts=[admin_pb2.Cut(from_node=a, to_node=b) for a, b in node.cuts],
            late_ms=node.late_ms,
            disk_full=node.disk_full,
            old_certificate_ends_ms=node.old_certificate_ends_ms,
            slots_ready=True,
            other_states=node.other_states,
            clock_ms=time.time_ns() // 1_000_000 + node.clock_ahead_us // 1000,
            term=node.term,
            commit_index=self.cluster.index,
            last_applied=self.cluster.index,
            last_index=self.cluster.index,
            peers=[
                admin_pb2.PeerProgress(
                    name=other,
                    match_index=self.cluster.index,
                    next_index=self.cluster.index + 1,
                    progress="lost" if self.cluster.nodes[other].lost_entries else "replicate",
                )
                for other in self.cluster.nodes
                if node.role == "leader" and other != node.name
            ],
        )

    def BlobPut(self, requests: Iterator[Any], context: grpc.ServicerContext) -> Any:
        data = next(requests).data  # like a real node, read the first message before refusing the call
        self.cluster.enter(self.node, "BlobPut", context)
        context.send_initial_metadata((("raftd-accepted", "1"),))
        for request in requests:
            self.node.stopped.wait(self.node.frame_s)
            data += request.data
        digest = hashlib.sha256(data).hexdigest()
        self.cluster.blobs[digest] = data
        return blobs_pb2.PutResponse(
            blob=scheduler_pb2.BlobRef(digest=digest, size_bytes=len(data)), holders=[self.node.name]
        )

    def BlobRecord(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "BlobRecord", context)
        if request.blob.digest not in self.cluster.blobs:
            self.cluster.fail(
                context, self.node, Failure("blob_not_found", "gone", grpc.StatusCode.NOT_FOUND)
            )
        return blobs_pb2.RecordBlobResponse(holders=["n1", "n2"])

    def BlobGet(self, request: Any, context: grpc.ServicerContext) -> Iterator[Any]:
        self.cluster.enter(self.node, "BlobGet", context)
        data = self.cluster.blobs.get(request.digest)
        if data is None:
            self.cluster.fail(
                context, self.node, Failure("blob_not_found", "gone", grpc.StatusCode.NOT_FOUND)
            )
        if request.digest in self.node.damaged:
            data = data[:-1] + b"?"
        for start in range(0, len(data), 1000):
            self.node.stopped.wait(self.node.frame_s)
            yield blobs_pb2.GetBlobResponse(size_bytes=len(data), data=data[start : start + 1000])
        self.cluster.enter(self.node, "BlobGetEnd", context)

    def BlobStat(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.cluster.enter(self.node, "BlobStat", context)
        data = self.cluster.blobs[request.digest]
        return blobs_pb2.StatBlobResponse(
            blob=scheduler_pb2.BlobRef(digest=request.digest, size_bytes=len(data)),
            holders=["n1", "n2"],
            local=True,
        )

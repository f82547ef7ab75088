"""Real nodes on a background event loop. The test controls leadership and when tasks start and finish.

Methods block until all running members have applied their effect. Do not call them from the nodes' thread.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self, TypeVar

import pytest
from msgspec.structs import replace

from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterOptions, ClusterRecord, NodeRecord
from raftctl.discovery.endpoints import Endpoints
from raftd.app.bootstrap import create_bootstrap_dir, create_joining_dir, create_worker_dir
from raftd.app.credentials import accept_invitation
from raftd.base.config import ALLOW_ALL, NodeConfig
from raftd.base.formats import FORMAT
from raftd.codec.api import encode_task
from raftd.environment import runtime_env, stored_env
from raftd.errors import BlobNotFound
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.authentication.tokens import InvitationToken
from raftd.scheduler.state import commands
from raftd.scheduler.state.model import Task, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Rejection
from raftd.security import join_file
from raftd.slot.protocol.frames import AttemptReport, RunRequest
from raftd.slot.protocol.reports import add_failure_result, add_result
from raftd.spec.arrays import ArrayRange
from raftd.spec.attempt_stats import AttemptStats, Usage
from raftd.spec.file_names import RUNTIME_ENV
from raftd.spec.reasons import Reason
from raftd.storage.identity import Identity
from raftd.wire.proto_mapper import parse_id
from tests.raftctl.harness.faults import ALL_METHODS, Failure
from tests.raftctl.harness.node import ELECTION_TICKS, Node, ignore_machine_load
from tests.support.certificates import TOKEN, get_signer, member_file, write_join_file
from tests.support.ports import free_port
from tests.support.reasons import task_error
from tests.support.waiting import eventually

T = TypeVar("T")

CLUSTER_ID = 0xC1
CERTIFICATES = get_signer(CLUSTER_ID).certificate.decode()
SEGMENT_BYTES = 64 * 1024
OUTPUT_MTIME_NS = 10**18
TIMEOUT_S = 60.0


class ThreadedCluster:
    """Members n1, n2, ..., led by n1. Use as a context manager.

    Tasks stay pending until the test calls `start_task`, `finish_task` or `resume_scheduling`.

    Args:
        passes_files: whether the nodes pass large blobs as files, like a local cluster in ``path``.
        patch: the test's ``monkeypatch``, if that overrides any of the harness's patches. Undoing two sets of patches
            out of order would leave the harness's values behind.
        settings: ``NodeConfig`` fields for all nodes. By default, a node has two slots and allows all task kinds.
    """

    token = TOKEN

    def __init__(
        self,
        size: int = 1,
        *,
        passes_files: bool = False,
        patch: pytest.MonkeyPatch | None = None,
        **settings: Any,
    ) -> None:
        self._patch = patch
        self._passes_files = passes_files
        self.nodes: dict[str, Node] = {}
        self._addresses = {f"n{number}": f"127.0.0.1:{free_port()}" for number in range(1, size + 1)}
        self._initial_members = [
            f"{name}={name[1:]:0>16}@{address}" for name, address in self._addresses.items()
        ]
        self._settings = {"slots": 2, "allow": (ALLOW_ALL,), **settings}
        self.is_scheduling_paused = True
        self._fatal_errors: list[BaseException] = []
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(_log_unless_harmless)

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self.path = Path(stack.enter_context(TemporaryDirectory(prefix="nodes-")))
            ignore_machine_load(self.nodes, self._patch or stack.enter_context(pytest.MonkeyPatch.context()))
            closing = asyncio.Event()
            thread = threading.Thread(target=self._serve, args=(closing,), name="cluster")
            thread.start()
            stack.callback(thread.join)
            stack.callback(self._loop.call_soon_threadsafe, closing.set)
            self.run(self._bootstrap())
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()
        if self._fatal_errors:
            raise AssertionError("a node has failed") from self._fatal_errors[0]

    def _serve(self, closing: asyncio.Event) -> None:
        async def main() -> None:
            await closing.wait()
            await asyncio.gather(*(node.stop() for node in self.nodes.values()))

        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(main())

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the nodes' event loop and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(2 * TIMEOUT_S)

    def call(self, function: Callable[[], T]) -> T:
        """Call a function on the nodes' event loop, where it can safely access their internals."""

        async def wrapper() -> T:
            return function()

        return self.run(wrapper())

    # --- discovery --------------------------------------------------------------------------------------------------

    @property
    def endpoints(self) -> Endpoints:
        """The initial members' addresses and the cluster token."""
        return Endpoints(tuple(self._addresses.items()), self.token, CERTIFICATES, "prod")

    def invite(self, name: str, role: str, duration_ms: int = 0) -> Endpoints:
        """Create an invitation and return endpoints that use its token."""
        secret = InvitationToken.make_secret(role, name)
        self.propose(commands.Invite(name, role, hashlib.sha256(secret.encode()).digest(), duration_ms))
        return Endpoints(tuple(self._addresses.items()), f"{secret}@{self.index}", CERTIFICATES, "prod")

    def write_join_file(self, path: Path) -> str:
        """Write n1's join file and return its path."""
        return str(write_join_file(path, CLUSTER_ID, "n1", self._initial_members, cluster="prod"))

    def register(self, name: str, size: int | None = None) -> ClusterDirectory:
        """Register the first ``size`` nodes (default: all) as a local cluster."""
        directory = ClusterDirectory(name)
        nodes = tuple(
            NodeRecord(node.name, node.store_id, int(node.address.rpartition(":")[2]))
            for node in self.nodes.values()
        )[:size]
        directory.create(
            ClusterRecord(name, f"{CLUSTER_ID:016x}", "now", ClusterOptions(), nodes, complete=True)
        )
        self.write_join_file(directory.join_file(nodes[0]))
        return directory

    # --- nodes ------------------------------------------------------------------------------------------------------

    @property
    def leader(self) -> str:
        """The running leader's name, or "" if there is none."""
        return next((node.name for node in self._members() if node.member.node.is_leader), "")

    def make_leader(self, name: str) -> None:
        """Make a member the leader, by leadership transfer or, if there is no leader, by election."""
        self.run(self._make_leader(self.nodes[name]))

    def clear_leader(self) -> None:
        """Turn all running members into leaderless followers until `make_leader` is called."""
        self.run(self._clear_leader())

    def hang_node(self, name: str) -> None:
        """Make client RPCs to a node hang. It still accepts connections and serves its peers."""
        self.nodes[name].hangs.add(ALL_METHODS)

    def stop(self, *names: str) -> None:
        """Stop nodes and close their ports. Followers do not notice that a leader has stopped."""
        if self.leader:
            self.run(self._catch_up())
        for name in names:
            self.run(self.nodes[name].stop())

    def lose_node(self, name: str) -> None:
        """Stop a non-leader and expire its lease, which requeues its tasks."""
        self.stop(name)
        self.propose(commands.NodeLost(name, self.nodes[name].serving.executor.attach.incarnation))

    def remove(self, name: str) -> None:
        """Remove a follower from the cluster."""
        self.run(self._leader_node.member.membership.remove(name, force=True, timeout=TIMEOUT_S))
        self.run(self._catch_up())

    def start_node(self, name: str) -> Node:
        """Restart a stopped node. Given a new name, start a member that waits to be added."""
        if name not in self.nodes:
            store_id = len(self.nodes) + 1
            config = self._config(name, f"127.0.0.1:{free_port()}")
            write_join_file(config.join_file, CLUSTER_ID, name, self._initial_members, address=config.listen)
            create_joining_dir(config.data_dir, Identity(CLUSTER_ID, store_id, name), SEGMENT_BYTES)
            self.nodes[name] = Node(config, store_id)
        self.run(self._start_node(self.nodes[name]))
        return self.nodes[name]

    def wait_for_fatal_error(self, name: str) -> BaseException:
        """Wait for a worker's fatal error, stop the worker and return the error."""
        self.run(_wait_until(lambda: self._fatal_errors, f"{name} fails"))
        self.run(self.nodes[name].stop())
        error = self._fatal_errors[0]
        self._fatal_errors.clear()
        return error

    def start_worker(self, name: str, token: str = "") -> Node:
        """Start a new worker, by default with an invitation of its own, and wait until it can run tasks."""
        config = self._config(name, f"127.0.0.1:{free_port()}")
        template = member_file(CLUSTER_ID, "workers", self._initial_members)
        token = token or self.invite(f"for-{name}", join_file.WORKER).token
        invitation = replace(template, role=join_file.WORKER, signing_key="", token=token)
        join_file.write(config.join_file, invitation, replace=True)
        store_id = create_worker_dir(config.data_dir, name, CLUSTER_ID)
        self.run(accept_invitation(str(config.data_dir), invitation))
        self.nodes[name] = Node(config, store_id, is_worker=True)
        return self.start_node(name)

    def _config(self, name: str, address: str) -> NodeConfig:
        return NodeConfig(
            self.path / name / "data" if self._passes_files else self.path / name,
            cluster_dir=self.path if self._passes_files else None,
            name=name,
            listen=address,
            join_file=self.path / f"{name}.join",
            segment_bytes=SEGMENT_BYTES,
            election_ticks=ELECTION_TICKS,
            **self._settings,
        )

    async def _bootstrap(self) -> None:
        for store_id, (name, address) in enumerate(self._addresses.items(), 1):
            config = self._config(name, address)
            write_join_file(config.join_file, CLUSTER_ID, name, self._initial_members)
            create_bootstrap_dir(
                config.data_dir, name, f"{CLUSTER_ID:x}", self._initial_members, SEGMENT_BYTES
            )
            self.nodes[name] = Node(config, store_id)
        # Start n1 last, or it would find its peers' ports closed and back off.
        for node in reversed(self.nodes.values()):
            await node.start(self._fatal_errors.append, self._is_up)
        await self._elect(self.nodes["n1"])
        await _wait_until(lambda: self._leader_node.member.state.format == FORMAT, "the format switches")
        await self._catch_up()

    async def _start_node(self, node: Node) -> None:
        await node.start(self._fatal_errors.append, self._is_up)
        if not node.is_worker:
            node.leadership.set_scheduling(paused=self.is_scheduling_paused)
        if self.leader:
            await self._settle()

    async def _make_leader(self, node: Node) -> None:
        if self.leader:
            await self._leader_node.member.membership.transfer(node.name, timeout=TIMEOUT_S)
            await self._settle()
            return
        if any(peer.member.node.leader for peer in self._members()):
            await self._clear_leader()  # a follower with a known leader rejects votes
        await self._elect(node)

    async def _clear_leader(self) -> None:
        if self.leader:
            await self._catch_up()  # so that each member can win the next election
        term = 1 + max(node.member.node.status().term for node in self._members())
        await asyncio.gather(*(node.clear_leader(term) for node in self._members()))
        await _wait_until(lambda: not self.leader, "the leader steps down")

    async def _elect(self, node: Node) -> None:
        for _ in range(int(TIMEOUT_S)):  # pre-votes get lost while a connection is being opened
            node.campaign()
            with suppress(AssertionError):
                await _wait_until(lambda: node.member.node.leader, "a leader is elected", timeout_s=1.0)
                break
        await self._settle()

    async def _settle(self) -> None:
        """Wait until a leader is serving and every running executor can accept tasks."""
        await _wait_until(lambda: self.leader, "a leader is elected")
        leader = self._leader_node.member
        members = {member.name for member in leader.state.members}
        nodes = [
            node
            for node in self.nodes.values()
            if node.is_running and (node.is_worker or node.name in members)
        ]

        async def are_ready() -> bool:
            # Without a read barrier, the first lease would wait for the next Raft heartbeat.
            await leader.node.read_barrier(timeout=TIMEOUT_S)
            attached = leader.leadership.sessions.attached
            return all(node.name in attached and node.serving.executor.attach.lease_valid for node in nodes)

        await _wait_until(are_ready, "all executors are attached")
        await self._catch_up()

    async def _catch_up(self) -> None:
        """Wait until all running members reach the leader's applied index."""
        leader = self._leader_node.member
        index = leader.state.applied_index
        members = {member.name for member in leader.state.members}
        followers = [node.member for node in self._members() if node.name in members]
        for follower in followers:
            leader.node.loop.raw.want_commit(follower.local.store_id, index)
        leader.node.loop.wake()
        await _wait_until(
            lambda: all(peer.state.applied_index >= index for peer in followers), "the followers catch up"
        )

    def _is_up(self, store_id: int) -> bool:
        return any(int(node.store_id, 16) == store_id for node in self._members())

    def _members(self) -> list[Node]:
        return [node for node in list(self.nodes.values()) if node.is_running and not node.is_worker]

    @property
    def _leader_node(self) -> Node:
        assert self.leader, "there is no leader: call make_leader() first"
        return self.nodes[self.leader]

    # --- client RPCs ------------------------------------------------------------------------------------------------

    def rpc_count(self, method: str) -> int:
        """Return the number of RPCs to a method across all nodes."""
        return sum(node.rpc_counts[method] for node in self.nodes.values())

    def requests(self, method: str) -> list[Any]:
        """Return a method's requests in node order."""
        return [request for node in self.nodes.values() for request in node.requests[method]]

    @property
    def batch_sizes(self) -> list[int]:
        """The batch size of each ``Submit`` request."""
        return [len(request.submissions) for request in self.requests("Submit")]

    def fail_rpcs(self, method: str, failure: Failure | None) -> None:
        """Make every RPC to a method fail on all nodes. None clears the fault."""
        for node in self.nodes.values():
            if failure is None:
                node.persistent_failures.pop(method, None)
            else:
                node.persistent_failures[method] = failure

    def watch_stream_count(self) -> int:
        """Return the number of open ``Watch`` streams."""
        return sum(node.open_rpcs["Watch"] for node in self.nodes.values() if node.is_running)

    def run_stream_count(self) -> int:
        """Return the number of open ``Run`` streams."""
        return sum(node.open_rpcs["Run"] for node in self.nodes.values() if node.is_running)

    # --- replicated state -------------------------------------------------------------------------------------------

    @property
    def _state(self) -> State:
        states = [node.member.state for node in self.nodes.values() if not node.is_worker]
        return max(states, key=lambda state: state.applied_index)

    @property
    def index(self) -> int:
        """The index of the last applied entry."""
        return self._state.applied_index

    def _task(self, task_id: str) -> Task:
        return self._state.tasks[parse_id(task_id, "t")]

    @property
    def tasks(self) -> dict[str, pb.Task]:
        """A snapshot of all tasks as protobuf messages, by id."""

        def encode() -> dict[str, pb.Task]:
            state = self._state
            return {f"t{task.id}": encode_task(task, state.wall_clock) for task in state.tasks.values()}

        return self.call(encode)

    def spec(self, task_id: str) -> TaskSpec:
        """Return a task's spec, including the payload and environment that clients cannot read."""
        return self.call(lambda: self._task(task_id).spec)

    @property
    def blobs(self) -> dict[str, bytes]:
        """A copy of all blobs, by digest. A client may release some meanwhile."""
        blobs = {}
        for digest in self._list_digests():
            try:
                blobs[digest] = self.blob_path(digest).read_bytes()
            except (BlobNotFound, FileNotFoundError):
                if digest in self._list_digests():
                    raise
        return blobs

    def _list_digests(self) -> list[str]:
        return self.call(lambda: [blob.ref.digest for blob in self._state.blobs.values()])

    def blob_path(self, digest: str) -> Path:
        """Return the path of a local replica."""
        return self.run(self._members()[0].member.blobs.fetcher.fetch(digest))

    def put_blob(self, data: bytes) -> str:
        """Store a blob, and return its digest."""
        (ref,), locations = self.run(self._leader_node.member.blobs.writer.store([data]))
        self.propose(commands.RecordBlob(ref, locations))
        return ref.digest

    def runtime_env(self, task_id: str) -> runtime_env.RuntimeEnv:
        """Return the runtime environment submitted with a task."""
        spec = self.spec(task_id)
        environment = stored_env.read(dict(spec.env), dict(spec.files)[RUNTIME_ENV], self.blob_path)
        assert environment is not None
        return environment

    def reset_change_feeds(self) -> None:
        """Clear every member's change feed, as on overflow, leaving a gap for watches."""
        for node in self._members():
            self.call(partial(node.member.change_feed.reset, self.index))

    def propose(self, *batch: commands.Command) -> None:
        """Propose commands as one log entry and assert that none is rejected."""
        self.run(self._propose(*batch))

    async def _propose(self, *batch: commands.Command) -> None:
        for reply in await self._leader_node.member.node.propose(batch, timeout=TIMEOUT_S):
            assert not isinstance(reply, Rejection), reply
        await self._catch_up()

    # --- tasks ------------------------------------------------------------------------------------------------------

    def submit(self, count: int = 1, array: ArrayRange | None = None, **fields: Any) -> None:
        """Submit tasks (``noop`` by default) with these ``TaskSpec`` fields, bypassing the client."""
        spec = TaskSpec(fields.pop("kind", "noop"), **fields)
        submits = [
            commands.Submit(f"{self.index}-{n}", bytes(16), created_ms=0, spec=spec, array=array)
            for n in range(count)
        ]
        self.propose(*submits)

    def pause_scheduling(self) -> None:
        """Keep tasks pending unless the test starts them. This is the initial state."""
        self._set_scheduling(paused=True)

    def resume_scheduling(self) -> None:
        """Let the leader schedule pending tasks."""
        self._set_scheduling(paused=False)

    def _set_scheduling(self, *, paused: bool) -> None:
        self.is_scheduling_paused = paused
        for node in self._members():
            self.call(partial(node.leadership.set_scheduling, paused=paused))

    def start_task(self, task_id: str, on: str = "") -> RunRequest:
        """Wait for a task to exist, start it if necessary, and return its run request.

        Args:
            on: node name. Defaults to the first running node with a free slot.
        """
        return self.run(self._start(parse_id(task_id, "t"), on))[1]

    async def _start(self, task_id: int, on: str = "") -> tuple[Node, RunRequest]:
        await _wait_until(lambda: task_id in self._state.tasks, f"t{task_id} is submitted")
        if self._state.tasks[task_id].current is None:
            clock = self._leader_node.member.node.loop._cluster_clock
            start_ms = self._state.tasks[task_id].not_before_ms
            await _wait_until(lambda: clock.now_ms() >= start_ms, f"the delay of t{task_id} ends")
            names = [on] if on else [node.name for node in self.nodes.values() if node.is_running]
            records = [self._state.nodes[name] for name in names if name in self._state.nodes]
            free = [
                (record, slot)
                for record in records
                for slot, task in enumerate(record.executing)
                if task is None
            ]
            assert free, f"no slot is free for t{task_id}"
            record, slot = free[0]
            token_verifier = self._leader_node.leadership.sessions.new_token_verifier(record.name)
            await self._propose(
                commands.Occupy(task_id, record.name, record.incarnation, slot, token_verifier=token_verifier)
            )
        node = self.nodes[self._state.tasks[task_id].attempts[-1].node]
        await _wait_until(lambda: task_id in node.slots.running, f"t{task_id} starts")
        return node, node.slots.request(task_id)

    def write_output(self, task_id: str, stdout: bytes = b"", stderr: bytes = b"") -> None:
        """Write task output, starting the task if necessary."""
        node, request = self.run(self._start(parse_id(task_id, "t")))
        for stream, data in (("stdout", stdout), ("stderr", stderr)):
            if data:
                self.call(partial(node.slots.write, request.task_id, stream, data))

    def finish_task(
        self,
        task_id: str,
        state: pb.TaskState.ValueType = pb.TASK_STATE_SUCCEEDED,
        inline: bytes | None = b"",
        blob: bytes | None = None,
        reason: Reason | str | None = None,
        *,
        exit_status: int | None = None,
        usage: tuple[int, int] | None = None,
        files: Mapping[str, bytes] = {},
        partial_files_error: str = "",
    ) -> None:
        """Finish a task's attempt, starting it if necessary.

        Args:
            state: succeeded or failed.
            inline: the result, stored as a blob only if it is large.
            blob: a result that is always stored as a blob.
            files: output files by name. Those whose content starts with ``#!`` are executable.
        """
        node, request = self.run(self._start(parse_id(task_id, "t")))
        stats = AttemptStats(
            exit_status, None if usage is None else Usage(*usage), partial_files_error=partial_files_error
        )
        reason = task_error(reason) if isinstance(reason, str) else reason
        report = AttemptReport(request.token, "succeeded", reason, stats=stats)
        if state == pb.TASK_STATE_SUCCEEDED:
            result, mode = (inline, "auto") if blob is None else (blob, "blob")
            add_result(report, result, mode, request, self.path)
        else:
            assert state == pb.TASK_STATE_FAILED, "to cancel a task, use a client"
            report.outcome = "failed"
            add_failure_result(report, blob or inline or b"", request, self.path)
        for name, data in files.items():
            digest = self.run(node.blobs.writer.put(data, request.task_id)).digest
            file_mode = 0o755 if data.startswith(b"#!") else 0o644
            report.output_files[name] = digest, len(data), file_mode, OUTPUT_MTIME_NS
        self.run(self._finish(node, request.task_id, report))

    async def _finish(self, node: Node, task_id: int, report: AttemptReport) -> None:
        def is_recorded() -> bool:
            task = self._state.tasks.get(task_id)
            return task is None or task.current is None or str(task.current.token) != report.token

        node.slots.finish(task_id, report)
        await _wait_until(is_recorded, f"the outcome of t{task_id} is recorded")
        await self._catch_up()


def _log_unless_harmless(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Ignore BlockingIOError: gRPC wakes every event loop for each event, and all but one raise it."""
    if not isinstance(context.get("exception"), BlockingIOError):
        loop.default_exception_handler(context)


async def _wait_until(
    condition: Callable[[], object], description: str, timeout_s: float = TIMEOUT_S
) -> None:
    await eventually(condition, timeout_s, description, poll_s=0.001)

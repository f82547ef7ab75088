"""RPCs about an attempt are proxied to its node, which tracks whether a client is reading."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc
from msgspec.structs import replace

from raftd.output.store import CompleteOutput, OutputStore
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.scheduler_pb2_grpc import SchedulerStub, add_SchedulerServicer_to_server
from raftd.services.worker import WorkerService
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.services.members import grpc_cluster
from tests.raftd.services.scheduler.requests import make_task, submit
from tests.raftd.services.servers import rpc_error_code
from tests.support.certificates import worker_node
from tests.support.logs_rpc import logs_request
from tests.support.waiting import eventually


async def test_signals_and_acks_are_proxied_to_executing_node(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader = await cluster.leader()
        follower = await cluster.follower()
        # The fake takes the task under the follower's name and address. Proxied RPCs thus reach `follower.executor`,
        # a separate stub that records its calls.
        executor = FakeExecutor(follower.member.name, follower.member.store_id)
        executor.hello = replace(executor.hello, address=follower.address)
        executor.attach(leader.member)
        await eventually(lambda: executor.renewals, 10, "a renewal")
        (reply,) = await submit(leader, make_task("a"))
        task_id = reply.accepted.task_id
        await eventually(lambda: executor.started, 10, "the task to run")

        for node in (leader, follower):
            await node.stub.Signal(pb.SignalRequest(task_id=task_id, signal="INT"), timeout=30)
            await node.stub.AckOutput(
                pb.AckOutputRequest(task_id=task_id, attempt=1, stdout_bytes=7), timeout=30
            )
            await node.stub.AckOutput(
                pb.AckOutputRequest(task_id=task_id, attempt=1, release=True), timeout=30
            )
        assert leader.executor.calls == []
        signal = (1, "INT")  # task id, signal name
        ack = (1, 1, 7, 0)  # task id, attempt, stdout bytes, stderr bytes
        release = (1, 1)  # task id, attempt
        assert follower.executor.calls == [signal, ack, release] * 2  # once through each node

        # Pending and unknown tasks cannot be signalled.
        (reply,) = await submit(leader, make_task("b"))  # the only slot is occupied
        for target, code in ((reply.accepted.task_id, "not_running"), ("t999", "task_not_found")):
            call = leader.stub.Signal(pb.SignalRequest(task_id=target, signal="INT"), timeout=30)
            assert await rpc_error_code(call) == code
        await executor.detach()


async def test_only_connected_consumer_counts_as_reader(tmp_path: Path) -> None:
    store = OutputStore(tmp_path, limit_bytes=2048)
    output = cast("CompleteOutput", store.begin(task_id=1, attempt=1, complete=True))
    output.write("stdout", b"hello")

    # Serve this store from a stub worker. A local read needs none of the service's other dependencies.
    server = grpc.aio.server()
    worker = SimpleNamespace(
        local=worker_node(cluster_id=0xC1, store_id=9, name="w1"), executor=SimpleNamespace(logs=store)
    )
    add_SchedulerServicer_to_server(
        WorkerService(cast("Any", worker), cast("Any", None), cast("Any", None)), server
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()

    for consume in (True, False):
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            request = logs_request("t1", attempt=1, follow=True, local_only=True, consume=consume)
            call = SchedulerStub(channel).Logs(request)
            async for response in call:
                assert response.updates[0].chunks[0].data == b"hello"
                break
            assert output.has_reader == consume
        await eventually(
            lambda: not output.has_reader, 20, "the node to notice that the connection is closed"
        )
    await server.stop(0)

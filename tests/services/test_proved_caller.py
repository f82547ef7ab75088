"""What a handler learns about its caller."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote

from raftd.pb import admin_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminServicer, AdminStub
from raftd.services.grpc_status import Context
from raftd.services.proved_caller import (
    MAX_USER_CHARS,
    ProvedCaller,
    proved_caller,
)
from raftd.services.tokens import AttemptTokens, InvitationTokens
from raftd.transport.channels import USER_KEY
from tests.certificates import TOKEN
from tests.services.hosts import channel_of, channel_to, empty_answers, make_host, run, serving
from tests.services.test_attempt_tokens import ATTEMPT, NODE, is_running
from tests.services.test_server import N2, peer_metadata


class Recorder(empty_answers("Admin", AdminServicer)):  # type: ignore[misc]  # made at runtime
    """Remembers the caller of the latest call."""

    caller = ProvedCaller()

    async def NodeInfo(self, request: pb.NodeInfoRequest, context: Context) -> pb.NodeInfoResponse:
        self.caller = proved_caller()
        return pb.NodeInfoResponse()


async def is_invited(token: str) -> bool:
    return True


def test_the_name_in_a_token_counts_more_than_that_in_the_metadata(tmp_path: Path) -> None:
    callers = {
        InvitationTokens(NODE).make("operator", "anna"): ProvedCaller("anna"),
        AttemptTokens(NODE).make(ATTEMPT.task_id, ATTEMPT.token): ProvedCaller("t17", attempt=ATTEMPT),
        TOKEN: ProvedCaller("ä" * MAX_USER_CHARS),
    }

    async def scenario() -> None:
        admin = Recorder()
        host = make_host(tmp_path, admin=admin, is_running=is_running, is_invited=is_invited)
        async with serving(host), channel_to(host.address, token="") as channel:
            for token, expected in callers.items():
                metadata = (("authorization", f"Bearer {token}"), (USER_KEY, quote("ä" * 1000)))
                await AdminStub(channel).NodeInfo(pb.NodeInfoRequest(), metadata=metadata)
                assert admin.caller == expected
        assert proved_caller() == ProvedCaller()

    run(scenario())


def test_a_node_names_the_user_whose_call_it_forwards(tmp_path: Path) -> None:
    async def scenario() -> None:
        admin = Recorder()
        host = make_host(tmp_path, admin=admin)
        async with serving(host), channel_of(N2, host.address) as channel:
            metadata = (*peer_metadata(), (USER_KEY, "anna"))
            await AdminStub(channel).NodeInfo(pb.NodeInfoRequest(), metadata=metadata)
        assert admin.caller == ProvedCaller("anna", "n2", 2)

    run(scenario())

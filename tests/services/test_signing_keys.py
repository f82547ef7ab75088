"""The signing key is replaced while the cluster runs: members get the new one, and a removed member is refused."""

from __future__ import annotations

import asyncio
import errno
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftd.app.credentials import member_node
from raftd.base.config import Config
from raftd.errors import ConfigError, PeerUnreachable, WrongIdentity
from raftd.pb.consensus_pb2 import ShareKeysRequest, ShareKeysResponse
from raftd.security import join_file
from raftd.security.certificates import KEY_STEP, create_signer
from raftd.services.grpc_status import served
from raftd.services.signing_keys import SigningKeys
from raftd.storage.identity import Identity
from raftd.transport.channels import RemoteNode
from raftd.transport.member_calls import NODE_INFO
from tests.services.hosts import Context, FakeConsensus, make_host, run, serving
from tests.support import eventually


class Clock:
    """The time for the choice of the signing key. It starts in the past, so that all certificates are valid now."""

    def __init__(self) -> None:
        self.now = datetime.now(UTC).replace(microsecond=0) - 3 * KEY_STEP

    def __call__(self) -> datetime:
        return self.now


class Member(FakeConsensus):  # type: ignore[misc]  # made at runtime
    """A member with a join file, and with real connections to others."""

    def __init__(self, path: Path, number: int, file: join_file.JoinFile, clock: Clock) -> None:
        self.path = path / f"{number}.join"
        join_file.write(self.path, file)
        self.others: list[RemoteNode] = []
        config, cluster_id = Config(path, join_file=self.path), int(file.cluster_id, 16)
        local = member_node(config, Identity(cluster_id, number, f"n{number}"))
        self.encryption = local.encryption
        self.host = make_host(path, local=local, consensus=self)
        self.keys = SigningKeys(config, file, self.host.caller, lambda: self.others, clock)

    @served
    async def ShareKeys(self, request: ShareKeysRequest, context: Context) -> ShareKeysResponse:
        self.keys.accept(request)
        return ShareKeysResponse()

    async def call(self, other: Member) -> None:
        await self.host.caller.unary_on_new_connection(other.host.remote, NODE_INFO, b"", 10)


def test_a_removed_member_is_locked_out_after_the_key_was_replaced(tmp_path: Path) -> None:
    async def scenario() -> None:
        clock = Clock()
        files = join_file.prepare("farm", ["m1:7411", "m2:7411", "m3:7411"])
        first, second, removed = (Member(tmp_path, at, file, clock) for at, file in enumerate(files, 1))
        first.others = [second.host.remote]
        async with serving(first.host):
            assert (await first.keys.replace()).missing.keys() == {"n2"}
            # The second member comes back after the new key has begun to sign. It accepts only the old one until then.
            clock.now += KEY_STEP * 1.5
            first.keys.update()
            async with serving(second.host, removed.host):
                with pytest.raises(PeerUnreachable, match="n1 belongs to another cluster"):
                    await second.call(first)
                sharing = asyncio.create_task(first.keys.run())
                await eventually(
                    lambda: join_file.read(second.path) != files[1] or sharing.done(), 30, "the new key"
                )
                sharing.cancel()
                answer = await first.keys.replace()
                assert not answer.missing
                assert timedelta(milliseconds=answer.left_ms) == KEY_STEP / 2
                await second.call(first)
                await first.call(second)

                # The certificates of the signing keys are no secret. The removed member has only the old key.
                removed.encryption.renew(removed.encryption.own, first.encryption.trusted)
                await removed.call(first)
                await removed.call(second)
                clock.now += KEY_STEP
                for member, other in ((first, second), (second, first)):
                    member.keys.update()
                    with pytest.raises(PeerUnreachable, match="refuses the certificate of this node"):
                        await removed.call(member)
                    with pytest.raises(PeerUnreachable, match="n3 belongs to another cluster"):
                        await member.call(removed)
                    await other.call(member)
        assert join_file.read(first.path).signer == join_file.read(second.path).signer
        assert files[0].signing_key not in first.path.read_text()

    run(scenario())


def test_a_member_uses_the_new_key_even_if_its_join_file_cannot_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    async def scenario() -> None:
        clock = Clock()
        member = Member(tmp_path, 1, join_file.prepare("farm", ["m1:7411"])[0], clock)
        await member.keys.replace()
        both = member.encryption.trusted
        monkeypatch.setattr(join_file, "write", fail)
        for steps in (1, 2):
            clock.now += KEY_STEP
            with pytest.raises(ConfigError, match="cannot write the new signing key"):
                member.keys.update()
            assert (member.encryption.trusted in both) == (steps == 2)

    run(scenario())


@pytest.mark.parametrize("same_cluster", [False, True])
def test_a_join_file_that_was_copied_over_the_own_one_is_neither_used_nor_changed(
    tmp_path: Path, same_cluster: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        clock = Clock()
        own, neighbour = join_file.prepare("farm", ["m1:7411", "m2:7411"])
        other = neighbour if same_cluster else join_file.prepare("farm", ["m1:7411", "m2:7411"])[0]
        member = Member(tmp_path, 1, own, clock)
        join_file.write(member.path, other, replace=True)
        checking = asyncio.create_task(member.keys.run())
        await eventually(lambda: f"{member.path} is ignored" in caplog.text, 10, "the warning")
        checking.cancel()
        assert member.keys.valid() == own.signer
        assert member.encryption.trusted == own.signer.certificate

        new = create_signer(int(own.cluster_id, 16), clock.now)
        with pytest.raises(ConfigError):
            member.keys.accept(ShareKeysRequest(keys=new.key, certificates=new.certificate))
        assert new.certificate in member.encryption.trusted
        assert join_file.read(member.path) == other

        join_file.write(member.path, own, replace=True)
        member.keys.update()
        assert new.key in join_file.read(member.path).signer.key

    run(scenario())


def test_keys_of_another_cluster_are_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        [own] = join_file.prepare("farm", ["m1:7411"])
        member, foreign = Member(tmp_path, 1, own, Clock()), create_signer(7)
        with pytest.raises(WrongIdentity):
            member.keys.accept(ShareKeysRequest(keys=foreign.key, certificates=foreign.certificate))
        assert member.keys.valid() == join_file.read(member.path).signer == own.signer
        with pytest.raises(WrongIdentity):
            member_node(Config(tmp_path, join_file=member.path), Identity(7, 1, "m1"))

    run(scenario())

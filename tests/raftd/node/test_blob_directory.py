"""A node locates a blob's replicas even if its own state is stale."""

from __future__ import annotations

import pytest

from raftd.errors import Unavailable
from raftd.node.blob_directory import AppliedDirectory
from raftd.scheduler.state.commands import RecordBlob
from raftd.spec.records import BlobRef
from tests.raftd.node.cluster import MemberCluster
from tests.support.waiting import eventually

REF = BlobRef("ab" * 32, size_bytes=200_000)


async def test_lagging_follower_finds_unapplied_blob_record() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await cluster.converge()
        follower = next(member for member in cluster.members if member is not leader)
        directory = AppliedDirectory(follower.machine, follower.context.members, follower.node)

        cluster.network.isolate(follower.store_id)
        await leader.node.propose([RecordBlob(REF, ("n1", "n2"))], timeout=10)
        assert directory.record(REF.digest) is None
        with pytest.raises(Unavailable):
            await directory.latest_record(REF.digest)
        cluster.network.heal()

        async def finds_record() -> bool:
            try:
                record = await directory.latest_record(REF.digest)
            except Unavailable:
                return False  # this member does not know the leader yet
            return record is not None and record.locations == ("n1", "n2")

        await eventually(finds_record, timeout_s=20, what="the record")

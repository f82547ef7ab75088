"""A new cluster commits its lease with its first commands. Other clusters keep theirs."""

from msgspec.structs import force_setattr

from raftd.scheduler.rules.settings import SETTING_RANGES
from raftd.scheduler.state.commands import SetSettings
from raftd.security.join_file import MAX_LEASE_MS, MIN_LEASE_MS
from raftd.spec.settings import Settings
from tests.raftd.node.cluster import Member, MemberCluster


async def commit_entry(leader: Member, initial_lease_ms: int) -> int:
    """Commit an unrelated command on a leader with this configuration, and return the resulting lease."""
    force_setattr(leader.context.config, "initial_lease_ms", initial_lease_ms)
    leader.state.change_settings(Settings())  # the harness starts with a much longer lease
    await leader.node.propose((SetSettings((("max_queue", 5),)),), timeout=10)
    return leader.state.settings.lease_ms


async def test_first_commands_commit_the_lease() -> None:
    async with MemberCluster(1) as cluster:
        assert await commit_entry(await cluster.leader(), 20_000) == 20_000


async def test_successor_commits_the_lease_if_the_first_leader_did_not() -> None:
    async with MemberCluster(3) as cluster:
        first = await cluster.leader()
        await first.stop()
        assert await commit_entry(await cluster.leader(exclude=first.store_id), 20_000) == 20_000


async def test_upgraded_cluster_keeps_its_lease_even_without_nodes() -> None:
    async with MemberCluster(1) as cluster:
        old = await cluster.leader()
        assert await commit_entry(old, 0) == MIN_LEASE_MS
        await old.stop()
        cluster.start(old.store_id)
        assert await commit_entry(await cluster.leader(), 20_000) == MIN_LEASE_MS


def test_join_files_allow_exactly_the_leases_that_a_new_cluster_accepts() -> None:
    assert Settings().lease_ms == MIN_LEASE_MS
    assert SETTING_RANGES["lease_ms"].maximum == MAX_LEASE_MS

"""Keep enough replicas of each blob: the leader finds the blobs that lack some, and copies them."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from itertools import chain

from raftd.base.pauses import until_next_multiple_s
from raftd.blobs.local import in_groups, is_small
from raftd.errors import DeadlinePassed, InvalidChange, RaftdError
from raftd.node.blob_directory import ASK_TIMEOUT_S, select
from raftd.node.member import Member
from raftd.scheduler.state.commands import RecordBlob
from raftd.scheduler.state.model import BlobRecord

log = logging.getLogger(__name__)

CHECK_S = 1.0
"""How often the leader checks whether the set of voters has changed, and whether tasks have new inputs."""

CHECK_ALL_S = 60.0
"""How often the leader checks all blobs for missing replicas, for example because a copy failed before."""

LOST_AFTER_S = 300.0
"""If a voter is down for this long, its replicas count as lost. Most voters return sooner."""

GROUPS_AT_ONCE = 4
"""How many groups of blobs to copy at the same time."""

RECORD_BYTES = 128
"""About the size of a command that records new holders."""

Outcome = tuple[BlobRecord, RaftdError | None]
"""A blob with the nodes that have it after a copy, and the error if they are too few or could not be recorded."""


def replicas_for(voter_count: int) -> int:
    """Return how many voters must have a blob so that it survives the loss of any minority of them."""
    return (voter_count + 1) // 2


class Upkeep:
    """Replaces replicas that are lost because voters leave or stay down. Only the leader does this.

    It also copies the small inputs of unfinished tasks to all voters. One of them, the environment, may belong to
    thousands of tasks. So these tasks can still run if only one disk is left (``raftd recover``).
    """

    def __init__(
        self,
        member: Member,
        *,
        check_s: float = CHECK_S,
        check_all_s: float = CHECK_ALL_S,
        lost_after_s: float = LOST_AFTER_S,
    ) -> None:
        self._member = member
        self._directory = member.blobs.directory
        self._check_s = check_s
        self._check_all_s = check_all_s
        self._lost_after_s = lost_after_s
        self._down_since: dict[str, float] = {}
        self._inputs: set[str] = set()
        """The inputs at the last check. If one of them could not be copied, the next check of all blobs tries again."""

    async def run(self) -> None:
        """Restore missing replicas whenever this node is the leader, until cancelled."""
        loop = asyncio.get_running_loop()
        seen: tuple[str, ...] = ()
        check_all_at = 0.0
        while True:
            if self._member.node.leads:
                counted = self._counted(loop.time())
                if counted != seen or loop.time() >= check_all_at:
                    await self._restore(counted)
                    self._inputs.clear()
                    seen, check_all_at = counted, loop.time() + self._check_all_s
                await self._spread_inputs([name for name in counted if self._directory.is_up(name)])
            else:
                seen = ()
                self._down_since.clear()
            await asyncio.sleep(until_next_multiple_s(self._check_s))

    async def copy_data_elsewhere(self, name: str, timeout: float | None) -> None:
        """Copy the blobs of a member that will leave, so that enough of the other members have them.

        Args:
            timeout: in seconds; None for no limit.

        Raises:
            InvalidChange: a blob is only on this member and cannot be copied.
            DeadlinePassed: not all blobs were copied in time. The finished copies are kept.
        """
        copied, last_round = 0, None
        try:
            async with asyncio.timeout(timeout):
                # During a round, the member may get further blobs, and the voters may change.
                while last_round != (copied, staying := self._voters_besides(name)):
                    last_round = copied, staying
                    async for record, error in self._copy_lacking(staying, held_by=name):
                        if error is None:
                            copied += 1
                        else:
                            self._require_elsewhere(record, name, staying, error)
        except TimeoutError:
            raise DeadlinePassed(
                f"the blobs of {name} are not on enough other nodes yet; {copied} blobs were copied",
                try_="repeat the command with a longer --timeout; the finished copies are kept",
            ) from None

    def _voters_besides(self, name: str) -> tuple[str, ...]:
        """Return the other voters that are up, or else all others. One that is down may have lost its disk."""
        others = tuple(voter for voter in self._directory.voters() if voter != name)
        return tuple(filter(self._directory.is_up, others)) or others

    def _require_elsewhere(
        self, record: BlobRecord, name: str, staying: Collection[str], error: RaftdError
    ) -> None:
        digest = record.ref.digest[:12]
        if not any(holder in staying and self._directory.is_up(holder) for holder in record.holders):
            raise InvalidChange(
                f"only {name} has blob {digest}, and it cannot be copied: {error}",
                try_=f"make sure that {name} is up and that the other nodes have free space; "
                f"if the blob may be lost: raftctl node remove {name} --force",
            ) from error
        log.warning("blob %s will have too few replicas when %s leaves: %s", digest, name, error)

    async def _spread_inputs(self, voters: Sequence[str]) -> None:
        """Copy small inputs that are new since the last check to all of these voters."""
        before, self._inputs = self._inputs, set(self._member.state.indexes.inputs.digests)
        records = filter(None, map(self._directory.record, self._inputs - before))
        lacking = (one for one in records if is_small(one.ref) and not set(voters).issubset(one.holders))
        for group in _groups_by_holders(lacking):
            await self._copy(group, voters, len(voters))

    async def _restore(self, counted: Sequence[str]) -> None:
        made, failures = 0, []
        async for record, error in self._copy_lacking(counted):
            if error is None:
                made += 1
            else:
                failures.append((record, error))
        if made:
            log.info("%d blobs have enough replicas again", made)
        if failures:
            record, error = failures[0]
            log.warning(
                "%d blobs have too few replicas, for example %s: %s",
                len(failures),
                record.ref.digest[:12],
                error,
            )

    async def _copy_lacking(
        self, counted: Sequence[str], *, held_by: str | None = None
    ) -> AsyncIterator[Outcome]:
        """Copy the blobs that have too few replicas, and yield the outcome for each.

        Args:
            counted: the names of the voters whose replicas count.
            held_by: copy only blobs that this node has; None: all blobs.
        """
        wanted = replicas_for(len(counted))

        def is_lacking(record: BlobRecord) -> bool:
            is_meant = held_by is None or held_by in record.holders
            return is_meant and len(set(record.holders).intersection(counted)) < wanted

        async for records in select(self._member.state, is_lacking):
            groups = _groups_by_holders(records)
            for first in range(0, len(groups), GROUPS_AT_ONCE):
                copying = [self._copy(one, counted, wanted) for one in groups[first : first + GROUPS_AT_ONCE]]
                for outcome in chain.from_iterable(await asyncio.gather(*copying)):
                    yield outcome

    async def _copy(self, group: Sequence[BlobRecord], nodes: Sequence[str], replicas: int) -> list[Outcome]:
        """Copy a group of blobs, and record their new holders, even if these are too few."""
        try:
            outcomes = await self._member.blobs.copy(group, nodes, replicas)
            commands = [
                RecordBlob(record.ref, added, is_copy=True)
                for record, _ in outcomes
                if (added := tuple(name for name in record.holders if name not in group[0].holders))
            ]
            if commands:
                await self._member.node.propose(
                    commands, timeout=ASK_TIMEOUT_S, size_bytes=RECORD_BYTES * len(commands), can_wait=True
                )
        except RaftdError as error:
            return [(record, error) for record in group]
        return outcomes

    def _counted(self, now_s: float) -> tuple[str, ...]:
        """Return the voters whose replicas count: all but those that are down for LOST_AFTER_S or longer."""
        voters = tuple(self._directory.voters())
        down = [name for name in voters if not self._directory.is_up(name)]
        self._down_since = {name: self._down_since.get(name, now_s) for name in down}
        lost = {name for name, since_s in self._down_since.items() if now_s - since_s >= self._lost_after_s}
        return tuple(name for name in voters if name not in lost)


def _groups_by_holders(records: Iterable[BlobRecord]) -> list[list[BlobRecord]]:
    """Split blobs into groups whose blobs have the same holders."""
    by_holders = defaultdict(list)
    for record in records:
        by_holders[record.holders].append(record)
    return [group for same in by_holders.values() for group in in_groups(same)]

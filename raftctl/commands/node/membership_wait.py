"""Waits until a change of the membership is complete."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftctl.errors import CliError
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from raftctl.client.nodes import Membership
    from raftctl.client.sync_client import Client


LOOK_S = 1.0
POLL_S = 0.1


class RemovalCheck:
    """Checks whether a removed node may be stopped.

    First, a majority of the remaining voters must have applied the removal. Until then, the removed node may be the
    only one that can send the log entry of the removal to the others.
    """

    def __init__(self, client: Client, name: str, *, force: bool = False) -> None:
        self._client = client
        self._name = name
        self._force = force
        self._since = 0  # nodes that have applied this log index have applied the removal; 0: not known yet

    def lacks(self, membership: Membership) -> str:
        """Return why the node may not be stopped yet, as text for the user; empty if it may."""
        if membership.member(self._name) is not None:
            return f"{self._name} is still a member" + (
                "" if membership.leads else ", and there is no leader"
            )
        if membership.joint:
            return "the change is not complete yet"
        if self._force and membership.leads:
            return ""
        infos, _ = self._client.admin.ask_all_nodes(timeout_s=LOOK_S)
        answering = infos.get(membership.answered_by)
        if not self._since and answering is not None:
            self._since = answering.last_applied
        voters = [member.name for member in membership.voters]
        known = [name for name in voters if name in infos and infos[name].last_applied >= self._since > 0]
        if self._force:
            # Do not wait for a majority, because too many voters may be down for good. One voter that has applied the
            # removal is enough: if the others start again, they can elect it, and it sends them the log entry of the
            # removal. If no voter answers, do not wait at all.
            alone = not any(name in infos for name in voters)
            return (
                ""
                if known or alone
                else f"none of the voters that answer has applied the removal of {self._name}"
            )
        if len(known) > len(voters) // 2:
            return ""
        return f"{len(known)} of {len(voters)} voters have applied the removal of {self._name}"


class Wait:
    """Waits for changes of the membership. If the leader changes, it continues with the new leader.

    Attributes:
        deadline: when to give up, as a time of ``time.monotonic``.
        again: the command to suggest if the change was not complete in time.
    """

    def __init__(
        self,
        client: Client,
        deadline: float,
        say_progress: Callable[[str], None],
        again: str = "raftctl raft members, and raftctl raft status",
    ) -> None:
        self.client = client
        self.deadline = deadline
        self.progress = say_progress
        self.again = again

    def until(self, lacks: Callable[[Membership], str], name: str, *, led: bool = True) -> Membership:
        """Wait until the membership meets a condition. Return the membership.

        Args:
            lacks: the condition. Returns what is still missing, or an empty text.
            name: the node that is added or removed, for the error.
            led: whether only the answer of a leader counts. Otherwise, every node may answer.

        Raises:
            CliError: the deadline has passed (exit code 124).
        """
        from raftctl.client.errors import Unavailable

        while True:
            try:
                membership = self.client.admin.members(timeout_s=LOOK_S)
                lack = "there is no leader" if led and not membership.leads else lacks(membership)
                if not lack:
                    return membership
            except Unavailable as error:
                lack = error.message
            if time.monotonic() >= self.deadline:
                raise CliError(
                    f"timed out waiting for {name}, but the change continues: {lack}",
                    self.again,
                    ExitCode.WAIT_TIMED_OUT,
                )
            self.progress(lack)
            time.sleep(POLL_S)

    def forgotten(self, name: str, *, is_dead: bool = True) -> None:
        """Delete the record of a stopped worker. The cluster refuses this until the worker's lease has expired.

        Args:
            is_dead: whether its tasks have certainly ended. Otherwise, also wait for their own leases.
        """
        from raftctl.client import errors

        while True:
            try:
                if is_dead:
                    self.client.admin.declare_node_dead(name, timeout_s=LOOK_S)
                self.client.admin.forget_node(name, timeout_s=LOOK_S)
                return
            except errors.NodeNotFound:
                return
            except (errors.Unavailable, errors.Rejected) as error:
                lack, hint = error.message, error.try_
            if time.monotonic() >= self.deadline:
                raise CliError(
                    f"{name} does not run, but the cluster still lists it: {lack}",
                    hint or "raftctl status",
                    ExitCode.WAIT_TIMED_OUT,
                )
            self.progress(lack)
            time.sleep(POLL_S)

"""``raftctl node add``, ``replace``, ``promote`` and ``remove``: changes of the membership.

This module decides the order of the steps, on the cluster and on this machine, and undoes them if one fails. Each
command can be repeated after an interruption: it does what is left.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftctl.cluster import faults, joining
from raftctl.cluster.layout import NodeRecord
from raftctl.cluster.nodes import ClusterView, look, wait_for
from raftctl.commands._membership_wait import LOOK_S, RemovalCheck, Wait
from raftctl.commands.local import LocalCluster, local_cluster, showing_logs
from raftctl.context import Invocation
from raftctl.errors import CliError
from raftctl.output import emit, progress, say
from raftd.errors import ExitCode, RaftdError

if TYPE_CHECKING:
    from raftctl.client import Client
    from raftctl.client.models import NodeRow
    from raftctl.client.nodes import Membership

TIMEOUT_S = 60.0
ASK_S = 10.0


def add(asked: Invocation, name: str | None, *, learner: bool, replaced: str | None, keep_data: bool) -> None:
    """Start a new node, and add it to the cluster as a voter or learner. Wait until this is complete.

    Args:
        replaced: a member that the cluster removes when the new node becomes a voter.
        keep_data: keep the files of the replaced node.
    """
    began = time.monotonic()
    deadline = began + asked.timeout_s(TIMEOUT_S)
    with explain_interruption(asked) as unfinished, local_cluster(asked) as cluster, showing_logs(cluster):
        cluster.record()
        client = cluster.nodes.client()
        membership = client.members(timeout_s=min(ASK_S, deadline - began))
        old = resolve_member(client, membership, replaced) if replaced is not None else ""
        is_new = name is None or not _is_local(cluster, name)
        node = joining.begin(cluster.launcher, name, deadline - time.monotonic())
        undo = command(asked, f"node remove {node.name}")
        with joining.leaving(cluster.launcher, old):
            index = _add_learner(
                cluster, node, unfinished, learner=learner, old=old, deadline=deadline, is_new=is_new
            )
        unfinished.text = f"{node.name} is a member and continues to catch up; to undo: {undo}"
        wait = Wait(cluster.nodes.client(), deadline, cluster.launcher.progress)
        if old:
            step = f"stop {old} and keep its files" if keep_data else f"delete the files of {old}"
            remove = command(asked, f"node remove {old}{' --keep-data' if keep_data else ''}")
            wait.again = f"raftctl raft members; when it does not list {old} any more, {step}: {remove}"
            unfinished.text = (
                f"{node.name} is a member and continues to catch up, then {old} leaves; "
                f"to check: {wait.again}"
            )
        membership = _wait_until_ready(cluster, wait, node, learner=learner, old=old)
        kept = joining.forget(cluster.launcher, old, keep_data=keep_data) if _is_local(cluster, old) else None
    print_added(asked, cluster.name, membership, node.name, old, index, began, learner=learner, kept=kept)


def print_added(
    asked: Invocation,
    cluster: str,
    membership: Membership,
    name: str,
    old: str,
    index: int | None,
    began: float,
    *,
    learner: bool,
    kept: Path | None = None,
) -> None:
    """Print that a member was added.

    Args:
        old: the member that it has replaced, or an empty text.
        index: where the change is in the log; None if an earlier command has made it.
        began: when the command began, as a time of ``time.monotonic``.
        kept: the directory with the files of the replaced member, if they were kept.
    """
    member = membership.member(name)
    role = "learner" if learner else "voter"
    took_s = time.monotonic() - began
    value = {
        "cluster": cluster,
        "node": name,
        "store_id": member.store_id if member is not None else None,
        "address": member.address if member is not None else None,
        "role": role,
        "index": index,
        "replaced": old or None,
        "data_dir": str(kept) if kept is not None else None,
        "voters": [member.name for member in membership.voters],
        "elapsed_ms": round(took_s * 1000),
    }
    instead = f" in place of {old}" if old else ""
    text = f"added {name}{instead} as a {role} in {took_s:.1f} s; {_voters(membership)}"
    emit(asked, value, [name], lambda: text)
    _say_kept(asked, old, kept)
    if not learner:
        _advise(asked, membership)


def add_worker(asked: Invocation, name: str | None) -> None:
    """Start a new worker and wait until it is ready. It registers by itself, without a change of the membership."""
    began = time.monotonic()
    deadline = began + asked.timeout_s(TIMEOUT_S)
    with local_cluster(asked) as cluster, showing_logs(cluster):
        node = joining.begin(cluster.launcher, name, deadline - began, worker=True)
        try:
            _until_ready(cluster, node, deadline)
        except CliError:
            joining.undo(cluster.launcher, node.name)
            raise
    print_added_worker(asked, cluster.name, node.name, node.store_id, node.address, began)


def print_added_worker(
    asked: Invocation, cluster: str, name: str, store_id: str, address: str, began: float
) -> None:
    """Print that a worker has joined. `began` is when the command began, as a time of ``time.monotonic``."""
    took_s = time.monotonic() - began
    value = {
        "cluster": cluster,
        "node": name,
        "store_id": store_id,
        "address": address,
        "role": "worker",
        "elapsed_ms": round(took_s * 1000),
    }
    emit(asked, value, [name], lambda: f"added {name} as a worker in {took_s:.1f} s")


def _until_ready(cluster: LocalCluster, node: NodeRecord, deadline: float) -> None:
    nodes = (*cluster.record().members, node)

    def lacks(seen: ClusterView) -> str:
        lack = seen.missing().get(node.name, "")
        return f"{node.name} {lack}" if lack else ""

    wait_for(
        nodes,
        cluster.nodes,
        deadline,
        lacks,
        cluster.launcher.progress,
        lambda: joining.check_runs(cluster.launcher, node),
    )


def promote(asked: Invocation, node: str) -> None:
    """Make a learner a voter, and wait until it votes."""
    deadline = time.monotonic() + asked.timeout_s(TIMEOUT_S)
    with connected(asked) as (client, say_progress, cluster):
        membership = client.members(timeout_s=ASK_S)
        name = resolve_member(client, membership, node)
        done = _why_no_vote(membership, name) != ""
        if done:
            say_progress(f"waiting until {name} has caught up")
            client.promote_member(name, timeout_s=deadline - time.monotonic())
            wait = Wait(client, deadline, say_progress)
            membership = wait.until(lambda found: _why_no_vote(found, name), name)
    value = {
        "cluster": cluster,
        "promoted": [name] if done else [],
        "voters": [member.name for member in membership.voters],
    }
    text = f"{name} is a voter now; {_voters(membership)}" if done else f"{name} is already a voter"
    emit(asked, value, [name], lambda: text)
    _advise(asked, membership)


def remove(asked: Invocation, node: str, *, force: bool, keep_data: bool) -> None:
    """Remove a node from the membership. On a local cluster, also stop it and delete its files."""
    removal = _Removal(asked, time.monotonic() + asked.timeout_s(TIMEOUT_S), force, keep_data)
    with explain_interruption(asked) as unfinished:
        take_out = removal.remove_local if asked.address is None else removal.remove_remote
        removed = take_out(node, unfinished)
    name, membership = removed.name, removed.membership
    voters = [member.name for member in membership.voters]
    data_dir = str(removed.kept) if removed.kept is not None else None
    value = {"cluster": removed.cluster, "removed": [name], "data_dir": data_dir, "voters": voters}
    by_hand = "; stop it now, and never start it again" if removed.runs_elsewhere else ""
    emit(asked, value, [name], lambda: f"removed {name}{by_hand}; {_voters(membership)}")
    _say_kept(asked, name, removed.kept)
    _advise(asked, membership)


@dataclass(frozen=True, slots=True)
class _Removed:
    """The result of a removal.

    Attributes:
        kept: the directory of the node's files if they were kept.
        runs_elsewhere: whether this command could not stop the node, because it runs on another machine.
    """

    cluster: str
    name: str
    membership: Membership
    kept: Path | None = None
    runs_elsewhere: bool = False


@dataclass(frozen=True, slots=True)
class _Removal:
    """The steps of one ``node remove`` command, and its options."""

    asked: Invocation
    deadline: float
    force: bool
    keep_data: bool

    def remove_remote(self, node: str, unfinished: Unfinished) -> _Removed:
        """Remove a node of a cluster that was given with ``--address``. This does not stop the node's process."""
        with connected(self.asked) as (client, say_progress, cluster):
            membership = client.members(timeout_s=ASK_S)
            worker = _worker(client, membership, node)
            name = resolve_member(client, membership, node) if worker is None else worker.name
            wait = Wait(client, self.deadline, say_progress, self._begin(name, unfinished))
            if worker is not None:
                _forget_worker(wait, worker)
                return _Removed(cluster, name, membership)
            membership = _remove_member(self.asked, wait, name, force=self.force)
            return _Removed(cluster, name, membership, runs_elsewhere=True)

    def remove_local(self, node: str, unfinished: Unfinished) -> _Removed:
        """Remove a node of a local cluster, stop it and delete its files."""
        with local_cluster(self.asked) as local:
            client = local.nodes.client()
            membership = client.members(timeout_s=ASK_S)
            if not _is_local(local, node) and membership.member(node) is not None:
                raise _not_local(membership, node, local.name)
            if not _is_local(local, node) and (other := _worker(client, membership, node)) is not None:
                wait = Wait(client, self.deadline, local.launcher.progress, self._begin(node, unfinished))
                _forget_worker(wait, other)
                return _Removed(local.name, node, membership)
            name = _local_name(local, node)
            worker = local.record().node(name).worker
            wait = Wait(client, self.deadline, local.launcher.progress, self._begin(name, unfinished))
            if membership.member(name) is not None:
                with joining.leaving(local.launcher, name):
                    membership = _remove_member(self.asked, wait, name, force=self.force)
            elif not membership.leads and not self.force:
                if worker:
                    raise client.why_no_leader()
                forced = command(self.asked, f"node remove {name} --force")
                raise CliError("there is no leader", forced, ExitCode.UNAVAILABLE)
            else:
                membership = wait.until(
                    RemovalCheck(client, name, force=self.force).lacks, name, led=not self.force
                )
            kept = joining.forget(local.launcher, name, keep_data=self.keep_data)
            if worker:
                wait.forgotten(name)
            return _Removed(local.name, name, membership, kept)

    def _begin(self, name: str, unfinished: Unfinished) -> str:
        """Return the command that continues the removal. From now on, Ctrl-C prints this command.

        The command contains the name of the node, and not the word `leader`: another node may lead then.
        """
        options = (" --force" if self.force else "") + (" --keep-data" if self.keep_data else "")
        again = command(self.asked, f"node remove {name}{options}")
        unfinished.text = f"{name} may already be removed from the cluster; to continue: {again}"
        return again


# --- steps -----------------------------------------------------------------------------------------------------------


def _add_learner(
    cluster: LocalCluster,
    node: NodeRecord,
    unfinished: Unfinished,
    *,
    learner: bool,
    old: str,
    deadline: float,
    is_new: bool,
) -> int:
    """Ask the leader to add the node as a learner. Return the log index of the change.

    If this fails and the node is new, delete the node. If an earlier command has created the node, keep it: that
    command may also have added it to the cluster.
    """
    from raftctl.client.errors import OutcomeUnknown

    cluster.launcher.progress(f"adding {node.name}")
    options = (" --learner" if learner else "") + (f" --replace {old}" if old else "")
    again = command(cluster.asked, f"node add {node.name}{options}")
    undo = command(cluster.asked, f"node remove {node.name}")
    unfinished.text = f"{node.name} may have been added; to continue: {again}; to undo: {undo}"
    remaining_s = max(1.0, deadline - time.monotonic())
    try:
        index = cluster.nodes.client().add_member(
            node.name, node.store_id, node.address, learner=learner, replaces=old, timeout_s=remaining_s
        )
    except OutcomeUnknown as unknown:
        raise OutcomeUnknown(f"{node.name}: {unknown.message}", again) from unknown
    except RaftdError:
        if is_new:
            joining.undo(cluster.launcher, node.name)
        raise
    joining.mark_joined(cluster.launcher, node.name)
    return index


def _wait_until_ready(
    cluster: LocalCluster, wait: Wait, node: NodeRecord, *, learner: bool, old: str
) -> Membership:
    """Wait until a node has its role, has caught up and is ready for tasks. Return the membership."""

    gone = RemovalCheck(wait.client, old)

    def lacks(membership: Membership) -> str:
        joining.check_runs(cluster.launcher, node)
        if lack := why_not_ready(wait.client, membership, node.name, gone if old else None, learner=learner):
            return lack
        seen = look(cluster.record().members, cluster.nodes, LOOK_S)
        lack = seen.missing().get(node.name, "")
        return f"{node.name} {lack}" if lack else ""

    return wait.until(lacks, node.name)


def why_not_ready(
    client: Client, membership: Membership, name: str, gone: RemovalCheck | None, *, learner: bool
) -> str:
    """Return why a new member does not have its role yet, as text for the user; empty if it has.

    Args:
        gone: checks that the member which it replaces has been removed.
    """
    if membership.member(name) is None:
        return f"{name} is not a member yet"
    if not learner and (lack := _why_no_vote(membership, name)):
        return _catching_up(client, membership, name) or lack
    return gone.lacks(membership) if gone is not None else ""


def _remove_member(asked: Invocation, wait: Wait, name: str, *, force: bool) -> Membership:
    """Remove a member, and return when the change is complete. Idempotent."""
    from raftctl.client.errors import NodeNotFound, OutcomeUnknown
    from raftctl.connecting import find_endpoints

    if not force:
        _check_majority(wait.client, name, find_endpoints(asked.cluster, asked.address).wake)
    wait.progress(f"removing {name}")
    try:
        wait.client.remove_member(name, force=force, timeout_s=max(1.0, wait.deadline - time.monotonic()))
    except NodeNotFound:
        wait.progress(f"{name} is already removed")
    except OutcomeUnknown as unknown:
        raise OutcomeUnknown(f"{name}: {unknown.message}", wait.again) from unknown
    return wait.until(RemovalCheck(wait.client, name, force=force).lacks, name, led=not force)


def _worker(client: Client, membership: Membership, name: str) -> NodeRow | None:
    """Return the worker with this name, or None if the cluster lists none."""
    if name == faults.LEADER or membership.member(name) is not None:
        return None
    nodes = client.status(recent_count=0, stale=True).nodes
    return next((node for node in nodes if node.name == name and node.role == "worker"), None)


def _forget_worker(wait: Wait, worker: NodeRow) -> None:
    """Delete the record of a worker that ``raftctl`` has not started. Raises CliError if it still runs."""
    try:
        found = wait.client.node_info(worker.address, timeout_s=LOOK_S)
    except RaftdError:
        found = None
    if found is not None and found.store_id == worker.store_id:
        raise CliError(
            f"the worker {worker.name} is running at {worker.address}",
            f"stop raftd there, then {wait.again}",
            ExitCode.REJECTED,
        )
    wait.forgotten(worker.name, is_dead=False)


def _check_majority(client: Client, name: str, wake: Callable[[str], str]) -> None:
    """Raise CliError if the cluster would have no quorum without this node. Then it could not add members any more."""
    membership = client.members(timeout_s=ASK_S)
    if not membership.leads:
        return  # the removal itself will fail, and say that there is no leader
    # Use a long timeout, so that a slow node does not count as down. Nodes that are down refuse the connection at once.
    infos, _ = client.ask_all_nodes(timeout_s=ASK_S)
    voters = [member.name for member in membership.voters if member.name != name]
    up = [voter for voter in voters if voter in infos]
    down = [voter for voter in voters if voter not in infos]
    if voters and len(up) <= len(voters) // 2 and membership.member(name) in membership.voters:
        raise CliError(
            f"removing {name} would lose the quorum: {len(up)} of {len(voters)} other voters are up",
            f"{wake(down[0])}, or remove {down[0]} first; or --force",
            ExitCode.REJECTED,
        )


# --- what is known ---------------------------------------------------------------------------------------------------


@contextmanager
def connected(asked: Invocation) -> Iterator[tuple[Client, Callable[[str], None], str]]:
    """Connect to the cluster. Yield a client, a function that shows progress, and the cluster's name."""
    from raftctl.sdk import Client as NamedClient

    with (
        NamedClient(asked.cluster, address=asked.address) as client,
        progress(asked) as say_progress,
    ):
        yield client, say_progress, client.cluster


def resolve_member(client: Client, membership: Membership, word: str) -> str:
    """Return the name of a member; `word` may be ``leader``.

    Raises:
        RaftdError: there is no such member (exit code 3), it is a worker (6), or there is no leader (4).
    """
    if word == faults.LEADER:
        if not membership.leads:
            raise client.why_no_leader()
        return membership.answered_by
    if membership.member(word) is None:
        raise no_member(word, membership, client.status(recent_count=0, stale=True).nodes)
    return word


def _local_name(local: LocalCluster, word: str) -> str:
    return faults.resolve_node(local.record(), word, local.nodes, LOOK_S).name


def _is_local(cluster: LocalCluster, name: str) -> bool:
    return name in cluster.record().names


def _not_local(membership: Membership, name: str, cluster: str) -> CliError:
    """Return the error for a member that does not run on this machine: raftctl cannot stop it or delete its files."""
    known = membership.member(membership.answered_by)
    address = known.address if known is not None else "HOST:PORT"
    return CliError(
        f"{name} is a member, but does not run on this machine as part of cluster {cluster!r}",
        f"stop it where it runs, then raftctl node remove {name} --address {address}",
        ExitCode.NOT_FOUND,
    )


def _why_no_vote(membership: Membership, name: str) -> str:
    """Return why a node is not a voter yet, as text for the user; empty if it is a voter."""
    found = membership.member(name)
    if found is None:
        return f"{name} is not a member"
    if found.role != "voter":
        return f"{name} is a {found.role}"
    return "the change is not complete yet" if membership.joint else ""


def _catching_up(client: Client, membership: Membership, name: str) -> str:
    """Return how much of the log a learner has, as text for the user; empty if the leader does not know the learner."""
    leader = client.node_info(membership.answered_by, timeout_s=LOOK_S)
    peer = next((peer for peer in leader.peers if peer.name == name), None)
    if peer is None:
        return ""
    if peer.pending_snapshot is not None:
        return f"{name} receives a snapshot of the log up to entry {peer.pending_snapshot}"
    return f"{name} has {peer.match_index} of {leader.last_index} log entries"


def _voters(membership: Membership) -> str:
    names = [member.name for member in membership.voters]
    return f"{'voters' if len(names) != 1 else 'voter'}: {', '.join(names)}"


def _advise(asked: Invocation, membership: Membership) -> None:
    size = len(membership.voters)
    if size % 2 == 0:
        survives = (size - 1) // 2
        say(
            asked,
            f"note: {size} voters survive the loss of {survives}, like a cluster of {size - 1}; use an odd number",
        )


def _say_kept(asked: Invocation, name: str, kept: Any) -> None:
    if kept is not None:
        say(asked, f"note: the files of {name} are still in {kept}; never start a node on them again")


@dataclass(slots=True)
class Unfinished:
    """The message to print if the user presses Ctrl-C now; empty for no message."""

    text: str = ""


@contextmanager
def explain_interruption(asked: Invocation) -> Iterator[Unfinished]:
    """Print `Unfinished.text` on Ctrl-C.

    Put this ``with`` statement around all code that shows progress. Then the progress line has ended before the message
    is printed.
    """
    unfinished = Unfinished()
    try:
        yield unfinished
    except KeyboardInterrupt:
        if unfinished.text:
            say(asked, unfinished.text)
        raise


def command(asked: Invocation, words: str) -> str:
    """Return a raftctl command to suggest, with the ``--address`` of this command. `output` adds ``-c`` if needed."""
    return f"raftctl {words}" + (f" --address {asked.address}" if asked.address is not None else "")


def no_member(word: str, membership: Membership, nodes: Iterable[NodeRow]) -> CliError:
    """Return the error for a word that is not the name of a member. `nodes` are all nodes of the cluster."""
    one_of = f"one of: {', '.join(member.name for member in membership.members)}, leader"
    if any(node.name == word and node.role == "worker" for node in nodes):
        return CliError(f"{word} is a worker, not a member: it has no log", one_of, ExitCode.REJECTED)
    return CliError(f"there is no member {word!r}", one_of, ExitCode.NOT_FOUND)

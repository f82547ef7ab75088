"""``raftctl node promote`` and ``node remove``, and what all changes of the membership have in common.

The steps are the same for a local cluster and for other machines. On a local cluster, the launcher also starts the
node before, or stops it and deletes its files afterwards. Each command can be repeated after an interruption: it does
what is left.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from raftctl.cli.options import Invocation
from raftctl.cli.output import emit, progress, say
from raftctl.cluster import faults, joining
from raftctl.cluster.launcher import Launcher
from raftctl.commands.cluster.local import local_cluster, showing_logs
from raftctl.commands.node.membership_wait import LOOK_S, RemovalCheck, Wait
from raftctl.errors import CliError
from raftd.errors import ExitCode, NodeNotFound, OutcomeUnknown, RaftdError

if TYPE_CHECKING:
    from raftctl.client.models import NodeRow
    from raftctl.client.nodes import Membership
    from raftctl.client.sync_client import Client

TIMEOUT_S = 60.0
ASK_S = 10.0


@dataclass(slots=True)
class Change:
    """What a command needs to change the members of a cluster.

    Attributes:
        deadline: when to give up, as a time of ``time.monotonic``.
        launcher: that of the local cluster; None if the command line has chosen addresses or a join file.
        unfinished: the message to print if the user presses Ctrl-C now; empty for no message.
    """

    asked: Invocation
    client: Client
    deadline: float
    progress: Callable[[str], None]
    launcher: Launcher | None
    unfinished: str = ""

    @property
    def left_s(self) -> float:
        """The time until the deadline; 0 after it."""
        return max(0.0, self.deadline - time.monotonic())

    def is_here(self, name: str) -> bool:
        """Return whether the launcher has created this node."""
        return self.launcher is not None and name in self.launcher.directory.require().names

    def is_worker_here(self, name: str) -> bool:
        """Return whether the launcher has created this node as a worker."""
        workers = () if self.launcher is None else self.launcher.directory.require().workers
        return any(node.name == name for node in workers)

    def check_runs(self, name: str) -> None:
        """Raise StartFailed if the launcher has started this node, and its process has ended."""
        if self.launcher is not None:
            joining.check_runs(self.launcher, name)

    def leaving(self, name: str) -> AbstractContextManager[None]:
        """Tell the launcher that this node may be removed by the request in the ``with`` block."""
        return nullcontext() if self.launcher is None else joining.leaving(self.launcher, name)

    def forget(self, name: str, *, keep_data: bool) -> Path | None:
        """Stop and delete a removed node if the launcher has created it. Return its directory if that is kept."""
        if self.launcher is None or not self.is_here(name):
            return None
        return joining.forget(self.launcher, name, keep_data=keep_data)


@contextmanager
def changing(asked: Invocation, default_timeout_s: float = TIMEOUT_S) -> Iterator[Change]:
    """Connect to the cluster for a change of its members. After Ctrl-C, print `Change.unfinished`."""
    from raftctl.client.sync_client import Client as NamedClient

    deadline, change = time.monotonic() + asked.timeout_s(default_timeout_s), None
    try:
        with ExitStack() as stack:
            if asked.address is None:
                local = stack.enter_context(local_cluster(asked))
                stack.enter_context(showing_logs(local))
                launcher, say_progress = local.launcher, local.launcher.progress
            else:
                launcher, say_progress = None, stack.enter_context(progress(asked))
            client = stack.enter_context(NamedClient(asked.cluster, address=asked.address))
            change = Change(asked, client, deadline, say_progress, launcher)
            yield change
    except KeyboardInterrupt:
        if change is not None and change.unfinished:  # here, the line of progress has ended
            say(asked, change.unfinished)
        raise


def promote(asked: Invocation, node: str) -> None:
    """Make a learner a voter, and wait until it votes."""
    with changing(asked) as change:
        client = change.client
        membership = client.admin.members(timeout_s=ASK_S)
        name = resolve_member(client, membership, node)
        done = why_no_vote(membership, name) != ""
        if done:
            change.progress(f"waiting until {name} has caught up")
            client.admin.promote_member(name, timeout_s=change.left_s)
            wait = Wait(client, change.deadline, change.progress)
            membership = wait.until(lambda found: why_no_vote(found, name), name)
    value = {
        "cluster": client.cluster,
        "promoted": [name] if done else [],
        "voters": [member.name for member in membership.voters],
    }
    text = f"{name} is a voter now; {voters_text(membership)}" if done else f"{name} is already a voter"
    emit(asked, value, [name], lambda: text)
    advise(asked, membership)


def remove(asked: Invocation, node: str, *, force: bool, keep_data: bool) -> None:
    """Remove a node from the cluster. If the launcher has created it, also stop it and delete its files."""
    with changing(asked) as change:
        client = change.client
        membership = client.admin.members(timeout_s=ASK_S)
        is_worker = change.is_worker_here(node) or _is_worker(client, membership, node)
        name = node if is_worker or change.is_here(node) else resolve_member(client, membership, node)
        # Suggest the name of the node, and not the word `leader`: another node may lead then.
        again = command(asked, f"node remove {name}" + " --force" * force + " --keep-data" * keep_data)
        change.unfinished = f"{name} may already be removed from the cluster; to continue: {again}"
        wait, is_here = Wait(client, change.deadline, change.progress, again), change.is_here(name)
        if membership.member(name) is not None:
            with change.leaving(name):
                membership = _remove_member(asked, wait, name, force=force)
        elif not is_here:
            _check_worker_ended(wait, name)
        elif (
            membership.leads or force
        ):  # a worker, or a node that an earlier command has removed or not added
            membership = wait.until(RemovalCheck(client, name, force=force).lacks, name, led=not force)
        elif is_worker:
            raise client.admin.why_no_leader()
        else:
            forced = command(asked, f"node remove {name} --force")
            raise CliError("there is no leader", forced, ExitCode.UNAVAILABLE)
        kept = change.forget(name, keep_data=keep_data)
        if is_worker:
            wait.forgotten(name, is_dead=is_here)
    voters = [member.name for member in membership.voters]
    data_dir = str(kept) if kept is not None else None
    value = {"cluster": client.cluster, "removed": [name], "data_dir": data_dir, "voters": voters}
    by_hand = "" if is_here or is_worker else "; stop it now, and never start it again"
    emit(asked, value, [name], lambda: f"removed {name}{by_hand}; {voters_text(membership)}")
    say_kept(asked, name, kept)
    advise(asked, membership)


# --- steps -----------------------------------------------------------------------------------------------------------


def _remove_member(asked: Invocation, wait: Wait, name: str, *, force: bool) -> Membership:
    """Remove a member, and return when the change is complete. Idempotent."""
    from raftctl.discovery.find import find_endpoints

    if not force:
        _check_majority(wait.client, name, find_endpoints(asked.cluster, asked.address).wake)
    wait.progress(f"removing {name}")
    try:
        wait.client.admin.remove_member(
            name, force=force, timeout_s=max(1.0, wait.deadline - time.monotonic())
        )
    except NodeNotFound:
        wait.progress(f"{name} is already removed")
    except OutcomeUnknown as unknown:
        raise OutcomeUnknown(f"{name}: {unknown.message}", wait.again) from unknown
    return wait.until(RemovalCheck(wait.client, name, force=force).lacks, name, led=not force)


def _is_worker(client: Client, membership: Membership, name: str) -> bool:
    """Return whether the cluster lists a worker with this name."""
    if name == faults.LEADER or membership.member(name) is not None:
        return False
    nodes = client.status(recent_count=0, stale=True).nodes
    return any(node.name == name and node.role == "worker" for node in nodes)


def _check_worker_ended(wait: Wait, name: str) -> None:
    """Raise CliError if a worker that the launcher cannot stop still answers."""
    try:
        found = wait.client.admin.node_info(name, timeout_s=LOOK_S)
    except RaftdError:
        return
    raise CliError(
        f"the worker {name} is running at {found.address}",
        f"stop raftd there, then {wait.again}",
        ExitCode.REJECTED,
    )


def _check_majority(client: Client, name: str, wake: Callable[[str], str]) -> None:
    """Raise CliError if the cluster would have no quorum without this node. Then it could not add members any more."""
    membership = client.admin.members(timeout_s=ASK_S)
    if not membership.leads:
        return  # the removal itself will fail, and say that there is no leader
    # Use a long timeout, so that a slow node does not count as down. Nodes that are down refuse the connection at once.
    infos, _ = client.admin.ask_all_nodes(timeout_s=ASK_S)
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


def resolve_member(client: Client, membership: Membership, word: str) -> str:
    """Return the name of a member; `word` may be ``leader``.

    Raises:
        RaftdError: there is no such member (exit code 3), it is a worker (6), or there is no leader (4).
    """
    if word == faults.LEADER:
        if not membership.leads:
            raise client.admin.why_no_leader()
        return membership.answered_by
    if membership.member(word) is None:
        raise no_member(word, membership, client.status(recent_count=0, stale=True).nodes)
    return word


def why_no_vote(membership: Membership, name: str) -> str:
    """Return why a node is not a voter yet, as text for the user; empty if it is a voter."""
    found = membership.member(name)
    if found is None:
        return f"{name} is not a member"
    if found.role != "voter":
        return f"{name} is a {found.role}"
    return "the change is not complete yet" if membership.joint else ""


def voters_text(membership: Membership) -> str:
    """Return a text such as ``voters: n1, n2, n3``."""
    names = [member.name for member in membership.voters]
    return f"{'voters' if len(names) != 1 else 'voter'}: {', '.join(names)}"


def advise(asked: Invocation, membership: Membership) -> None:
    """Print a note if the number of voters is even."""
    size = len(membership.voters)
    if size % 2 == 0:
        survives = (size - 1) // 2
        say(
            asked,
            f"note: {size} voters survive the loss of {survives}, like a cluster of {size - 1}; use an odd number",
        )


def say_kept(asked: Invocation, name: str, kept: Path | None) -> None:
    """Print where the files of a removed node are, if they were kept."""
    if kept is not None:
        say(asked, f"note: the files of {name} are still in {kept}; never start a node on them again")


def command(asked: Invocation, words: str) -> str:
    """Return a raftctl command to suggest, with the ``--address`` of this command. `output` adds ``-c`` if needed."""
    return f"raftctl {words}" + (f" --address {asked.address}" if asked.address is not None else "")


def no_member(word: str, membership: Membership, nodes: Iterable[NodeRow]) -> CliError:
    """Return the error for a word that is not the name of a member. `nodes` are all nodes of the cluster."""
    one_of = f"one of: {', '.join(member.name for member in membership.members)}, leader"
    if any(node.name == word and node.role == "worker" for node in nodes):
        return CliError(f"{word} is a worker, not a member: it has no log", one_of, ExitCode.REJECTED)
    return CliError(f"there is no member {word!r}", one_of, ExitCode.NOT_FOUND)

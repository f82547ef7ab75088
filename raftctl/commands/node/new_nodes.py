"""``raftctl node add`` and ``node replace``: a new node starts from its join file, and then the cluster adds it.

On a local cluster, the launcher writes the file and starts the node. For another machine, the command prints what to
type there, and waits until the node answers. An interrupted command can be repeated: it does what is left.
"""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec

from raftctl.cli.options import Invocation
from raftctl.cli.output import emit, say
from raftctl.cli.parsing import command_line
from raftctl.cluster import joining
from raftctl.commands.cluster.join_files import member_words, used_file
from raftctl.commands.node.membership import (
    ASK_S,
    TIMEOUT_S,
    Change,
    advise,
    changing,
    command,
    resolve_member,
    say_kept,
    voters_text,
    why_no_vote,
)
from raftctl.commands.node.membership_wait import LOOK_S, POLL_S, RemovalCheck, Wait
from raftctl.errors import CliError, UsageError, naming_file
from raftd.base.addresses import DEFAULT_PORT
from raftd.errors import ExitCode, NodeNotFound, OutcomeUnknown, RaftdError, Unavailable
from raftd.security import join_file

if TYPE_CHECKING:
    from raftctl.client.nodes import Membership, NodeInfo
    from raftctl.client.sync_client import Client

BY_HAND_TIMEOUT_S = 600.0
"""How long to wait for a node that a person starts."""

Found = TypeVar("Found")


@dataclass(frozen=True, slots=True)
class NewNode:
    """The name and the address of a new node."""

    name: str
    address: str


def check_choice(asked: Invocation, name: str | None, at: str | None, words: str) -> None:
    """Raise UsageError if the name or the address of a new node is missing or wrong. `words` are the command."""
    if name == "":  # usually from a shell variable that is not set
        raise UsageError("the name of the new node is empty", command_line([*words.split(), "NAME"]))
    if asked.address is None:
        if at is not None:
            raise UsageError("--at is only for clusters on other machines", "leave out --at")
    elif name is None:
        raise UsageError("a node on another machine needs a name", command_line([*words.split(), "NAME"]))
    elif at is not None and not re.fullmatch(r"\S+:[0-9]+", at):
        raise UsageError(f"--at {at} is not an address", "--at HOST:PORT")


def add_member(
    asked: Invocation, name: str, at: str | None, *, learner: bool, replaced: str | None, keep_data: bool
) -> None:
    """Add a node to the cluster as a voter or learner, and wait until it can run tasks.

    Args:
        name, at: what `check_choice` has accepted. Without a name, the launcher chooses one.
        replaced: a member that the cluster removes when the new node becomes a voter.
        keep_data: keep the files of the replaced node.
    """
    began = time.monotonic()
    with changing(asked, _default_timeout_s(asked)) as change:
        membership = change.client.admin.members(timeout_s=ASK_S)
        old = _replaced(change.client, membership, name, replaced)
        is_new_here = change.launcher is not None and not change.is_here(name)
        if change.launcher is None:
            node = NewNode(name, at or f"{name}:{DEFAULT_PORT}")
        else:
            if is_new_here:
                _check_no_member(membership, name)
            started = joining.begin(change.launcher, name or None, change.left_s)
            node = NewNode(started.name, started.address)
        words = f"node replace {old} {node.name}" if old else f"node add {node.name}"
        again = command(asked, words + (" --learner" if learner else "") + (f" --at {at}" if at else ""))
        index = None
        if (known := membership.member(node.name)) is not None:
            store_id = known.store_id
        else:
            change.unfinished = f"{node.name} was not added; to continue: {again}"
            store_id = _find_member(change, node, again).store_id
            index = _request(change, node, store_id, again, learner=learner, old=old, is_new_here=is_new_here)
        if change.launcher is not None:
            joining.mark_joined(change.launcher, node.name, store_id)
            again = _what_is_left_here(asked, old, keep_data=keep_data)
        change.unfinished = f"{node.name} is a member and continues to catch up; to check: {again}"
        membership = _wait_until_ready(change, node.name, again, learner=learner, old=old, index=index or 0)
        kept = change.forget(old, keep_data=keep_data)
    role, took_s = "learner" if learner else "voter", time.monotonic() - began
    value = {
        "cluster": change.client.cluster,
        "node": node.name,
        "store_id": store_id,
        "address": node.address,
        "role": role,
        "index": index,
        "replaced": old or None,
        "data_dir": str(kept) if kept is not None else None,
        "voters": [member.name for member in membership.voters],
        "elapsed_ms": round(took_s * 1000),
    }
    instead = f" in place of {old}" if old else ""
    text = f"added {node.name}{instead} as a {role} in {took_s:.1f} s; {voters_text(membership)}"
    emit(asked, value, [node.name], lambda: text)
    say_kept(asked, old, kept)
    if not learner:
        advise(asked, membership)


def add_worker(asked: Invocation, name: str) -> None:
    """Wait until a new worker can run tasks. It registers by itself, without a change of the membership."""
    began = time.monotonic()
    with changing(asked, _default_timeout_s(asked)) as change:
        _check_no_member(change.client.admin.members(timeout_s=ASK_S), name)
        if change.launcher is None:
            again = command(asked, f"node add {name} --worker")
            change.unfinished = f"{name} registers by itself when it starts; to wait for it: {again}"
            invite = command(asked, "cluster invite workers --role worker")
            steps = (
                f"copy workers.join to the machine of {name} (to make it: {invite}), and type there:\n"
                f"  raftd run --join-file workers.join --name {shlex.quote(name)}"
            )
            found = _wait_for_start(change, name, steps, again, lambda: _ready_worker(change.client, name))
        else:
            name = joining.begin(change.launcher, name or None, change.left_s, worker=True).name
            try:
                again = "a longer --timeout"
                found = _wait_for_start(change, name, "", again, lambda: _ready_worker(change.client, name))
            except CliError:
                joining.undo(change.launcher, name)
                raise
    took_s = time.monotonic() - began
    value = {
        "cluster": change.client.cluster,
        "node": name,
        "store_id": found.store_id,
        "address": found.address,
        "role": "worker",
        "elapsed_ms": round(took_s * 1000),
    }
    emit(asked, value, [name], lambda: f"added {name} as a worker in {took_s:.1f} s")


def _default_timeout_s(asked: Invocation) -> float:
    return TIMEOUT_S if asked.address is None else BY_HAND_TIMEOUT_S


def _check_no_member(membership: Membership, name: str) -> None:
    if membership.member(name) is not None:
        raise CliError(f"there is already a member {name}", "choose another name", ExitCode.REJECTED)


def _replaced(client: Client, membership: Membership, name: str, replaced: str | None) -> str:
    """Return the name of the member that a new one replaces; empty if there is none.

    Raises:
        CliError: the new node is a member already, and does not replace the other one.
    """
    new = membership.member(name)
    if replaced is None or (new is not None and membership.member(replaced) is None):
        return ""  # or an earlier command has replaced it
    old = resolve_member(client, membership, replaced)
    if new is not None and new.replaces != old and old in [member.name for member in membership.voters]:
        _check_no_member(membership, name)
    return old


# --- the start of the node --------------------------------------------------------------------------------------------


def _find_member(change: Change, node: NewNode, again: str) -> NodeInfo:
    """Wait until a new member answers, and return its answer. For another machine, first write its join file."""
    steps = ""
    if change.launcher is None:
        file = Path(f"{node.name}.join")
        _write_file(change, file, node)
        steps = f"copy {file} to the machine of {node.name}, and type there:\n  raftd run --join-file {file}"
    found = _wait_for_start(
        change, node.name, steps, again, lambda: change.client.admin.node_info(node.address, timeout_s=LOOK_S)
    )
    # The client has checked the certificate, so this node belongs to the same cluster, and is not a worker.
    if found.name != node.name:
        raise CliError(
            f"the node {found.name} runs at {node.address}, not a new member {node.name}",
            "choose another address: --at HOST:PORT",
            ExitCode.REJECTED,
        )
    return found


def _write_file(change: Change, path: Path, node: NewNode) -> None:
    """Write the join file of a new member. If the command is repeated, the file exists already.

    Raises:
        UsageError: the command does not use the join file of a member.
        CliError: there is another file with this name.
    """
    own_path = used_file(change.asked)
    own = join_file.read(own_path)
    if own.role != join_file.MEMBER:
        raise UsageError(
            f"{own_path} has no key to sign the certificate of a new node", "the join file of a member"
        )
    members = member_words(change.client.admin.members(timeout_s=ASK_S))
    content = own.for_new_member(node.name, node.address, members)
    if not path.exists():
        with naming_file(path):
            join_file.write(path, content)
    elif msgspec.structs.replace(join_file.read(path), members=members) != content:
        raise CliError(f"{path} exists already, and is not for this node", f"mv {path} another-name")


def _ready_worker(client: Client, name: str) -> NodeInfo | None:
    """Return the answer of a worker, or None if it cannot run tasks yet."""
    try:
        found = client.admin.node_info(name, timeout_s=LOOK_S)
    except NodeNotFound:
        return None
    return found if found.slots_ready else None


def _wait_for_start(
    change: Change, name: str, steps: str, again: str, find: Callable[[], Found | None]
) -> Found:
    """Call `find` until it returns the new node.

    Args:
        steps: what a person must do to start the node. It is printed once, if the node does not run yet.
        again: what to suggest if the node does not start in time.
    """
    while True:
        change.check_runs(name)
        lack = f"{name} has not registered"
        try:
            if (found := find()) is not None:
                return found
        except Unavailable as error:
            lack = error.message
        if steps:
            say(change.asked, steps)
            steps = ""
        if not change.left_s:
            raise CliError(f"{name} has not joined in time: {lack}", again, ExitCode.WAIT_TIMED_OUT)
        change.progress(f"waiting until {name} has started")
        time.sleep(POLL_S)


# --- the change of the membership -------------------------------------------------------------------------------------


def _request(
    change: Change, node: NewNode, store_id: str, again: str, *, learner: bool, old: str, is_new_here: bool
) -> int:
    """Ask the leader to add the node as a learner. Return the log index of the change.

    Args:
        is_new_here: whether this command has created the node. Only then is it deleted if the cluster refuses it. If an
            earlier command has created it, that command may also have added it.
    """
    undo = command(change.asked, f"node remove {node.name}")
    change.unfinished = f"{node.name} may have been added; to continue: {again}; to undo: {undo}"
    change.progress(f"adding {node.name}")
    try:
        with change.leaving(old):
            return change.client.admin.add_member(
                node.name,
                store_id,
                node.address,
                learner=learner,
                replaces=old,
                timeout_s=max(1.0, change.left_s),
            )
    except OutcomeUnknown as unknown:
        raise OutcomeUnknown(f"{node.name}: {unknown.message}", again) from unknown
    except RaftdError:
        if change.launcher is not None and is_new_here:
            joining.undo(change.launcher, node.name)
        raise


def _what_is_left_here(asked: Invocation, old: str, *, keep_data: bool) -> str:
    """Return what to type if the command ends after a local cluster has added the node. It refuses a repetition."""
    if not old:
        return "raftctl raft members, and raftctl raft status"
    step = f"stop {old} and keep its files" if keep_data else f"delete the files of {old}"
    remove = command(asked, f"node remove {old}{' --keep-data' if keep_data else ''}")
    return f"raftctl raft members; when it does not list {old} any more, {step}: {remove}"


def _wait_until_ready(
    change: Change, name: str, again: str, *, learner: bool, old: str, index: int
) -> Membership:
    """Wait until a node has its role, has applied the log up to `index`, and can run tasks. Return the membership."""
    client, gone = change.client, RemovalCheck(change.client, old)

    def lacks(membership: Membership) -> str:
        change.check_runs(name)
        if membership.member(name) is None:
            return f"{name} is not a member yet"
        if not learner and (lack := why_no_vote(membership, name)):
            return _catching_up(client, membership, name) or lack
        if old and (lack := gone.lacks(membership)):
            return lack
        found = client.admin.node_info(name, timeout_s=LOOK_S)
        if found.last_applied < index:
            return f"{name} has applied {found.last_applied} of {index} log entries"
        return "" if found.slots_ready else f"{name} is still starting slots"

    return Wait(client, change.deadline, change.progress, again).until(lacks, name)


def _catching_up(client: Client, membership: Membership, name: str) -> str:
    """Return how much of the log a learner has, as text for the user; empty if the leader does not know the learner."""
    leader = client.admin.node_info(membership.answered_by, timeout_s=LOOK_S)
    peer = next((peer for peer in leader.peers if peer.name == name), None)
    if peer is None:
        return ""
    if peer.pending_snapshot is not None:
        return f"{name} receives a snapshot of the log up to entry {peer.pending_snapshot}"
    return f"{name} has {peer.match_index} of {leader.last_index} log entries"

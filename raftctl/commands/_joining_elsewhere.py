"""``raftctl node add`` and ``node replace`` for clusters whose nodes run on other machines.

``raftctl`` cannot start a node there. It prints what to type on the new machine, waits until the node answers, and then
adds it. Before that, nothing is changed. So an interrupted command can be repeated: it does what is left.
"""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec

from raftctl.commands._join_files import member_words
from raftctl.commands._membership import (
    ASK_S,
    command,
    connected,
    explain_interruption,
    print_added,
    print_added_worker,
    resolve_member,
    why_not_ready,
)
from raftctl.commands._membership_wait import LOOK_S, POLL_S, RemovalCheck, Wait
from raftctl.context import Invocation
from raftctl.errors import CliError, UsageError, naming_file
from raftctl.output import say
from raftctl.parsing import command_line
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from raftctl.client import Client
    from raftctl.client.models import NodeRow, Status
    from raftctl.client.nodes import Membership, NodeInfo
    from raftd.join_file import JoinFile

TIMEOUT_S = 600.0
"""How long to wait for a node that a person starts."""
PORT = 7411
MUST_BE_ALLOWED = ("shell", "python")

Found = TypeVar("Found")


@dataclass(frozen=True, slots=True)
class NewNode:
    """What the user has chosen for a node on another machine."""

    name: str
    address: str

    @classmethod
    def chosen(cls, name: str | None, address: str | None, words: str) -> NewNode:
        """Return the choice. `words` are those of the command, for the error about a missing name."""
        if name is None:
            raise UsageError("a node on another machine needs a name", command_line([*words.split(), "NAME"]))
        if address is not None and not re.fullmatch(r"\S+:[0-9]+", address):
            raise UsageError(f"--at {address} is not an address", "--at HOST:PORT")
        return cls(name, address or f"{name}:{PORT}")


def add(asked: Invocation, node: NewNode, *, learner: bool, replaced: str | None) -> None:
    """Wait until a node on another machine has started, and add it to the cluster as a voter or learner.

    Args:
        replaced: a member that the cluster removes when the new node becomes a voter.
    """
    began = time.monotonic()
    deadline = began + asked.timeout_s(TIMEOUT_S)
    with explain_interruption(asked) as unfinished, connected(asked) as (client, say_progress, cluster):
        membership = client.members(timeout_s=ASK_S)
        old = _replaced(client, membership, node.name, replaced)
        words = f"node replace {old} {node.name}" if old else f"node add {node.name}"
        where = "" if node.address == f"{node.name}:{PORT}" else f" --at {node.address}"
        again = command(asked, words + (" --learner" if learner else "") + where)
        wait = Wait(client, deadline, say_progress, again)
        index = None
        if membership.member(node.name) is None:
            unfinished.text = f"{node.name} was not added; to continue: {again}"
            info = _wait_for_member(asked, wait, node)
            unfinished.text = f"{node.name} may have been added; to continue: {again}"
            say_progress(f"adding {node.name}")
            index = client.add_member(
                node.name,
                info.store_id,
                node.address,
                learner=learner,
                replaces=old,
                timeout_s=max(1.0, deadline - time.monotonic()),
            )
        unfinished.text = f"{node.name} is a member and continues to catch up; to wait for it: {again}"
        gone = RemovalCheck(client, old)

        def lacks(found: Membership) -> str:
            lack = why_not_ready(client, found, node.name, gone if old else None, learner=learner)
            return lack or ("" if _has_slots(client, node.name) else f"{node.name} is still starting slots")

        membership = wait.until(lacks, node.name)
    print_added(asked, cluster, membership, node.name, old, index, began, learner=learner)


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
        raise CliError(f"there is already a member {name}", "choose another name", ExitCode.REJECTED)
    return old


def add_worker(asked: Invocation, node: NewNode) -> None:
    """Wait until a worker on another machine has started and has registered."""
    began = time.monotonic()
    with explain_interruption(asked) as unfinished, connected(asked) as (client, say_progress, cluster):
        again = command(asked, f"node add {node.name} --worker")
        unfinished.text = f"{node.name} registers by itself when it starts; to wait for it: {again}"
        wait = Wait(client, began + asked.timeout_s(TIMEOUT_S), say_progress, again)
        membership = client.members(timeout_s=ASK_S)
        if membership.member(node.name) is not None:
            raise CliError(f"there is already a member {node.name}", "choose another name", ExitCode.REJECTED)
        join = ",".join(member.address for member in membership.members)
        copy = _copy_token(node)
        if _file_of_member(asked) is None:
            options = _options(node, client.status(recent_count=0))
            start = f"raftd --role worker --join {join} --name {shlex.quote(node.name)} {options}"
        else:
            invite = command(asked, "cluster invite workers --role worker")
            copy = f"copy workers.join to the machine of {node.name} (to make it: {invite})"
            start = f"raftd run --join-file workers.join --name {shlex.quote(node.name)}"

        def find() -> NodeRow | None:
            nodes = client.status(recent_count=0).nodes
            return next((row for row in nodes if row.name == node.name and row.health == "up"), None)

        found = _wait_for_start(asked, wait, node, copy, (start,), find)
    print_added_worker(asked, cluster, node.name, found.store_id, found.address, began)


def _wait_for_member(asked: Invocation, wait: Wait, node: NewNode) -> NodeInfo:
    """Wait until a new member answers, and return its answer."""
    from raftctl.client.errors import Unauthenticated

    status = wait.client.status(recent_count=0)
    own = _file_of_member(asked)
    start: tuple[str, ...]
    if own is None:
        copy = _copy_token(node)
        identity = f"--name {shlex.quote(node.name)} --cluster-id {status.cluster_id}"
        start = (f"raftd init --join --data-dir raft {identity}", f"raftd run {_options(node, status)}")
    else:
        file = Path(f"{node.name}.join")
        _write_file(file, own, node, member_words(wait.client.members(timeout_s=ASK_S)))
        copy = f"copy {file} to the machine of {node.name}"
        start = (f"raftd run --join-file {file}",)

    def find() -> NodeInfo:
        try:
            found = wait.client.node_info(node.address, timeout_s=LOOK_S)
        except Unauthenticated:
            raise CliError(
                f"the node at {node.address} does not have the token of this cluster",
                "copy the token to its machine, and start it again",
                ExitCode.REJECTED,
            ) from None
        _check_identity(found, node, status.cluster_id)
        return found

    return _wait_for_start(asked, wait, node, copy, start, find)


def _copy_token(node: NewNode) -> str:
    return f"copy the cluster's token to the machine of {node.name}, into the file token"


def _write_file(path: Path, own: JoinFile, node: NewNode, members: tuple[str, ...]) -> None:
    """Write the join file of a new member. If the command is repeated, the file exists already.

    Args:
        own: the join file that this command uses. It may be old, and name members that were replaced.
        members: the present members.

    Raises:
        CliError: there is another file with this name.
    """
    from raftd.join_file import read, write

    content = msgspec.structs.replace(own, name=node.name, address=node.address, members=members, backup="")
    if not path.exists():
        with naming_file(path):
            write(path, content)
    elif msgspec.structs.replace(read(path), members=members) != content:
        raise CliError(f"{path} exists already, and is not for this node", f"mv {path} another-name")


def _file_of_member(asked: Invocation) -> JoinFile | None:
    """Return the join file that this command uses, if the cluster is encrypted; otherwise None.

    Raises:
        UsageError: the file does not belong to a member.
    """
    from raftctl.connecting import find_endpoints
    from raftd.join_file import MEMBER, read

    endpoints = find_endpoints(asked.cluster, asked.address)
    if not endpoints.certificates:
        return None
    found = read(Path(endpoints.join_file))
    if found.role != MEMBER:
        raise UsageError(
            f"{endpoints.join_file} has no key to sign the certificate of a new node",
            "the join file of a member",
        )
    return found


def _wait_for_start(
    asked: Invocation,
    wait: Wait,
    node: NewNode,
    copy: str,
    start: Sequence[str],
    find: Callable[[], Found | None],
) -> Found:
    """Call `find` until it returns the new node. If the node does not run yet, print how to start it.

    Args:
        copy: says what to copy to the machine of the node.
        start: the commands to type on the machine of the node.
    """
    from raftctl.client.errors import Unavailable

    is_first = True
    while True:
        lack = f"{node.name} has not registered"
        try:
            if (found := find()) is not None:
                return found
        except Unavailable as error:
            lack = error.message
        if is_first:
            lines = "\n".join(f"  {line}" for line in start)
            say(asked, f"{copy}, and type there:\n{lines}")
            is_first = False
        if time.monotonic() >= wait.deadline:
            raise CliError(f"{node.name} has not joined in time: {lack}", wait.again, ExitCode.WAIT_TIMED_OUT)
        wait.progress(f"waiting until {node.name} has started")
        time.sleep(POLL_S)


def _check_identity(found: NodeInfo, node: NewNode, cluster_id: str) -> None:
    if found.cluster_id != cluster_id:
        raise CliError(
            f"the node at {node.address} belongs to cluster {found.cluster_id}, not to {cluster_id}",
            "choose another address: --at HOST:PORT",
            ExitCode.REJECTED,
        )
    if found.name != node.name or found.role == "worker":
        what = "the worker" if found.role == "worker" else "the node"
        raise CliError(
            f"{what} {found.name} runs at {node.address}, not a new member {node.name}",
            "choose another address: --at HOST:PORT",
            ExitCode.REJECTED,
        )


def _options(node: NewNode, status: Status) -> str:
    """Return the options of ``raftd`` with which the new node offers the same kinds of tasks as the leader."""
    kinds = next((row.kinds for row in status.nodes if row.name == status.leader), ())
    allow = "".join(f" --allow {kind}" for kind in MUST_BE_ALLOWED if kind in kinds)
    return f"--data-dir raft --listen {node.address} --insecure --token-file token{allow}"


def _has_slots(client: Client, name: str) -> bool:
    from raftctl.client.errors import Unavailable

    try:
        return client.node_info(name, timeout_s=LOOK_S).slots_ready
    except Unavailable:
        return False

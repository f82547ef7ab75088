"""Data-driven Raft tests: each command is followed by a transcript of its effects.

A scenario is a file in ``scenarios/``. A line without indentation is a command, an indented line is an effect, and
``#`` begins a comment. ``oracle`` checks the safety properties of the Raft paper in every scenario::

    python -m tests.raftd.raft.scenario FILE...      run them and print their transcripts
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from raftd.errors import RaftdError
from raftd.raft.messages import AppendEntries, Message
from raftd.raft.progress import ProgressState
from raftd.raft.types import Entry, Event, HardState, NodeId, Role
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer
from tests.raftd.raft.recording import (
    Arrived,
    Note,
    Persisted,
    RecordingCluster,
    Step,
    Traced,
    format_step,
    message_type,
)

INDENT = "    "


class Interpreter:
    """Runs the commands of one scenario. Each method ``_do_NAME`` is a command."""

    def __init__(self) -> None:
        self._voters = 3
        self._learners: list[NodeId] = []
        self._logs: dict[NodeId, list[Entry]] = {}
        self._hard_states: dict[NodeId, HardState] = {}
        self._settings: dict[str, Any] = {}
        self._cluster: RecordingCluster | None = None
        self._lost: dict[tuple[NodeId, NodeId], set[str]] = {}
        self._withheld: dict[NodeId, int] = {}
        self.steps: list[tuple[str, list[Step]]] = []
        """Each command, and the steps that it caused."""

    @property
    def cluster(self) -> RecordingCluster:
        """The cluster, created on first use."""
        if self._cluster is None:
            self._cluster = RecordingCluster(
                self._voters,
                learners=self._learners,
                logs=self._logs,
                hard_states=self._hard_states,
                **self._settings,
            )
            self._cluster.steps.clear()
        return self._cluster

    def run(self, command: str) -> list[str]:
        """Run a command; return the lines of the transcript."""
        quietly = command.startswith("quietly ")
        name, *args = shlex.split(command.removeprefix("quietly "))
        handler: Callable[..., None] = getattr(self, f"_do_{name.replace('-', '_')}")
        try:
            handler(*args)
        except RaftdError as error:
            self.cluster.steps.append(Note(f"rejected: {error}"))
        steps = self._take_steps()
        self.steps.append((command, steps))
        return [format_step(step) for step in steps if not (quietly and isinstance(step, Arrived))]

    def _take_steps(self) -> list[Step]:
        if self._cluster is None:
            return []
        self._cluster.record_changes()
        steps, self._cluster.steps = self._cluster.steps, []
        return steps

    # Setup.

    def _do_voters(self, count: str, *settings: str) -> None:
        self._voters = int(count)
        for setting in settings:
            key, _, value = setting.partition("=")
            if value in ("yes", "no"):
                self._settings[key] = value == "yes"
            else:
                self._settings[key] = int(value)

    def _do_learners(self, *nodes: str) -> None:
        self._learners = [int(node) for node in nodes]

    def _do_log(self, node: str, *terms: str) -> None:
        self._logs[int(node)] = make_log(*map(int, terms))

    def _do_term(self, term: str, *nodes: str) -> None:
        for node in map(int, nodes):
            self._hard_states[node] = HardState(int(term), 0, 0)

    # Time, requests and membership.

    def _do_tick(self, count: str = "1", *only: str) -> None:
        self.cluster.tick(int(count), only=[int(node) for node in only] or None)

    def _do_elect(self, node: str) -> None:
        """Elect this node. The transcript shows only the result."""
        self.cluster.elect(int(node))
        self.cluster.record_changes()
        steps = self.cluster.steps
        steps[:] = [step for step in steps if isinstance(step, Traced) and step.transition.event is Event.WON]

    def _do_campaign(self, node: str) -> None:
        self.cluster[int(node)].campaign()
        self.cluster.settle()

    def _do_propose(self, node: str, *payloads: str) -> None:
        self.cluster.propose(int(node), *(data.encode() for data in payloads))

    def _do_append(self, node: str, *payloads: str) -> None:
        """Propose, but do not deliver the messages yet."""
        self.cluster[int(node)].propose(*(data.encode() for data in payloads))

    def _do_read(self, node: str, *contexts: str) -> None:
        """Request these reads before the next Ready, so that they are confirmed as one batch."""
        peer = self.cluster[int(node)]
        for context in map(str.encode, contexts):
            peer.raw.read_index(context)
            self.cluster.oracle.on_read_requested(peer, context)
        self.cluster.settle()

    def _do_change(self, node: str, *changes: str) -> None:
        self.cluster.change(int(node), *changes)

    def _do_transfer(self, node: str, to: str) -> None:
        self.cluster[int(node)].raw.transfer_leadership(int(to))
        self.cluster.settle()

    def _do_add(self, node: str) -> None:
        self.cluster.add(int(node))

    def _do_snapshot(self, node: str, keep: str = "0") -> None:
        snapshot = self.cluster[int(node)].take_snapshot(int(keep))
        self.cluster.steps.append(Note(f"{node} has a snapshot up to {snapshot.index}@{snapshot.term}"))

    # The network.

    def _do_isolate(self, *nodes: str) -> None:
        self.cluster.isolate(*map(int, nodes))

    def _do_block(self, sender: str, receiver: str) -> None:
        self.cluster.block_link(int(sender), int(receiver))

    def _do_sever(self, source: str, other: str) -> None:
        """Partition two nodes in both directions."""
        self._do_block(source, other)
        self._do_block(other, source)

    def _do_mend(self, source: str, other: str) -> None:
        self.cluster.blocked_links -= {(int(source), int(other)), (int(other), int(source))}

    def _do_block_type(self, sender: str, receiver: str, *kinds: str) -> None:
        """Drop messages of these types in this direction. ``any`` matches every node."""
        for source in self._nodes(sender):
            for other in self._nodes(receiver):
                self._lost.setdefault((source, other), set()).update(kinds)
        self.cluster.should_drop = self._should_drop

    def _do_withhold(self, index: str, *nodes: str) -> None:
        """Drop every append that would replicate this entry to these nodes."""
        self._withheld.update(dict.fromkeys(map(int, nodes), int(index)))
        self.cluster.should_drop = self._should_drop

    def _should_drop(self, message: Message) -> bool:
        if message_type(message) in self._lost.get((message.sender, message.receiver), ()):
            return True
        if not isinstance(message, AppendEntries) or message.receiver not in self._withheld:
            return False
        reaches_index = message.prev_log_index + len(message.entries) >= self._withheld[message.receiver]
        log = self.cluster[message.receiver].raw.state.log
        return reaches_index and log.matches(message.prev_log_index, message.prev_log_term)

    def _nodes(self, node: str) -> list[NodeId]:
        return list(self.cluster.peers) if node == "any" else [int(node)]

    def _do_kill(self, node: str) -> None:
        """Crash a node and, unlike ``crash``, notify its peers that the process exited."""
        self.cluster.crash(int(node))
        for peer in self.cluster.peers.values():
            if peer.is_up:
                peer.raw.report_exited(int(node))
        self.cluster.settle()

    def _do_report_exited(self, node: str, peer: str) -> None:
        """Notify a node that a peer's process exited, whether or not it did."""
        self.cluster[int(node)].raw.report_exited(int(peer))
        self.cluster.settle()

    def _do_fail_snapshots(self, count: str) -> None:
        self.cluster.snapshot_failures = int(count)

    def _do_heal(self) -> None:
        self._lost.clear()
        self._withheld.clear()
        self.cluster.heal()

    def _do_deliver(self, count: str = "1") -> None:
        for _ in range(int(count)):
            self.cluster.deliver(0)

    def _do_manual(self) -> None:
        """Switch to manual delivery: messages stay in flight until ``step``, ``arrive`` or ``drop``."""
        self.cluster.delivers = False

    def _do_step(self) -> None:
        """Deliver the oldest message, or tick until a timer fires if there is none."""
        cluster = self.cluster
        if numbers := list(cluster.in_flight()):
            cluster.resolve_message(numbers[0])
            return
        for _ in range(2 * cluster[1].config.election_ticks):
            cluster.tick()
            if cluster.steps or cluster.in_flight():
                return

    def _do_arrive(self, number: str) -> None:
        """Deliver one message. Messages are numbered from 1 in send order."""
        self.cluster.resolve_message(int(number))

    def _do_drop(self, number: str) -> None:
        self.cluster.resolve_message(int(number), lost=True)

    def _do_settle(self) -> None:
        self.cluster.settle()

    # Disks.

    def _do_crash(self, *nodes: str) -> None:
        self.cluster.crash(*map(int, nodes))

    def _do_restart(self, *nodes: str) -> None:
        self.cluster.restart(*map(int, nodes))
        self.cluster.settle()

    def _do_lose_from(self, index: str, node: str) -> None:
        """Truncate a stopped node's on-disk log at this index."""
        self.cluster[int(node)].disk.lose_from(int(index))

    def _do_slow(self, *nodes: str) -> None:
        """Hold these nodes' writes until ``persist``."""
        for node in map(int, nodes):
            self.cluster[node].auto_persist = False

    def _do_persist(self, node: str) -> None:
        """Complete this node's oldest pending write."""
        peer = self.cluster[int(node)]
        self.cluster.steps.append(Persisted(peer.id, peer.pending[0]))
        peer.persist()
        self.cluster.settle()

    # Output.

    def _do_show(self, *nodes: str) -> None:
        cluster = self.cluster
        for node in [int(node) for node in nodes] or list(cluster.peers):
            cluster.steps.append(Note(_format_peer(cluster[node])))

    def _do_progress(self, node: str) -> None:
        """Print each follower's replication progress."""
        for progress in self.cluster[int(node)].raw.status().progress:
            if progress.node != int(node):
                line = f"{progress.node}: {progress.state}, match {progress.match_index}, next {progress.next_index}"
                if progress.inflight_messages:
                    line += f", {progress.inflight_messages} in flight"
                if progress.state == ProgressState.SNAPSHOT.value:
                    line += f", snapshot up to {progress.pending_snapshot}"
                self.cluster.steps.append(Note(line))


def _format_peer(peer: Peer) -> str:
    if not peer.is_up:
        return f"{peer.id}: down"
    status = peer.raw.status()
    role = status.role if status.role is not Role.FOLLOWER else f"follower of {status.leader or 'none'}"
    terms = " ".join(map(str, peer.terms)) or "nothing"
    start = f" from {status.first_index} on" if status.first_index > 1 else ""
    return f"{peer.id}: {role} in term {status.term}, commit {status.commit}, terms{start}: {terms}"


def command_lines(text: str) -> Iterator[str]:
    """Return a scenario's lines without the indented effects."""
    return (line for line in text.splitlines() if not line.startswith(INDENT))


def transcript(text: str) -> str:
    """Run a scenario and return each command followed by its effects."""
    interpreter = Interpreter()
    lines: list[str] = []
    for line in command_lines(text):
        lines.append(line)
        if line and not line.startswith("#"):
            lines += [INDENT + effect for effect in interpreter.run(line)]
    return "\n".join(lines) + "\n"


def main(files: Sequence[str]) -> None:
    """Print the transcripts."""
    for file in files:
        print(transcript(Path(file).read_text(encoding="utf-8")), end="")


if __name__ == "__main__":
    main(sys.argv[1:])

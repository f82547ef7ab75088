"""Runs commands in the scenarios' interpreter, one event at a time, and makes a frame after each event."""

import inspect
import shlex
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from types import CodeType, FrameType

from docs.lab.address import COMMAND, MAX_STEPS, Refused
from docs.lab.frames import node_of, packet_of, properties_of, tables_of
from docs.lab.lessons import RULES, Lesson
from docs.lab.sentences import FAULTS_SECTION, SECTIONS, Observed, sentence_of
from docs.lab.shapes import Frame, Function
from raftd.raft.types import InvariantViolation
from tests.raftd.raft.recording import Arrived, Step, Traced
from tests.raftd.raft.scenario import Interpreter
from tests.verification.mutants.catalogue import MUTANTS
from tests.verification.mutants.in_memory import patched, patched_source
from tests.verification.mutants.mutant import Edit

MAX_ENTRIES = 60
MAX_MESSAGES = 60
REQUESTS = ("submit", "propose", "campaign", "read", "snapshot", "change")
"""The commands whose first word is a running node that has to act."""


class Run:
    """A cluster, and its frames so far. `known` are the first frames, if an earlier run has made them."""

    def __init__(self, lesson: Lesson, off: tuple[str, ...], known: list[Frame]) -> None:
        names = [RULES[rule].mutant for rule in off]
        self._edits = tuple(edit for mutant in MUTANTS if mutant.name in names for edit in mutant.edits)
        self._known = known
        self._interpreter = Interpreter()
        for command in [*lesson.setup, "manual"]:
            self._interpreter.run(command)
        self._cluster = self._interpreter.cluster
        self._cluster.oracle.keep_going = True
        self.frames = [self._frame()]
        self.narrations = [""]
        """One for each frame that belongs to the lesson."""

    def play(self, lesson: Lesson) -> Iterator[None]:
        """Run a lesson, and yield before each step. The messages that a command would deliver become steps, too."""
        is_manual = "manual" in lesson.setup
        for command, narration in zip(lesson.commands, lesson.narrations, strict=True):
            pending = _single_commands(command)
            self._cluster.is_unsettled = command == "settle"
            while not self.frames[-1].stopped:
                delivers = not is_manual and self._cluster.is_unsettled and self._cluster.in_flight()
                if not delivers and not pending:
                    break
                yield
                self._step(deque(["step"]) if delivers else pending)
                self.narrations.append(narration)

    def do(self, command: str) -> None:
        """Run a command of a student or of an address. If it raises ``Refused``, nothing has changed."""
        if not COMMAND.fullmatch(command):
            raise Refused(f"{command[:30]!r} is not a command of the lab.")
        name, *words = command.split()
        if problem := self._limit(name) or self._obstacle(name, words):
            raise Refused(problem)
        if name == "submit":
            command = f"propose {words[0]} '{self._next_entry(int(words[0]))}'"
        elif name == "read":
            command += f" step-{len(self.frames)}"
        elif name == "change" and int(words[1]) > 0 and int(words[1]) not in self._cluster.peers:
            self._interpreter.run(f"add {words[1]}")
        self._step(deque([command]))

    def _limit(self, name: str) -> str:
        last = self.frames[-1]
        if last.stopped:
            return "The core has stopped. Go back to an earlier step."
        if len(self.frames) > MAX_STEPS:
            return f"The lab keeps at most {MAX_STEPS} steps. Go back, or start again."
        if name in REQUESTS and len(last.messages) >= MAX_MESSAGES:
            return f"{len(last.messages)} messages are on their way. Let some of them arrive first."
        if name in REQUESTS and any(node.snapshot + len(node.log) >= MAX_ENTRIES for node in last.nodes):
            return f"A log has reached the lab's limit of {MAX_ENTRIES} entries. Go back, or start again."
        return ""

    def _obstacle(self, name: str, words: list[str]) -> str:
        if name in ("arrive", "drop"):
            return (
                "" if int(words[0]) in self._cluster.in_flight() else f"Message {words[0]} is not on its way."
            )
        for node in filter(str.isdigit, words):
            peer = self._cluster.peers.get(int(node))
            if peer is None:
                return f"There is no node S{node}."
            if name == "restart" and peer.is_up:
                return f"S{node} is running. Crash it first."
            if name in ("crash", *REQUESTS) and not peer.is_up:
                return f"S{node} is down. Restart it first."
            if name == "snapshot" and not peer.can_snapshot():
                return f"S{node} has applied nothing new for a snapshot. Let it apply an entry first."
        return (
            "A link needs two different nodes." if name in ("sever", "mend") and words[0] == words[1] else ""
        )

    def _next_entry(self, node: int) -> str:
        """Return an Occupy if the node's whole log leaves a worker free, and a Vacate if not."""
        peer = self._cluster[node]
        executing, free = tables_of([*peer.disk.content, *peer.disk.entries.held])
        if not free:
            return "Vacate {} {}".format(*next(iter(executing.items())))
        count = sum(command.count("Occupy") for command, _ in self._interpreter.steps)
        return f"Occupy t{count + 1} {free[0]}"

    def _step(self, pending: deque[str]) -> None:
        if len(self.frames) < len(self._known):
            self._run(pending)
            self.frames.append(self._known[len(self.frames)])
            return
        words = shlex.split(pending[0])
        before = self.frames[-1]
        with _calls_of_the_core() as called:
            steps, stopped = self._run(pending)
        frame = self._frame(stopped)
        if steps and isinstance(steps[0], Arrived):
            frame.message = next(packet for packet in before.messages if packet not in frame.messages)
            frame.lost = steps[0].lost
        frame.actor = _actor(words, frame, steps)
        handler = next((name for name in SECTIONS if name in called), None)
        frame.section = SECTIONS[handler] if handler else FAULTS_SECTION
        frame.function = _function(handler, called[handler].co_firstlineno, self._edits) if handler else None
        frame.sentence = sentence_of(Observed(words, before, frame, steps, called))
        self.frames.append(frame)

    def _run(self, pending: deque[str]) -> tuple[list[Step], str]:
        """Run commands until one has an effect. Return its steps, and the core's error if there is one."""
        steps: list[Step] = []
        sent_count = self._cluster.sent_count
        try:
            with patched(self._edits):
                while pending and not steps and self._cluster.sent_count == sent_count:
                    self._interpreter.run(pending.popleft())
                    _, steps = self._interpreter.steps[-1]
        except (InvariantViolation, AssertionError) as error:
            return self._cluster.steps, f"The lab stops here, because a node has noticed the damage: {error}"
        return steps, ""

    def _frame(self, stopped: str = "") -> Frame:
        cluster = self._cluster
        return Frame(
            sentence="The cluster is ready: take a step, or choose an action.",
            section="Paper §5.1",
            function=None,
            actor=0,
            message=None,
            lost=False,
            nodes=[node_of(cluster[node]) for node in sorted(cluster.peers)],
            messages=[packet_of(number, message) for number, message in cluster.in_flight().items()],
            cuts=sorted(cluster.cuts),
            properties=properties_of(cluster),
            stopped=stopped,
        )


def _single_commands(command: str) -> deque[str]:
    match command.split():
        case ["tick", count, *nodes]:
            return deque([" ".join(["tick", "1", *nodes])] * int(count))
        case ["deliver", count]:
            return deque(["deliver"] * int(count))
        case ["show" | "progress" | "settle", *_]:
            return deque()
        case _:
            return deque([command])


def _actor(words: list[str], frame: Frame, steps: list[Step]) -> int:
    if frame.message:
        return 0 if frame.lost else frame.message.receiver
    if words[0] in ("crash", "restart", *REQUESTS):
        return int(words[1])
    nodes = [step.transition.node for step in steps if isinstance(step, Traced)]
    nodes += [packet.sender for packet in frame.messages if words[0] in ("step", "tick")]
    return nodes[0] if nodes else 0


@contextmanager
def _calls_of_the_core() -> Iterator[dict[str, CodeType]]:
    """Collect the functions of ``raftd.raft`` that run in the block, by names such as "leader.tick"."""
    called: dict[str, CodeType] = {}

    def note(frame: FrameType, event: str, argument: object) -> None:
        package, _, module = frame.f_globals.get("__name__", "").rpartition(".")
        if package == "raftd.raft":
            called[f"{module}.{frame.f_code.co_name}"] = frame.f_code

    previous = sys.gettrace()
    sys.settrace(note)
    try:
        yield called
    finally:
        sys.settrace(previous)


@cache
def _function(name: str, line: int, edits: tuple[Edit, ...]) -> Function:
    module, function = name.split(".")
    file = f"raftd/raft/{module}.py"
    lines = patched_source(file, edits).splitlines(keepends=True)
    return Function(function, file, line, "".join(inspect.getblock(lines[line - 1 :])))

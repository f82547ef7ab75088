"""The calls of the page (see ``shapes``). The address is the whole state; the frames are computed from it."""

from msgspec import json
from msgspec.structs import replace

from docs.lab.address import Address, Refused, number_of, parse_address, words_of
from docs.lab.lessons import LESSONS, RULES, Lesson
from docs.lab.run import Run
from docs.lab.shapes import Frame, View

# Raft as in the paper, without the thesis' pre-votes and checks of the quorum.
# A message has only one entry. Otherwise old entries always arrive with the new no-op, and figure 8 cannot happen.
FREE_PLAY = Lesson(
    "",
    "",
    "",
    "",
    [],
    ["voters 5 pre_vote=no check_quorum=no heartbeat_ticks=4 max_message_bytes=1 seed=1"],
    [],
    [],
)


class Lab:
    """The lab of one page."""

    def __init__(self) -> None:
        self._open("")

    def catalogue(self) -> str:
        """Return the lessons and the rules as JSON."""
        return json.encode({"lessons": list(LESSONS.values()), "rules": list(RULES.values())}).decode()

    def call(self, name: str, argument: str = "") -> str:
        """Run a call of the page, and return a ``View`` as JSON."""
        calls = {"open": self._open, "go": self._go, "next": self._next, "do": self._do, "off": self._off}
        error = ""
        try:
            calls[name](argument)
        except Refused as refusal:
            error = f"This link cannot be opened. {refusal}" if name == "open" else str(refusal)
        address, run = self._address, self._run
        view = View(
            error=error,
            address=str(address),
            position=address.position,
            length=len(run.frames) - 1,
            off=list(_rules_off(address)),
            lesson=address.lesson,
            narration=run.narrations[address.position] if address.position < len(run.narrations) else "",
            finished=address.lesson_steps is None and 0 < address.position == len(run.narrations) - 1,
            frame=run.frames[address.position],
        )
        return json.encode(view).decode()

    def _open(self, text: str) -> None:
        address = parse_address(text)
        run = _replay(address, [])
        if (address.lesson_steps or 0) >= len(run.narrations):
            raise Refused(f"Its lesson has no step {address.lesson_steps}.")
        self._show(address, run)

    def _go(self, position: str) -> None:
        self._show(replace(self._address, position=number_of(position)), self._run)

    def _next(self, _: str) -> None:
        if self._address.position + 1 < len(self._run.frames):
            self._go(str(self._address.position + 1))
        else:
            self._do("step")

    def _do(self, command: str) -> None:
        address, run = self._address, self._run
        if address.position + 1 < len(run.frames):
            own_steps = address.position + 1 - len(run.narrations)
            if own_steps < 0:
                address = replace(address, lesson_steps=address.position)
            address = replace(address, commands=address.commands[: max(own_steps, 0)])
            run = _replay(address, run.frames[: address.position + 1])
        run.do(command)
        self._show(
            replace(address, commands=(*address.commands, command), position=address.position + 1), run
        )

    def _off(self, rules: str) -> None:
        address = replace(self._address, off=words_of(rules), commands=())
        run = _replay(address, [])
        if address.lesson_steps is not None:  # the lesson can be shorter under these rules
            address = replace(address, lesson_steps=len(run.narrations) - 1)
        problem = ""
        try:
            for command in self._address.commands:
                run.do(command)
        except Refused as refusal:  # for example, the message to lose is not sent under these rules
            problem = str(refusal)
        last = len(run.frames) - 1
        was_at_end = 0 < address.position == len(self._run.frames) - 1
        position = last if was_at_end else min(address.position, last)
        commands = self._address.commands[: len(run.frames) - len(run.narrations)]
        self._show(replace(address, commands=commands, position=position), run)
        if problem:
            raise Refused(f"With these rules, your steps end at step {last}. {problem}")

    def _show(self, address: Address, run: Run) -> None:
        if address.position >= len(run.frames):
            raise Refused(f"There is no step {address.position}: the last one is {len(run.frames) - 1}.")
        self._address, self._run = address, run


def _rules_off(address: Address) -> tuple[str, ...]:
    return tuple(LESSONS.get(address.lesson, FREE_PLAY).off) if address.off is None else address.off


def _replay(address: Address, known: list[Frame]) -> Run:
    if address.lesson and address.lesson not in LESSONS:
        raise Refused(f"There is no lesson {address.lesson[:30]!r}. The lessons are: {', '.join(LESSONS)}.")
    for rule in _rules_off(address):
        if rule not in RULES:
            raise Refused(f"There is no rule {rule[:30]!r}. The rules are: {', '.join(RULES)}.")
    lesson = LESSONS.get(address.lesson, FREE_PLAY)
    run = Run(lesson, _rules_off(address), known)
    for done, _ in enumerate(run.play(lesson)):
        if done == address.lesson_steps:
            break
    for command in address.commands:
        run.do(command)
    return run

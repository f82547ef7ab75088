"""The API that the front end calls (see ``schema``). All frames are derived from the URL fragment by replay."""

from msgspec import json
from msgspec.structs import replace

from docs.lab.fragment import Fragment, InvalidInput, parse_fragment, parse_number, split_list
from docs.lab.lessons import LESSONS, RULES, Lesson
from docs.lab.run import Run
from docs.lab.schema import Frame, View

HISTORY_STEPS = 5

# Raft as in the paper, without the thesis's PreVote and CheckQuorum. Each AppendEntries carries at most one entry:
# otherwise entries from earlier terms would always arrive with the new no-op, and Figure 8 could not occur.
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
    """The lab session in one browser tab."""

    def __init__(self) -> None:
        self._open("")

    def catalogue(self) -> str:
        """Return the lessons and the rules as JSON."""
        return json.encode({"lessons": list(LESSONS.values()), "rules": list(RULES.values())}).decode()

    def call(self, name: str, argument: str = "") -> str:
        """Handle a front-end request and return a ``View`` as JSON."""
        calls = {
            "open": self._open,
            "go": self._go,
            "next": self._next,
            "do": self._do,
            "off": self._off,
            "resume": self._resume,
        }
        error = ""
        try:
            calls[name](argument)
        except InvalidInput as rejection:
            error = f"This link cannot be opened. {rejection}" if name == "open" else str(rejection)
        fragment, run = self._fragment, self._run
        view = View(
            error=error,
            fragment=str(fragment),
            position=fragment.position,
            length=len(run.frames) - 1,
            off=list(_disabled_rules(fragment)),
            lesson=fragment.lesson,
            narration=run.narrations[fragment.position] if fragment.position < len(run.narrations) else "",
            finished=fragment.lesson_steps is None and 0 < fragment.position == len(run.narrations) - 1,
            diverged=bool(fragment.lesson) and (fragment.lesson_steps is not None or bool(fragment.commands)),
            history=[frame.sentence for frame in run.frames[1 : fragment.position][-HISTORY_STEPS:]],
            frame=run.frames[fragment.position],
        )
        return json.encode(view).decode()

    def _open(self, text: str) -> None:
        fragment = parse_fragment(text)
        run = _replay(fragment, [])
        if (fragment.lesson_steps or 0) >= len(run.narrations):
            raise InvalidInput(f"Its lesson has no step {fragment.lesson_steps}.")
        self._show(fragment, run)

    def _go(self, position: str) -> None:
        self._show(replace(self._fragment, position=parse_number(position)), self._run)

    def _next(self, _: str) -> None:
        if self._fragment.position + 1 < len(self._run.frames):
            self._go(str(self._fragment.position + 1))
        else:
            self._do("step")

    def _do(self, command: str) -> None:
        fragment, run = self._fragment, self._run
        if fragment.position + 1 < len(run.frames):
            student_steps = fragment.position + 1 - len(run.narrations)
            if student_steps < 0:
                fragment = replace(fragment, lesson_steps=fragment.position)
            fragment = replace(fragment, commands=fragment.commands[: max(student_steps, 0)])
            run = _replay(fragment, run.frames[: fragment.position + 1])
        run.do(command)
        self._show(
            replace(fragment, commands=(*fragment.commands, command), position=fragment.position + 1), run
        )

    def _resume(self, _: str) -> None:
        position = min(self._fragment.position, len(self._run.narrations) - 1)
        fragment = replace(self._fragment, lesson_steps=None, commands=(), position=position)
        self._show(fragment, _replay(fragment, self._run.frames[: position + 1]))

    def _off(self, rules: str) -> None:
        fragment = replace(self._fragment, off=split_list(rules), commands=())
        run = _replay(fragment, [])
        if fragment.lesson_steps is not None:  # the lesson can be shorter under these rules
            fragment = replace(fragment, lesson_steps=len(run.narrations) - 1)
        problem = ""
        try:
            for command in self._fragment.commands:
                run.do(command)
        except InvalidInput as rejection:  # for example, a dropped message is never sent under these rules
            problem = str(rejection)
        last = len(run.frames) - 1
        was_at_end = 0 < fragment.position == len(self._run.frames) - 1
        position = last if was_at_end else min(fragment.position, last)
        commands = self._fragment.commands[: len(run.frames) - len(run.narrations)]
        self._show(replace(fragment, commands=commands, position=position), run)
        if problem:
            raise InvalidInput(
                f"With these rules, your actions can only be replayed up to step {last}. {problem}"
            )

    def _show(self, fragment: Fragment, run: Run) -> None:
        if fragment.position >= len(run.frames):
            raise InvalidInput(
                f"There is no step {fragment.position}: the last one is {len(run.frames) - 1}."
            )
        self._fragment, self._run = fragment, run


def _disabled_rules(fragment: Fragment) -> tuple[str, ...]:
    return tuple(LESSONS.get(fragment.lesson, FREE_PLAY).off) if fragment.off is None else fragment.off


def _replay(fragment: Fragment, cached: list[Frame]) -> Run:
    if fragment.lesson and fragment.lesson not in LESSONS:
        raise InvalidInput(
            f"There is no lesson {fragment.lesson[:30]!r}. The lessons are: {', '.join(LESSONS)}."
        )
    for rule in _disabled_rules(fragment):
        if rule not in RULES:
            raise InvalidInput(f"There is no rule {rule[:30]!r}. The rules are: {', '.join(RULES)}.")
    lesson = LESSONS.get(fragment.lesson, FREE_PLAY)
    run = Run(lesson, _disabled_rules(fragment), cached)
    for done, _ in enumerate(run.play(lesson)):
        if done == fragment.lesson_steps:
            break
    for command in fragment.commands:
        run.do(command)
    return run

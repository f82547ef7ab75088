"""What the user of ``raftctl status --watch`` has selected and opened, and the bottom border that reflects it."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

from rich.text import Text

from raftctl.base.record import Record
from raftctl.client.models import TaskState
from raftctl.views.bindings import Access, Binding, Intent, Row
from raftctl.views.boxes import draw_border
from raftctl.views.style import BUSY_COLOUR
from raftctl.views.task_list import FAILURES


class Pane(StrEnum):
    """Scrollable text that replaces some panels. The values are titles."""

    OUTPUT = "Output"
    STACK = "Stack"
    HELP = "Keys"
    COMMANDS = "Commands"


class Command(Record):
    """A key's command, bound to the row that was selected when the key was pressed."""

    binding: Binding
    row: Row

    @property
    def args(self) -> tuple[str, ...]:
        """The arguments for ``raftctl``."""
        return tuple(arg.format(self.row.id) for arg in self.binding.command.split())


class UiState(Record):
    """The state that keys change.

    Attributes:
        selected: stays selected after its row disappears, so that a key never hits the row that took its place.
        position: its index within its panel when it was selected. If the row is gone, movement resumes there.
            In a task list without a selection, -1 asks for the last row.
        unconfirmed: the command that awaits confirmation.
        notice: a command's progress or result.
        parent: if a task list is open, the state that Esc restores. Its selected row opened the list.
        lists_failures: whether the list shows all failures instead, whatever `parent` has selected.
    """

    selected: Row | None = None
    position: int = 0
    pane: Pane | None = None
    unconfirmed: Command | None = None
    notice: str = ""
    has_keyboard: bool = True
    parent: UiState | None = None
    lists_failures: bool = False

    @property
    def list_source(self) -> Row | None:
        """The job or summary whose task list is open, possibly behind a pane."""
        if self.lists_failures:
            return FAILURES
        return self.parent.selected if self.parent else None

    def find_selected(self, rows: Sequence[Row]) -> int | None:
        """Return the selected row's index, or None if it is not among `rows`."""
        identity = self.selected and (self.selected.panel, self.selected.id)
        return next((index for index, row in enumerate(rows) if (row.panel, row.id) == identity), None)


def draw_footer(state: UiState, access: Access, width: int, task_states: set[TaskState]) -> Text:
    """Draw the bottom border: a question, a notice, or the keys for the selected row.

    Args:
        task_states: the states of the row's tasks; empty if unknown. Keys that apply to none of them are omitted, but
            still work, because the screen may be stale.
    """
    if not state.has_keyboard:
        return draw_border("╰╯", Text(), width, "Ctrl-C quits")
    if command := state.unconfirmed:
        question = f" {command.binding.label.capitalize()} {command.row.kind} {command.row.id}? y/n "
        details = f"{command.binding.caveat} ({command.row.title})".lstrip()
        return draw_border("╰╯", Text.assemble((question, "bold reverse"), " ", details), width)
    if state.notice:
        return draw_border("╰╯", Text(state.notice, "bold"), width)
    bindings = access.list_bindings(state.selected)
    if task_states:
        bindings = [binding for binding in bindings if task_states.intersection(binding.states)]
    if state.selected and state.selected.task_kind == "shell":  # a program has no Python stack
        bindings = [binding for binding in bindings if binding.intent is not Intent.STACK]
    keys = [Text(f"{state.selected.id}:", "bold")] if state.selected else []
    if not state.selected:
        keys.append(_render_key("/".join(bindings[0].keys), bindings[0].label))
    navigation = Intent.BACK if state.pane or state.parent else Intent.NEXT_PANEL
    keys += [
        _render_key(binding.keys[0], binding.label)
        for binding in bindings
        if binding.kind or binding.intent is navigation
    ]
    hints = [
        f"{binding.keys[0]} {binding.label}"
        for binding in bindings
        if binding.intent in (Intent.HELP, Intent.QUIT)
    ]
    hint = "  ".join(hints)
    while keys[1:] and Text("  ").join(keys).cell_len > width - len(f"╰─   {hint} ─╯"):
        keys.pop()
    return draw_border("╰╯", Text("  ").join(keys), width, hint)


def _render_key(key: str, label: str) -> Text:
    return Text.assemble((key, f"bold {BUSY_COLOUR}"), f" {label}")

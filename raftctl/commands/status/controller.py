"""Sans-I/O key handling for ``raftctl status --watch``: a key and the current rows yield a new state and an action."""

from collections.abc import Sequence
from typing import TypeAlias

from msgspec.structs import replace

from raftctl.base.record import Record
from raftctl.views.bindings import Access, Intent, Kind, Row
from raftctl.views.ui_state import Command, Pane, UiState

PAGE_ROWS = 10
_ALL_ROWS = 1_000_000
_STEPS = {"Up": -1, "Down": 1, "PgUp": -PAGE_ROWS, "PgDn": PAGE_ROWS, "Home": -_ALL_ROWS, "End": _ALL_ROWS}
_PANES = {Intent.OUTPUT: Pane.OUTPUT, Intent.STACK: Pane.STACK, Intent.HELP: Pane.HELP}


class Quit(Record):
    """Leave the screen."""


class LoadPane(Record):
    """Discard the previous pane's text, and load that of the new state's pane or task list, if it has one."""


class Scroll(Record):
    """Scroll the pane down, or up if `rows` is negative."""

    rows: int


Action: TypeAlias = Quit | LoadPane | Scroll | Command


def handle_key(
    state: UiState, key: str, rows: Sequence[Row], access: Access
) -> tuple[UiState, Action | None]:
    """Apply a key. While a question is shown, ``y`` confirms it and any other key only dismisses it.

    Args:
        rows: all selectable rows in screen order, including those that are scrolled out of view. If a task list
            is open, its loaded rows.
    """
    unconfirmed = state.unconfirmed
    state = replace(state, unconfirmed=None, notice="")
    if unconfirmed:
        return state, unconfirmed if key in ("y", "Y") else None
    if (index := state.find_selected(rows)) is not None:
        state = _select(state, rows, rows[index])  # its title and position may have changed
    binding = next((binding for binding in access.list_bindings(state.selected) if key in binding.keys), None)
    if binding is None:
        return state, None
    action: Action | None = None
    match binding.intent:
        case Intent.QUIT:
            action = Quit()
        case Intent.MOVE | Intent.NEXT_PANEL | Intent.BACK:
            state, action = _navigate(state, binding.intent, key, rows)
        case Intent.LIST:
            state, action = UiState(parent=replace(state, pane=None)), LoadPane()
        case Intent.FAILURES:
            state, action = UiState(parent=_find_overview(state), lists_failures=True), LoadPane()
        case Intent.RUN if state.selected and binding.is_destructive:
            state = replace(state, unconfirmed=Command(binding, state.selected))
        case Intent.RUN if state.selected:
            action = Command(binding, state.selected)
        case intent:
            state, action = replace(state, pane=_PANES[intent]), LoadPane()
    return state, action


def handle_loaded_list(state: UiState, rows: Sequence[Row], anchor_index: int) -> UiState:
    """Adapt the state to a task list's new rows. An existing selection never moves to another task."""
    if state.selected is None:
        return _select(state, rows, rows[anchor_index]) if rows else state
    index = state.find_selected(rows)
    return replace(state, position=anchor_index if index is None else index)


def _find_overview(state: UiState) -> UiState:
    return _find_overview(state.parent) if state.parent else replace(state, pane=None)


def _navigate(state: UiState, intent: Intent, key: str, rows: Sequence[Row]) -> tuple[UiState, Action | None]:
    action: Action | None = LoadPane()
    match intent:
        case Intent.MOVE if state.pane:
            action = Scroll(_STEPS[key])
        case Intent.MOVE if state.parent and key in ("Home", "End"):  # that row may not be loaded
            state = replace(state, selected=None, position=0 if key == "Home" else -1)
        case Intent.MOVE:
            state, action = _move(state, rows, _STEPS[key]), None
        case Intent.NEXT_PANEL if not state.parent:
            state = _select_next_panel(replace(state, pane=None), rows)
        case _ if state.pane:
            state = replace(state, pane=None)
        case _ if state.parent:
            state = state.parent
        case _:
            state, action = replace(state, selected=None), None
    return state, action


def _move(state: UiState, rows: Sequence[Row], step: int) -> UiState:
    """Move the selection, starting at the running tasks. Only single steps cross into another panel."""
    panel = _list_panel(rows, state.selected.panel if state.selected else Kind.TASK)
    index = state.find_selected(rows)
    if state.selected is None or not panel:
        candidates, index = panel or rows, 0
    elif abs(step) > 1:
        candidates, index = panel, state.position + step
    elif index is None:  # the next row has taken its position
        candidates, index = panel, state.position + min(step, 0)
    else:
        candidates, index = rows, index + step
    return _select(state, rows, candidates[min(max(index, 0), len(candidates) - 1)]) if candidates else state


def _select_next_panel(state: UiState, rows: Sequence[Row]) -> UiState:
    kinds = list(Kind)
    start = kinds.index(state.selected.panel) + 1 if state.selected else 0
    for kind in kinds[start:] + kinds[:start]:
        if panel := _list_panel(rows, kind):
            return _select(state, rows, panel[0])
    return state


def _select(state: UiState, rows: Sequence[Row], row: Row) -> UiState:
    return replace(state, selected=row, position=_list_panel(rows, row.panel).index(row))


def _list_panel(rows: Sequence[Row], kind: Kind) -> Sequence[Row]:
    return [row for row in rows if row.panel is kind]

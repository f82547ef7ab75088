"""Selection, confirmation and permissions in ``status --watch``.

The screen has three panels: the node n1, the tasks t1 to t300, and the job j1. Nothing is selected at first; Down then
selects t1, and Tab selects n1. The action keys depend on the selected row:

- node: k (kill), r (restart), p (partition), h (heal)
- task: l (logs pane), s (stack pane), c (cancel), R (retry)
- job: c (cancel), r (resume), p (pause), R (retry), Enter (task list)

A destructive action opens a prompt, which y confirms.
"""

from dataclasses import dataclass, field

import pytest

from raftctl.commands.status.controller import (
    PAGE_ROWS,
    Action,
    LoadPane,
    Scroll,
    handle_key,
    handle_loaded_list,
)
from raftctl.views.bindings import BINDINGS, Access, Kind, Row, format_help
from raftctl.views.task_list import FAILURES
from raftctl.views.ui_state import Command, UiState
from tests.support import ROOT

NODE = Row(Kind.NODE, "n1")
JOB = Row(Kind.JOB, "j1", owner="ada")
TASKS = [Row(Kind.TASK, f"t{number}", owner="ada") for number in range(1, 301)]
LOCAL = Access(role="operator", user="ada", local_nodes=frozenset({"n1"}), fault_injection=True)


@dataclass
class Driver:
    """Applies keys to a state, over rows that a test may change."""

    state: UiState = field(default_factory=UiState)
    access: Access = LOCAL
    rows: list[Row] = field(default_factory=lambda: [NODE, *TASKS, JOB])

    def load(self, rows: list[Row], anchor_index: int = 0) -> None:
        """Deliver the rows of a task list."""
        self.rows = rows
        self.state = handle_loaded_list(self.state, rows, anchor_index)

    def press(self, keys: str) -> list[Action | str]:
        """Press space-separated keys, and return their actions. Commands become their command lines."""
        actions: list[Action | str] = []
        for key in keys.split():
            self.state, action = handle_key(self.state, key, self.rows, self.access)
            if action is not None:
                actions.append(" ".join(action.args) if isinstance(action, Command) else action)
        return actions


@pytest.mark.parametrize(
    ("keys", "row"),
    [
        ("Down", TASKS[0]),
        ("Down PgDn Up", TASKS[PAGE_ROWS - 1]),
        ("Down End", TASKS[-1]),
        ("Down End Home", TASKS[0]),
        ("Down End Down Down", JOB),
        ("Down Up Up", NODE),
        ("Tab", NODE),
        ("Down Tab", JOB),
        ("Down Tab Tab", NODE),
        ("Down Esc", None),
        ("Down s Esc", TASKS[0]),  # Esc only closes the pane
    ],
)
def test_navigation_keys_move_selection(keys: str, row: Row | None) -> None:
    driver = Driver()
    driver.press(keys)
    assert driver.state.selected == row


def test_selection_follows_its_row() -> None:
    driver = Driver()
    driver.press("Down Down")  # selects t2
    # The tasks are reordered, and a node with the same id appears.
    driver.rows = [Row(Kind.NODE, "t2"), *reversed(TASKS)]
    assert driver.press("c y Down c y") == ["cancel t2", "cancel t1"]


@pytest.mark.parametrize(
    ("before", "after"),
    [pytest.param("", "c y", id="before-prompt"), pytest.param("c", "y", id="during-prompt")],
)
def test_action_targets_selected_row_after_it_disappears(before: str, after: str) -> None:
    driver = Driver()
    driver.press(f"Down Down {before}")
    driver.rows.remove(TASKS[1])
    assert driver.press(after) == ["cancel t2"]
    assert driver.press("Down c y") == ["cancel t3"]


@pytest.mark.parametrize(
    ("navigation", "key"),
    [
        pytest.param("Down", "c", id="cancel-task"),
        pytest.param("Down Tab", "c", id="cancel-job"),
        pytest.param("Down", "R", id="retry-task"),
        pytest.param("Down Tab", "R", id="retry-job"),
        pytest.param("Tab", "k", id="kill-node"),
        pytest.param("Tab", "r", id="restart-node"),
        pytest.param("Tab", "p", id="partition-node"),
    ],
)
def test_only_y_confirms_a_destructive_key(navigation: str, key: str) -> None:
    driver = Driver()
    driver.press(navigation)

    # Any other key dismisses the prompt, so the y after it has nothing to confirm.
    for response in ("n", "Enter", "Esc", "Down", key):
        assert driver.press(f"{key} {response} y") == []
    assert len(driver.press(f"{key} y y")) == 1


def test_escape_closes_one_level_and_restores_its_selection() -> None:
    driver = Driver()
    driver.press("Down Tab Enter")
    driver.load(TASKS)
    assert driver.press("Down Enter Esc R y")[-1] == "retry t2"
    assert driver.press("Esc R y")[-1] == "retry j1"


def test_reloaded_list_never_moves_the_selection() -> None:
    driver = Driver()
    driver.press("Down Tab Enter")
    assert driver.press("R y") == []  # nothing is loaded yet
    driver.load(TASKS)
    driver.load(TASKS[1:])
    assert driver.press("R y Down R y") == ["retry t1", "retry t2"]


def test_arrows_scroll_an_open_pane_and_keep_its_task() -> None:
    assert Driver().press("Down s Down c y") == [LoadPane(), Scroll(1), "cancel t1"]


@pytest.mark.parametrize(
    ("access", "node_keys", "task_keys", "job_keys"),
    [
        pytest.param(LOCAL, "krph", "lsc", "crp", id="local-operator"),
        pytest.param(
            Access("operator", "bob", local_nodes=frozenset({"n1"})),
            "kr",
            "lsc",
            "crp",
            id="no-fault-injection",
        ),
        pytest.param(
            Access("operator", "bob", local_nodes=frozenset({"n2"}), fault_injection=True),
            "",
            "lsc",
            "crp",
            id="remote-node",
        ),
        pytest.param(
            Access("operator", "bob", frozenset({"n1"}), fault_injection=True, uses_ssh=True),
            "r",
            "lsc",
            "crp",
            id="ssh",
        ),
        pytest.param(Access("submitter", "ada"), "", "lsc", "crp", id="owner"),
        pytest.param(Access("submitter", "bob"), "", "", "", id="other-submitter"),
        pytest.param(Access("viewer", "ada"), "", "l", "", id="viewer"),
    ],
)
def test_keys_depend_on_role_owner_and_cluster(
    access: Access, node_keys: str, task_keys: str, job_keys: str
) -> None:
    action_keys = "lsckrph"

    def enabled_keys(row: Row) -> str:
        """Return the keys that trigger an action while the row is selected."""
        enabled = ""
        for key in action_keys:
            driver = Driver(UiState(selected=row), access)
            if driver.press(f"{key} y"):
                enabled += key
        return enabled

    assert enabled_keys(NODE) == node_keys
    assert enabled_keys(TASKS[0]) == task_keys
    assert enabled_keys(JOB) == job_keys


def test_help_lists_only_permitted_commands() -> None:
    assert all(binding.usage in format_help(LOCAL) for binding in BINDINGS)
    assert format_help(Access("viewer")).count("raftctl") == 1  # only `raftctl logs`


def test_docs_contain_the_key_table() -> None:
    rows = []
    for binding in BINDINGS:
        keys = ", ".join(f"`{key}`" for key in binding.keys)
        label = f"{binding.label} (asks first)" if binding.is_destructive else binding.label
        command = f"`raftctl {binding.usage}`" if binding.command else ""
        rows.append(f"| {binding.kind or ''} | {keys} | {label} | {command} | {binding.permission} |\n")
    table = "".join(rows)
    assert f"---|\n{table}\n" in (ROOT / "docs/deployment/monitoring.md").read_text("utf-8"), table


@pytest.mark.parametrize("keys", ["", "?", "Enter", "f f"])
def test_failures_open_from_anywhere_and_return_to_the_overview(keys: str) -> None:
    driver = Driver(UiState(JOB))
    driver.press(f"{keys} f")
    assert driver.state.list_source == FAILURES
    driver.press("Esc")
    assert driver.state == UiState(JOB)

"""Truncated titles keep the values that tell an array's tasks apart."""

from itertools import product

import pytest
from msgspec.structs import replace
from rich.cells import cell_len

from raftctl.client import models as m
from raftctl.views import status, tasks
from raftctl.views.titles import elide, fit_titles, label_tasks
from tests.raftctl.views.samples import NOW, make_task, make_view, render_text

NAMES = ("learning_rate", "optimizer", "batch_size")
SWEEP = [tuple(map(m.Value, NAMES, row)) for row in product(["0.001"], ["adamw", "sgd"], ["64", "128"])]
COMMAND = "python train.py --config configs/base.yaml --data data/train.bin --and-so-on"
TITLES = [f"{COMMAND} {' '.join(value.text for value in row)}" for row in SWEEP]


@pytest.mark.parametrize(
    ("width", "expected"),
    [
        (100, f"{COMMAND} 0.001 adamw 128"),
        (60, "python t… learning_rate=0.001 optimizer=adamw batch_size=128"),
        (36, "python tr… lr=0.001 opt=adamw bs=128"),
        (25, "lr=0.001 opt=adamw bs=128"),
        (18, "opt=adamw bs=128"),
        (10, "adamw 128"),
    ],
)
def test_title_yields_to_ever_shorter_labels(width: int, expected: str) -> None:
    assert fit_titles(TITLES, SWEEP, width)[1] == expected


def test_paths_are_reduced_to_the_part_that_differs() -> None:
    paths = [f"data/samples/{name}/reads/all.fastq.gz" for name in ("liver", "lung")]
    values = [(m.Value("", path),) for path in paths]
    assert fit_titles([f"gzip {path}" for path in paths], values, 12) == ["gzip …liver…", "gzip …lung…"]


def test_csv_rows_with_the_same_first_cell_get_more_cells() -> None:
    def make_row(rate: str, depth: str) -> tuple[m.Value, ...]:
        return m.Value("lr", rate), m.Value("seed", "1", zipped=True), m.Value("depth", depth, zipped=True)

    assert label_tasks([make_row("0.1", "2"), make_row("0.2", "3")]) == ["0.1", "0.2"]
    rows = [make_row("0.1", "2"), make_row("0.1", "3")]
    assert fit_titles(["fit 0.1"] * 2, rows, 40) == ["fit lr=0.1 depth=2", "fit lr=0.1 depth=3"]


@pytest.mark.parametrize("width", range(1, 30))
def test_titles_never_exceed_the_width(width: int) -> None:
    values = [(m.Value("名", "漢字\n" * 9), m.Value("", "")), (), (m.Value("", "123456"),)]
    for title in fit_titles(["漢\x1b" * 20] * 3, values, width):
        assert cell_len(title) <= width
        assert title.isprintable()


def test_long_text_is_cut_between_words() -> None:
    assert elide("Epoch 3: 45% 450/1000 [00:12<00:15, loss=0.123]", 30) == "Epoch 3: 45% … loss=0.123]"


def test_task_list_and_status_tell_a_sweep_apart_at_80_columns() -> None:
    task, view = make_task(1, m.TaskState.PENDING), make_view()
    pairs = list(zip(TITLES, SWEEP, strict=True))
    listed = [replace(task, title=title, values=values) for title, values in pairs]
    assert len({line.plain for line in tasks.render_rows(listed, NOW, 80)}) == len(SWEEP)

    row = view.status.executing[0]
    rows = tuple(
        replace(row, task_id=f"t{n}", task=title, _values=values) for n, (title, values) in enumerate(pairs)
    )
    section = status.render_executing(
        replace(view, status=replace(view.status, executing=rows)), status.Details()
    )
    assert render_text(section).endswith("lr=0.001 opt=sgd bs=128")


@pytest.mark.parametrize(
    ("width", "start"), [(70, "attempt 2: sweep learning"), (57, "sweep learning"), (33, "sweep lr")]
)
def test_attempt_number_is_shown_whole_or_not_at_all(width: int, start: str) -> None:
    view = make_view()
    title = "sweep learning_rate=0.001 optimizer=adamw batch_size=64"
    row = replace(view.status.executing[0], task=title, _values=SWEEP[0], attempt=2)
    section = status.render_executing(
        replace(view, status=replace(view.status, executing=(row,))), status.Details()
    )
    assert section.fitters["TASK"](width)[0].plain.startswith(start)

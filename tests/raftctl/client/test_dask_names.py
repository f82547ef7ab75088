"""Hints for users who try Dask's API."""

import re
from pathlib import Path

import pytest

import raftctl
from raftctl.base.dask_names import DASK_EQUIVALENTS
from tests.raftctl.harness.cluster import ThreadedCluster

CHEAT_SHEET = Path(__file__).parents[3] / "docs/getting-started/cheat-sheet.md"


def test_equivalents_match_the_cheat_sheet() -> None:
    rows = [line.split("|") for line in CHEAT_SHEET.read_text().splitlines() if line.startswith("|")]
    for name, equivalent in DASK_EQUIVALENTS.items():
        assert any(name in row[1] and equivalent in row[-2] for row in rows), name


def test_hasattr_is_false_for_dask_names() -> None:
    assert not any(hasattr(raftctl, name) for name in DASK_EQUIVALENTS)


@pytest.mark.parametrize(
    ("statement", "error", "hint"),
    [
        ("raftctl.as_completed", AttributeError, "client.as_completed(futures)"),
        ("raftctl.fire_and_forget", AttributeError, "client.enqueue"),
        ("raftctl.LocalCluster(n_workers=3)", TypeError, "nodes=3"),
        ("client.scatter", AttributeError, "initializer=load"),
        ("client.with_options(resources={})", TypeError, "gpus=1"),
        ("client.with_options(initializer=print)", TypeError, "functools.cache"),
        ("client.submit(pow, 2, exp=3, retries=2)", TypeError, "with_options(retries=2).call(pow, 2, exp=3)"),
        ("client.submit(dict, value='secret')", TypeError, "try: call(dict, value=...)"),
    ],
)
@pytest.mark.ci
def test_error_names_the_equivalent(
    cluster: ThreadedCluster, statement: str, error: type[Exception], hint: str
) -> None:
    with raftctl.Client(cluster.endpoints) as client, pytest.raises(error, match=re.escape(hint)):
        exec(statement, {"raftctl": raftctl, "client": client})

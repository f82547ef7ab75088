"""Main-module definitions keep their annotations and behaviour, as in a process pool.

The cases are source code with ``check_*`` functions, keyed by the minimum Python version. The program submits each
function, and prints one line with its name and its result or exception.
"""

import os
import sys
from dataclasses import replace

import pytest

from tests.e2e.differential.definitions import STANDARD, THIRD_PARTY, build_program
from tests.e2e.differential.process_pool import POOL
from tests.support.process_cluster import ProcessCluster

LIBRARIES = [pytest.mark.check("libraries"), pytest.mark.requires(modules=["attrs", "pydantic"])]


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"], ids=["default", "strings"])
@pytest.mark.parametrize(
    "cases",
    [pytest.param(STANDARD, id="standard"), pytest.param(THIRD_PARTY, id="third-party", marks=LIBRARIES)],
)
def test_definitions_match_process_pool(
    cluster: ProcessCluster, cases: dict[tuple[int, int], str], header: str
) -> None:
    python_path = os.pathsep.join(sys.path)  # includes the libraries that scripts/nightly installs
    pool = replace(
        POOL,
        command=("env", f"PYTHONPATH={python_path}", *POOL.command),
        reference_prelude=header + POOL.reference_prelude,
        cluster_prelude=header + POOL.cluster_prelude,
    )

    expected, actual = pool.run_both(cluster, build_program(cases))
    assert expected.exit_code == 0, expected.stderr + actual.stderr
    assert actual.exit_code == 0, expected.stderr + actual.stderr
    assert "Error(" not in expected.stdout  # a broken case would raise the same exception in both runs

    pairs = zip(expected.stdout.splitlines(), actual.stdout.splitlines(), strict=True)
    differences = {f"pool:    {left}\ncluster: {right}" for left, right in pairs if left != right}
    assert not differences, "\n".join(sorted(differences))

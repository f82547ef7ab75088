"""The import contract between raftctl and raftd."""

from itertools import pairwise

import pytest
from grimp import ImportGraph

from scripts.lib.import_allowlist import AllowlistContract


@pytest.mark.parametrize(
    ("chain", "is_allowed"),
    [
        pytest.param(("raftctl.cli", "raftd.spec.arrays"), True, id="listed package"),
        pytest.param(("raftctl.cli", "raftd.new.module"), False, id="unlisted package"),
        pytest.param(("raftctl.cli", "raftd.spec.arrays", "raftd.new"), False, id="indirect import"),
    ],
)
def test_unlisted_packages_are_forbidden(chain: tuple[str, ...], is_allowed: bool) -> None:
    graph = ImportGraph()
    for package in ("raftctl", "raftd", "raftd.spec", "raftd.new"):
        graph.add_module(package)
    for importer, imported in pairwise(chain):
        graph.add_import(importer=importer, imported=imported)

    options = {"source": "raftctl", "target": "raftd", "allowed": ["spec"]}
    contract = AllowlistContract(name="test", session_options={}, contract_options=options)
    assert contract.check(graph, verbose=False).kept == is_allowed

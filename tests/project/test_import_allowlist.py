"""The import contract between raftctl and raftd."""

from itertools import pairwise

import pytest
from grimp import ImportGraph

from scripts.lib.import_allowlist import AllowlistContract


@pytest.mark.parametrize(
    ("chain", "is_allowed"),
    [
        (("raftctl.cli", "raftd.spec.arrays"), True),
        (("raftctl.cli", "raftd.new.module"), False),
        (("raftctl.cli", "raftd.spec.arrays", "raftd.new"), False),
    ],
)
def test_unlisted_packages_are_forbidden(chain: tuple[str, ...], is_allowed: bool) -> None:
    graph = ImportGraph()
    for package in ("raftctl", "raftd", "raftd.spec", "raftd.new"):
        graph.add_module(package)
    for importer, imported in pairwise(chain):
        graph.add_import(importer=importer, imported=imported)
    contract = AllowlistContract("test", {}, {"source": "raftctl", "target": "raftd", "allowed": ["spec"]})
    assert contract.check(graph, verbose=False).kept == is_allowed

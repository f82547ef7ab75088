"""Compares the states of members that run different versions, which the consistency check does not.

`add_digest_log` patches a source tree, so that its members log a version-independent digest at each consistency check.
"""

from __future__ import annotations

import re
import shutil
from collections import defaultdict
from pathlib import Path

from raftctl.discovery.cluster_paths import LOG
from tests.support.process_cluster import ProcessCluster
from tests.verification.mutants.mutant import Edit, Mutant, apply

HASHER_FILE = "tests/compatibility/log_corpus.py"

_LOG_DIGEST = """
def log_digest(state):
    import json, logging, pkgutil

    schema = json.loads(pkgutil.get_data("raftd.scheduler.state", "formats/{format}.json"))
    digests = StateHasher(schema).digests(state_tables(state))
    facts = [name + "=" + digest.hex() for name, digest in digests.items()]
    facts.append("finished_bytes=%d" % state.indexes.finished_sizes.size_bytes)
    facts.append("retrying=%s" % bool(state.retries))
    logging.getLogger(__name__).info("state at %d: %s.", state.applied_index, " ".join(facts))
"""
_ANCHOR = "        chunks = encode_snapshot("
_CALL = """\
        from raftd.digest_log import log_digest
        log_digest(self._member.state)
"""


def add_digest_log(source: Path, hasher: Path, format_version: int) -> None:
    """Make members log a digest of a released format's fields. `hasher` is their version of `HASHER_FILE`."""
    with open(shutil.copy(hasher, source / "raftd/digest_log.py"), "a") as module:
        module.write(_LOG_DIGEST.format(format=format_version))
    edit = Edit("raftd/node/consistency_check.py", _ANCHOR, _CALL + _ANCHOR)
    apply(Mutant("members log their digests", "nothing", (edit,)), source)


def compare_digests(cluster: ProcessCluster, members: set[str]) -> dict[int, str]:
    """Assert that no two digests differ at any log index, and return those that every member has logged."""
    digests: dict[int, str] = {}
    loggers = defaultdict[int, set[str]](set)
    for name in members:
        log = (cluster.directory / name / LOG).read_text()
        assert "state digest mismatch" not in log  # the consistency check also covers the newer fields
        for index, digest in re.findall(r"state at (\d+): ([\w= ]+)\.", log):
            expected = digests.setdefault(int(index), digest)
            assert digest == expected, f"{name} differs at index {index}:\n{digest}\n{expected}"
            loggers[int(index)].add(name)
    return {index: digest for index, digest in digests.items() if loggers[index] == members}

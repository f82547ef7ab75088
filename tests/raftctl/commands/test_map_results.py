"""``raftctl result`` for a named map."""

import base64
import pickle
from pathlib import Path

from raftctl import Client
from raftd.errors import ExitCode
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster


def test_pickles_are_not_concatenated(cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path) -> None:
    content = pickle.dumps(1)
    with Client(cluster.endpoints) as client:
        client.with_options(name="vec").map(abs, [-1, 1])
        for task_id in ("t1", "t2"):
            cluster.finish_task(task_id, inline=content)

    piped = cli("result", "vec")
    assert (piped.code, piped.out) == (ExitCode.USAGE, "")
    assert "Client().futures('vec')" in piped.err

    as_json = cli("result", "vec", "-o", "json")
    assert [base64.b64decode(row["result"]["base64"]) for row in as_json.json()] == [content, content]
    assert "Client().futures('vec')" in as_json.err

    cli("result", "t1", "-o", str(tmp_path / "one.pickle"))
    assert (tmp_path / "one.pickle").read_bytes() == content

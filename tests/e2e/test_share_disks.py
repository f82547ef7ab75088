"""A node starts no more private copies than its disk holds. Its other slots' calls wait, and do not fail."""

from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.hosts import network
from tests.support.shared_nothing import PROGRAM_TIMEOUT_S

pytestmark = pytest.mark.hosts

PROGRAM = f"""
import os, sys
from pathlib import Path
from raftctl import Client, RaftExecutor, Submission

sys.path = [path for path in sys.path if path != {str(ROOT)!r}]  # or the calls would upload the checkout

def measure(name):
    Path(name).touch()
    return os.path.getsize("data")

Path("data").write_bytes(os.urandom(40 << 20))
with Client() as client:
    # The first copy is in a slot that later calls do not get, and stays there.
    blocker = client.submit(Submission("shell", ["sleep", "infinity"])).task_id
    assert client.with_options(share="data").call(measure, "first").result() == 40 << 20
    client.cancel(blocker)
    client.wait([blocker])
    for stage in "ab":
        with RaftExecutor(share="data") as executor:
            futures = [executor.submit(measure, f"{{stage}}{{number}}") for number in range(12)]
        assert [future.result() for future in futures] == [40 << 20] * 12
        outcomes = [attempt.outcome.value for future in futures for attempt in client.task(future.task_id).attempts]
        assert set(outcomes) <= {{"succeeded", "not_started", "retracted"}}, outcomes
        assert outcomes.count("not_started") < 12, "calls were tried beside the only copy that fits"
assert len(os.listdir()) == 26
"""


def test_calls_wait_for_the_only_copy_that_fits(tmp_path: Path) -> None:
    """The disk holds the log's 64 MiB of headroom, the shared file's blob, and one copy."""
    with network("worker", "laptop", directory=tmp_path) as hosts:
        for host in hosts.values():
            host.isolate_files()
        worker, client = (host.as_non_root() for host in hosts.values())
        hosts["worker"].run(f"mkdir disk && mount -t tmpfs -o size=170m,uid={worker.uid},mode=700 tmpfs disk")
        client.run("raftctl cluster prepare farm laptop:7411")
        client.start("exec raftd run --join-file laptop.join --slots 0")
        client.variables["RAFTCTL_JOIN_FILE"] = str(client.home / "laptop.join")
        client.run("raftctl cluster wait --for healthy && raftctl cluster invite worker --role worker")
        worker.run(f"umask 077 && cat >worker.join <<'END'\n{client.run('cat worker.join')}\nEND")
        worker.start("exec raftd run --join-file worker.join --data-dir disk/data --slots 3")
        (client.home / "main.py").write_text(PROGRAM)
        client.run("mkdir program && cd program && python - <../main.py", timeout_s=PROGRAM_TIMEOUT_S)

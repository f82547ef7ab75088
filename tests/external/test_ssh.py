"""``cluster up --hosts`` with a real ``sshd`` on each host. Run it with ``scripts/nightly ssh``.

tests/raftctl/cluster/test_hosts.py is the faster variant with a fake ssh.
"""

import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from raftd.errors import ExitCode
from tests.support.hosts import SUBNET
from tests.support.ssh_hosts import SSHD, ssh_hosts

NAMES = ("m1", "m2", "m3", "w1", "w2")

pytestmark = [
    pytest.mark.check("ssh"),
    pytest.mark.hosts,
    pytest.mark.timeout(600),
    pytest.mark.requires("ssh", SSHD),
]


def test_cluster_lifecycle_over_ssh(tmp_path: Path) -> None:
    with ssh_hosts(*NAMES, directory=tmp_path, ssh_config=f"Host m3\n  HostName {SUBNET}.13") as hosts:
        (hosts["w2"].home / "raft").unlink()
        for name in NAMES:  # raftctl must tolerate login scripts that print
            (hosts[name].home / ".bashrc").write_text("printf 'Welcome!'; echo 'Be nice.' >&2\n")

        def run(line: str, code: int = 0) -> str:
            return hosts["laptop"].run(f"export RAFTCTL_CLUSTER=farm; {line}", code=code, timeout_s=180)

        # Each unusable host gets its own hint, and nothing is created: w2 has no raftd, m3 rejects the user, and m9
        # does not exist.
        output = run(
            "raftctl cluster up farm --hosts m1,w2,stranger@m3,m9 --raftd raft/bin/raftd", code=ExitCode.ERROR
        )
        assert re.findall(r"^  (\w+): .*; try: (\S+)", output, re.MULTILINE) == [
            ("w2", "--install"),
            ("m3", "ssh-copy-id"),
            ("m9", "ssh"),
        ]
        assert not list(tmp_path.glob("*/.local/state/raftd"))

        # The cluster works, except for the worker without raftd.
        up = "raftctl cluster up farm --hosts m1,m2,m3 --worker-hosts w1,w2 --raftd raft/bin/raftd"
        assert "\n  w2: raft/bin/raftd not found" in run(up, code=ExitCode.DEGRADED)
        (hosts["laptop"].home / "train.py").write_text("print('trained')")
        assert run("raftctl run python train.py") == "trained\n"  # a file that the command names is uploaded
        assert run("raftctl run which python") == f"{Path(sys.prefix).resolve()}/bin/python\n"
        for name in ("m1", "m2", "m3", "w1"):
            run(f"raftctl node label {name} host={name}")
            assert run(f"raftctl run --require host={name} hostname") == f"{name}\n"

        # The cluster survives a killed leader, which is replaced after losing its disk.
        (killed,) = json.loads(run("raftctl kill leader -o json"))["killed"]
        assert run("raftctl run --in train.py python train.py") == "trained\n"
        assert " serving on " in run(f"raftctl node logs {killed}")
        (data,) = tmp_path.glob(f"*/.local/state/raftd/farm-*/{killed}/data")
        shutil.rmtree(data)
        assert "is missing or empty" in run(f"raftctl node start {killed}", code=ExitCode.ERROR)
        assert "voters: " in run(f"raftctl node replace {killed} {killed}")
        run("raftctl cluster rotate-key && raftctl run true")

        # The cluster is deleted only once every host is reachable.
        hosts["m1"].unplug()
        assert "m1 may still run" in run("raftctl cluster down --yes", code=ExitCode.UNAVAILABLE)
        assert "unknown" in run("raftctl cluster list")
        hosts["m1"].plug_in()
        assert run("raftctl cluster down --yes") == "deleted farm\n"
        for host in hosts.values():
            assert "python" not in host.run("ps -e -o args=")
        assert not list(tmp_path.glob("*/.local/state/raftd/*"))

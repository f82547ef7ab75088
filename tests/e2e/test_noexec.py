"""A node whose data directory is on a ``noexec`` file system starts, and explains why tasks fail."""

import json
from pathlib import Path

import pytest

from tests.support.hosts import network

pytestmark = pytest.mark.hosts


def test_noexec_work_directory_is_diagnosed(tmp_path: Path) -> None:
    with network("laptop", directory=tmp_path) as hosts:
        user = hosts["laptop"].as_non_root()
        hosts["laptop"].run("mkdir state && mount -t tmpfs -o noexec tmpfs state")
        user.variables["XDG_STATE_HOME"] = str(user.home / "state")
        user.run("raftctl cluster up -n 1 --workers 1 --slots 1", timeout_s=120)
        user.run("printf '#!/bin/sh\\n' > job && chmod +x job")

        output = user.run("raftctl run --in job ./job", code=126)

        assert "noexec" in output
        assert "chmod" not in output
        assert "noexec" in user.run("cat state/raftctl/default/w1/raftd.log")
        findings = json.loads(user.run("raftctl doctor -o json 2>/dev/null; true"))
        assert [item["node"] for item in findings if item["code"] == "slots_limited"] == ["n1", "w1"]

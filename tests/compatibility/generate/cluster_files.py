"""Runs a real cluster and archives its files, as ``test_files.py`` describes them."""

import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import raftctl
from raftd.base.filesystem import RealFileSystem
from raftd.storage.identity import write_tombstone
from tests.compatibility import sources
from tests.compatibility.releases import Release


def run_cluster(home: Path) -> None:
    """Run two members and a worker. Leave a snapshot, later log entries, blobs, task output and a backup."""
    environment = {"PATH": os.defpath, "HOME": str(home), "XDG_STATE_HOME": str(home), "LOGNAME": "alice"}

    def cli(*args: str) -> None:
        subprocess.run([sys.executable, "-m", "raftctl", *args], cwd=home, env=environment, check=True)

    (home / "config.toml").write_text('segment_bytes = 65536\nlabels = ["mem=1G"]\n')
    try:
        cli("cluster", "up", "-n", "2", "--workers", "1", "--slots", "0", "--config", "config.toml")
        # With a join file, the client does not send this machine's environment.
        with raftctl.Client(address=f"@{home}/raftctl/default/n1.join") as client:
            client.result(
                client.submit(raftctl.Submission("shell", ["echo", "hello"], owner="alice")).task_id
            )
            for name, size in (("small", 10), ("medium", 1_048_000), ("large", 2_000_000)):
                (home / name).write_bytes(b"x" * size)
                cli("blob", "put", name, "--name", name)
            cli("raft", "snapshot", "n1")
            client.submit(raftctl.Submission("noop", require={"never": "true"}, owner="alice"))
        cli("backup", "cluster.backup")
        cli("node", "stop", "w1")
    finally:
        cli("cluster", "stop")


def write_cluster_files(release: Release) -> None:
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        run_cluster(home)
        cluster = home / "raftctl/default"
        write_tombstone(RealFileSystem(), str(cluster / "n2/data"), f"banned by {release}", "store_removed")

        host_details = directory, str(sources.ROOT), sys.base_prefix, f'"{os.uname().nodename}"'
        with tarfile.open(release.directory / "cluster.tar.xz", "w:xz") as archive:
            for path in (home / "cluster.backup", *sorted(cluster.rglob("*"))):
                if path.suffix == ".log" and "data" not in path.parts:
                    continue
                content = path.read_bytes() if path.is_file() else b""
                assert not any(text.encode() in content for text in host_details), path
                archive.add(path, path.relative_to(home), recursive=False, filter=anonymize)


def anonymize(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member

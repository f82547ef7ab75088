"""One boot of the guest that runs a local cluster whose home directory is on NFSv4, served by the same kernel."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.process_cluster import ProcessCluster, show_logs
from tests.verification.power_cut.machine import Machine

TIMEOUT = "--timeout=150s"

# The host's files are read-only, so the server's state goes to a tmpfs. Locks block during its grace period.
MOUNT_NFS = """
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/lib/nfs
mkdir /run/lib /var/lib/nfs/v4recovery
touch /var/lib/nfs/etab
ln -s /usr/lib/uml/modules /run/lib
modprobe --dirname /run --all nfsd nfsv4
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,no_root_squash,no_subtree_check,fsid=0 "127.0.0.1:$1"
rpc.mountd --no-nfs-version 2 --no-nfs-version 3
rpc.nfsd --no-nfs-version 3 --host 127.0.0.1 --grace-time 10
mount -t nfs -o vers=4.2 127.0.0.1:/ "$2"
"""

SCRIPT = "# /// script\n# dependencies = []\n# ///\nprint('trained')\n"


def use_cluster(cluster: ProcessCluster) -> None:
    """Use the features that lock, rename or delete open files, where NFS differs from a local disk."""
    cluster.up(1, TIMEOUT)
    (cluster.home / "project").mkdir()
    (cluster.home / "project/requirements.txt").touch()
    (cluster.home / "project/train.py").write_text(SCRIPT)
    in_directory = ("project", "python", "train.py")
    as_script = ("project/train.py", "python", "project/train.py")
    for arguments in (in_directory, in_directory, as_script):  # the second run reuses the environment
        assert cluster.run("run", "--project", *arguments).stdout == "trained\n"

    cluster.run("run", "--in", "project/train.py", "--out", "copy.py", "cp project/train.py copy.py")
    assert (cluster.home / "copy.py").read_text() == SCRIPT

    cluster.run("cluster", "restart", TIMEOUT)
    assert [task["state"] for task in cluster.tasks()] == ["succeeded"] * 4
    cluster.run("cluster", "down", "--purge", TIMEOUT)
    assert not cluster.directory.exists()


def main(directory: str, uv_directory: str) -> None:
    """Mount the home directory, use a cluster there, and cut the power if that works."""
    machine = Machine(Path(directory))
    exported, home = machine.directory / "mount", machine.directory / "home"
    machine.mount(0, exported)
    home.mkdir()
    subprocess.run(["sh", "-ec", MOUNT_NFS, "sh", exported, home], check=True)
    os.environ.update(HOME=str(home), PATH=f"{uv_directory}:{os.environ['PATH']}")
    try:
        use_cluster(ProcessCluster("nfs", home))
    except Exception:
        show_logs(home)
        raise
    machine.cut()


if __name__ == "__main__":
    main(*sys.argv[1:])

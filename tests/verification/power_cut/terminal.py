"""One boot of the guest that starts a local cluster in a scope of the user's systemd, as in a tmux pane."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.process_cluster import COMMAND_TIMEOUT_S, ProcessCluster
from tests.support.waiting import wait_until
from tests.verification.power_cut.machine import Machine

USER_SLICE = Path("/sys/fs/cgroup/user.slice")
RUNTIME_DIRECTORY = Path("/run/user/0")

# Does the part of the system's manager: it delegates a cgroup to the user's.
START_MANAGER = f"""
mount -t cgroup2 cgroup2 {USER_SLICE.parent}
mount -t tmpfs tmpfs /run
mkdir -p {USER_SLICE}/user@0.service {RUNTIME_DIRECTORY} /run/systemd/system
echo +memory >{USER_SLICE.parent}/cgroup.subtree_control
echo +memory >{USER_SLICE}/cgroup.subtree_control
echo $$ >{USER_SLICE}/user@0.service/cgroup.procs
exec /usr/lib/systemd/systemd --user --unit=dbus.socket
"""

FREE_BYTES = 50 * 10**6
ALLOCATE = (sys.executable, "-c", f"b'x' * {10 * FREE_BYTES}")
TIMEOUT = "--timeout=150s"


def run_in_pane(cluster: ProcessCluster, name: str, *command: str, properties: tuple[str, ...] = ()) -> None:
    """Run a command in a new scope, which lasts as long as any of its processes."""
    options = (
        "--user",
        "--scope",
        "--quiet",
        f"--unit={name}",
        *(f"--property={text}" for text in properties),
    )
    subprocess.run(["systemd-run", *options, *command], env=cluster.environment, check=True)


def start_cluster(cluster: ProcessCluster, *properties: str) -> list[str]:
    """Start one node from a pane, and return the codes of ``doctor``'s findings about its cgroup."""
    up = (sys.executable, "-m", "raftctl", "cluster", "up", "-n1", "--slots=1", TIMEOUT)
    run_in_pane(cluster, cluster.name, *up, properties=properties)
    return [row["code"] for row in cluster.json("doctor", TIMEOUT) if row["code"].startswith("cgroup_")]


def find_cgroup(pid: int) -> Path:
    return USER_SLICE.parent / Path(f"/proc/{pid}/cgroup").read_text().strip().removeprefix("0::/")


def check_oom_kill_stops_a_pane(cluster: ProcessCluster) -> None:
    """The control experiment, without a node."""
    command = ("sh", "-c", 'sleep infinity & "$@" &', "sh", *ALLOCATE)
    run_in_pane(cluster, "control", *command, properties=(f"MemoryMax={FREE_BYTES}",))
    show = ("systemctl", "--user", "show", "--value", "--property=Result", "control.scope")
    wait_until(lambda: subprocess.check_output(show) == b"oom-kill\n", COMMAND_TIMEOUT_S, "the pane stops")


def check_node_survives_oom_kill(cluster: ProcessCluster) -> None:
    assert start_cluster(cluster) == []
    pid = cluster.pid("n1")
    cgroup = find_cgroup(pid)
    (cgroup / "memory.max").write_text(str(int((cgroup / "memory.current").read_text()) + FREE_BYTES))

    cluster.run("run", "--", *ALLOCATE, code=None)

    assert "oom_kill 0" not in (cgroup / "memory.events").read_text()
    assert cluster.run("run", "echo", "alive").stdout == "alive\n"
    assert find_cgroup(pid) == cgroup
    cluster.run("cluster", "down", "--purge")


def check_node_keeps_limit_and_warns(cluster: ProcessCluster) -> None:
    assert start_cluster(cluster, "MemoryMax=1G") == ["cgroup_oom_group"]
    assert find_cgroup(cluster.pid("n1")).name == f"{cluster.name}.scope"


def main(directory: str) -> None:
    """Run the checks, and cut the power if they pass."""
    machine = Machine(Path(directory))
    home = machine.directory / "mount"
    machine.mount(0, home)
    os.environ.update(HOME=str(home), XDG_RUNTIME_DIR=str(RUNTIME_DIRECTORY))
    subprocess.Popen(["sh", "-ec", START_MANAGER])
    wait_until((RUNTIME_DIRECTORY / "bus").exists, COMMAND_TIMEOUT_S, "the user's manager is ready")
    check_oom_kill_stops_a_pane(ProcessCluster("control", home))
    check_node_survives_oom_kill(ProcessCluster("pane", home))
    check_node_keeps_limit_and_warns(ProcessCluster("limited", home))
    machine.cut()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""The virtual hosts in ``tests/support/hosts.py``."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.hosts import network
from tests.support.waiting import wait_until

pytestmark = pytest.mark.hosts

EXIT_7_ON_SIGTERM = """
import signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
print("ready", flush=True)
signal.pause()
"""


def test_hosts_have_distinct_names_and_can_connect(tmp_path: Path) -> None:
    with network("m1", "m2", directory=tmp_path) as hosts:
        assert [host.run("hostname; echo $HOME").split() for host in hosts.values()] == [
            ["m1", str(tmp_path / "m1")],
            ["m2", str(tmp_path / "m2")],
        ]

        connect = "(exec 3<>/dev/tcp/m1/8000) 2>/dev/null"
        hosts["m2"].run(connect, code=1)
        server = hosts["m1"].start("exec python3 -m http.server")
        wait_until(
            lambda: hosts["m2"].run(f"{connect} && echo open || true"),
            timeout_s=20,
            what="m2 can connect to m1",
        )

        hosts["m1"].unplug()
        hosts["m2"].run(f"timeout 0.2 bash -c '{connect}'", code=124)  # timed out
        hosts["m1"].plug_in()
        hosts["m2"].run(f"timeout 20 bash -c '{connect}'")
        assert server.process.poll() is None


def test_programs_exit_on_signal_crash_and_teardown(tmp_path: Path) -> None:
    command = f"exec python3 -c '{EXIT_7_ON_SIGTERM}'"
    with network("m1", directory=tmp_path) as hosts:
        programs = [hosts["m1"].start(command) for _ in range(3)]
        for program in programs:
            wait_until(program.text, timeout_s=20, what="the program runs")

        # Stopping one program leaves the others running.
        assert programs[0].stop() == 7
        assert programs[1].process.poll() is None

        # A crash kills them all.
        hosts["m1"].crash()
        assert [program.process.wait(timeout=20) for program in programs[1:]] == [
            -signal.SIGKILL,
            -signal.SIGKILL,
        ]

        # Teardown kills what is left, and deletes the network namespace.
        orphan = hosts["m1"].start(command)
        wait_until(orphan.text, timeout_s=20, what="the program runs")
        namespace = os.readlink(f"/proc/{hosts['m1'].pid}/ns/net")

    assert orphan.process.returncode == -signal.SIGKILL
    assert namespace not in {_read_network_namespace(process) for process in Path("/proc").glob("[0-9]*")}


def _read_network_namespace(process: Path) -> str:
    try:
        return os.readlink(process / "ns" / "net")
    except OSError:
        return ""  # the process has exited


@pytest.mark.parametrize("is_isolated", [False, True])
def test_non_root_user_can_run_the_project(tmp_path: Path, is_isolated: bool) -> None:
    with network("m1", directory=tmp_path) as hosts:
        root = hosts["m1"]
        if is_isolated:
            root.isolate_files()
        user = root.as_non_root()

        user.run("raftctl --version && rm $(mktemp) && id -u > uid")

        assert int((user.home / "uid").read_text()) == user.uid != 0
        assert int(user.run("awk '/CapEff/ {print $2}' /proc/self/status"), 16) == 0
        assert int(root.run("id -u")) == 0

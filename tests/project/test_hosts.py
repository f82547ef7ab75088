"""The virtual hosts in ``tests/support/hosts.py``."""

import os
from pathlib import Path

import pytest

from tests.support.hosts import network
from tests.support.waiting import wait_until

pytestmark = pytest.mark.hosts


def test_hosts_have_their_own_names_and_reach_each_other(tmp_path: Path) -> None:
    with network("m1", "m2", directory=tmp_path) as hosts:
        assert [host.run("hostname; echo $HOME").split() for host in hosts.values()] == [
            ["m1", str(tmp_path / "m1")],
            ["m2", str(tmp_path / "m2")],
        ]
        call = "(exec 3<>/dev/tcp/m1/8000) 2>/dev/null"
        hosts["m2"].run(call, code=1)
        server = hosts["m1"].start("exec python3 -m http.server")
        wait_until(lambda: hosts["m2"].run(f"{call} && echo open || true"), 20, "m1 answers m2")
        hosts["m1"].unplug()
        hosts["m2"].run(f"timeout 0.2 bash -c '{call}'", code=124)
        hosts["m1"].plug_in()
        hosts["m2"].run(f"timeout 20 bash -c '{call}'")
        assert server.process.poll() is None


def test_programs_end_by_a_signal_in_a_crash_and_with_their_host(tmp_path: Path) -> None:
    script = "import signal as s, sys; s.signal(15, lambda *_: sys.exit(7)); print(1, flush=True); s.pause()"
    waits = f"exec python3 -c '{script}'"
    with network("m1", directory=tmp_path) as hosts:
        programs = [hosts["m1"].start(waits) for _ in range(3)]
        for program in programs:
            wait_until(program.text, 20, "the program runs")
        assert programs[0].stop() == 7
        assert programs[1].process.poll() is None
        hosts["m1"].crash()
        assert [program.process.wait(20) for program in programs[1:]] == [-9, -9]
        last = hosts["m1"].start(waits)
        wait_until(last.text, 20, "the program runs")
        namespace = os.readlink(f"/proc/{hosts['m1'].pid}/ns/net")
    assert last.process.returncode == -9
    assert namespace not in {_read_network_namespace(process) for process in Path("/proc").glob("[0-9]*")}


def _read_network_namespace(process: Path) -> str:
    try:
        return os.readlink(process / "ns" / "net")
    except OSError:
        return ""  # the process has ended

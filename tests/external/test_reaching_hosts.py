"""Hosts behind a jump host, or with a name that is not in DNS. Run it with ``scripts/nightly ssh``."""

import shlex
from pathlib import Path

import pytest

from raftd.errors import ExitCode
from tests.support.hosts import network
from tests.support.ssh_hosts import SSHD, ssh_hosts

pytestmark = [pytest.mark.check("ssh"), pytest.mark.hosts, pytest.mark.timeout(300)]

TIMEOUT_S = 180


@pytest.mark.requires("ssh", SSHD)
def test_many_hosts_are_reached_through_one_jump_host(tmp_path: Path) -> None:
    """Its sshd has the default ``MaxStartups``, and also stands in for the hosts, none of which has raftd."""
    names = [f"w{number}" for number in range(1, 26)]
    config = "".join(f"Host {name}\n  HostName 127.0.0.{name[1:]}\n  ProxyJump bastion\n" for name in names)
    with ssh_hosts("bastion", directory=tmp_path, ssh_config=config) as hosts:
        up = f"raftctl cluster up farm --hosts w1 --worker-hosts {','.join(names[1:])} --raftd ./absent"
        output = hosts["laptop"].run(up, code=ExitCode.ERROR, timeout_s=TIMEOUT_S)
        assert output.count("absent not found") == len(names), output


@pytest.mark.requires("cc")
def test_name_that_only_the_systems_resolver_knows_is_reachable(tmp_path: Path) -> None:
    with network("box", directory=tmp_path) as hosts:
        box, source = hosts["box"], Path(__file__).with_name("nss_box.c")
        box.run(f"cc -shared -fPIC -o libnss_box.so.2 {shlex.quote(str(source))}")
        box.run("echo 'hosts: files box' >nsswitch.conf && mount --bind nsswitch.conf /etc/nsswitch.conf")
        box.variables.update(LD_LIBRARY_PATH=str(box.home), RAFTCTL_JOIN_FILE="box.join")

        box.run("raftctl cluster prepare farm box.local:7411")
        box.start("exec raftd run --join-file box.join --slots 1")

        assert (
            box.run("raftctl cluster wait -q --for healthy >/dev/null && raftctl run -q hostname") == "box\n"
        )

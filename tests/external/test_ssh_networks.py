"""``cluster up --hosts`` explains firewalls and missing host names. Run it with ``scripts/nightly ssh``."""

from pathlib import Path

import pytest

from raftd.errors import ExitCode
from tests.support.hosts import SUBNET, Host
from tests.support.ssh_hosts import SSHD, set_known_names, ssh_hosts

pytestmark = [
    pytest.mark.check("ssh"),
    pytest.mark.hosts,
    pytest.mark.requires("ssh", "nft", SSHD),
]

MEMBERS = ("m1", "m2", "m3")
UP = "raftctl cluster up farm --hosts m1,m2,m3 --raftd raft/bin/raftd --slots 1"
TIMEOUT_S = 180


def fail(laptop: Host, line: str) -> str:
    """Run a command that must report an unusable network, and return its output."""
    return laptop.run(line, code=ExitCode.UNAVAILABLE, timeout_s=TIMEOUT_S)


def paste_hint(laptop: Host, output: str, then: str) -> str:
    """Run the suggested commands and another one in the same shell, and return the output."""
    # The tunnel outlives the shell, so it must not inherit the test's pipe.
    commands = output.partition("\ntry: ")[2]
    return laptop.run(f"(set -e\n{commands}\n{then}) >pasted 2>&1; code=$?; cat pasted; exit $code")


def allow_only_ssh(host: Host, laptop: Host, verdict: str) -> None:
    rule = f"ip saddr {laptop.address} tcp dport != 22 {verdict}"
    host.run(
        f"nft 'add table ip site; add chain ip site input {{ type filter hook input priority 0; {rule}; }}'"
    )


@pytest.mark.parametrize("verdict", ["drop", "reject"])
@pytest.mark.parametrize("workers", ["", "--worker-hosts w1"], ids=["members", "workers"])
def test_suggested_tunnel_passes_a_firewall(tmp_path: Path, verdict: str, workers: str) -> None:
    with ssh_hosts(*MEMBERS, "w1", directory=tmp_path) as hosts:
        laptop = hosts.pop("laptop")
        for host in hosts.values():
            allow_only_ssh(host, laptop, verdict)

        output = fail(laptop, f"{UP} {workers}")
        assert ("w1" in output) == bool(workers)
        assert "42\n" in paste_hint(laptop, output, "raftctl run expr 6 '*' 7")

        for command, code in (
            ("status", ExitCode.UNAVAILABLE),
            ("status --watch", ExitCode.UNAVAILABLE),
            ("run true", ExitCode.NOT_RUN),
            ("doctor", ExitCode.ERROR),
        ):
            output = laptop.run(f"raftctl {command}", code=code, timeout_s=TIMEOUT_S)
            assert "try: ssh -f -N -L" in output, output

        laptop.run("raftctl cluster stop farm")
        assert "ssh -f" not in fail(laptop, "raftctl status")
        assert "42\n" in paste_hint(
            laptop, fail(laptop, "raftctl cluster start farm"), "raftctl run expr 41 + 1"
        )

        for name in MEMBERS:
            hosts[name].run("nft flush ruleset")
        laptop.run("raftctl cluster start farm", timeout_s=TIMEOUT_S)
        assert ("w1" in laptop.run("raftctl node list -o name")) == bool(workers)
        assert laptop.run("raftctl cluster down farm --yes") == "deleted farm\n"


def test_suggested_tunnel_passes_a_jump_host(tmp_path: Path) -> None:
    config = f"Host m1 m2 m3\n  HostName %h.site\n  ProxyJump {SUBNET}.11\n"
    with ssh_hosts("gateway", *MEMBERS, directory=tmp_path, ssh_config=config) as hosts:
        laptop = hosts.pop("laptop")
        set_known_names(laptop, {})
        addresses = {f"{name}.site": hosts[name].address for name in MEMBERS}
        for name, host in hosts.items():
            set_known_names(host, addresses | {f"{name}.site": "127.0.1.1"})  # as on Debian

        assert "42\n" in paste_hint(laptop, fail(laptop, UP), "raftctl run expr 41 + 1")
        assert laptop.run("raftctl cluster down farm --yes") == "deleted farm\n"


@pytest.mark.parametrize(
    ("broken", "code"),
    [(MEMBERS, ExitCode.UNAVAILABLE), (("m3",), ExitCode.DEGRADED), (("w1",), ExitCode.DEGRADED)],
    ids=["all members", "one member", "worker"],
)
def test_unresolvable_names_are_reported(tmp_path: Path, broken: tuple[str, ...], code: ExitCode) -> None:
    with ssh_hosts(*MEMBERS, "w1", directory=tmp_path) as hosts:
        laptop = hosts.pop("laptop")
        for name in broken:
            set_known_names(hosts[name], {name: "127.0.1.1"})

        output = laptop.run(f"{UP} --worker-hosts w1", code=code, timeout_s=TIMEOUT_S)
        assert f"{broken[-1]} cannot resolve m1, m2" in output
        assert ("m1 cannot resolve" in output) == ("m1" in broken)

        for name in broken:
            set_known_names(hosts[name], {member: hosts[member].address for member in MEMBERS})
        laptop.run("raftctl cluster start farm && raftctl run true", timeout_s=TIMEOUT_S)


def test_new_worker_that_cannot_resolve_the_members_is_reported(tmp_path: Path) -> None:
    with ssh_hosts("m1", "w1", directory=tmp_path) as hosts:
        laptop = hosts["laptop"]
        set_known_names(hosts["w1"], {})
        laptop.run("raftctl cluster up farm --hosts m1 --raftd raft/bin/raftd --slots 1", timeout_s=TIMEOUT_S)

        output = laptop.run("raftctl node add w1 --worker", code=ExitCode.DEGRADED, timeout_s=TIMEOUT_S)
        assert "w1 cannot resolve m1" in output

        set_known_names(hosts["w1"], {"m1": hosts["m1"].address})
        laptop.run("raftctl cluster start farm && raftctl node add w1 --worker", timeout_s=TIMEOUT_S)

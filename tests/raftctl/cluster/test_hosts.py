"""``cluster up --hosts`` with a fake ssh that runs a local shell. tests/external/test_ssh.py uses the real one."""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from raftctl.discovery.cluster_files import ClusterDirectory
from raftd import __version__
from raftd.errors import ExitCode
from tests.raftctl.harness.shell import Raftctl
from tests.support.ports import free_port

SSH = """#!/bin/sh
if [ "$1" = -G ]; then
    case ${2#*@} in a | alias) echo hostname 127.0.0.1 ;; *) echo "hostname 127.0.0.$(printf %d "'${2#*@}")" ;; esac
    exit
fi
while [ "${1#-}" != "$1" ]; do shift; done
export HOME="$HOSTS/home" HOST="${1#*@}"
unset XDG_STATE_HOME
shift
if [ -e "$HOSTS/$HOST.error" ]; then echo Notice >&2; cat "$HOSTS/$HOST.error" >&2; exit 255; fi
printf 'Welcome!'
exec sh -c "$*"
"""
"""All hosts share one home directory. The file HOST.error makes ssh fail."""

IDLE_RAFTD = f"""#!/bin/sh
if [ "$1" = version ]; then
    case $HOST in old) echo raftd 0.1.0 ;; none) exit 127 ;; *) echo raftd {__version__} ;; esac
    exit
fi
echo "$HOST" >>"$HOSTS/starts"
if [ "$HOST" = failing ]; then
    printf '\\0\\0\\0\\n'
    for word; do
        case $word in --error-file=*) echo '{{"message": "the port is in use"}}' >"${{word#*=}}" ;; esac
    done
    exit 2
fi
while sleep 0.2; do :; done
"""
"""A node that never responds."""


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the directory that holds the fake programs and the hosts' home."""
    found = tmp_path / "the hosts' files"
    (found / "home").mkdir(parents=True)
    for path, text in (("ssh", SSH), ("home/idle", IDLE_RAFTD)):
        (found / path).write_text(text)
        (found / path).chmod(0o700)
    monkeypatch.setattr("raftctl.cluster.hosts.LOGOUT_DELAY_S", 0)
    monkeypatch.setenv("HOSTS", str(found))
    monkeypatch.setenv(
        "PATH", os.pathsep.join((str(found), str(Path(sys.executable).parent), os.environ["PATH"]))
    )
    return found


def pids(raftctl: Raftctl) -> list[int | None]:
    return [node["pid"] for node in raftctl("cluster info -o json").value["nodes"]]


def test_a_node_runs_on_a_host(hosts: Path, raftctl: Raftctl) -> None:
    (hosts / "failing.example.error").write_text("ssh: No route to host")
    raftctl(f"cluster up --hosts anna@a:{free_port()} --slots 0")
    assert " serving on " in raftctl("node logs a").out
    (join_file,) = hosts.glob("home/.local/state/raftd/c-*/a/node.join")
    failed = raftctl("node add anna@failing.example --worker", ExitCode.ERROR)
    assert "failing: ssh: No route to host" in failed.err
    assert raftctl("kill leader").out == "killed a\n"
    assert raftctl("cluster list -o json").value[0]["state"] == "stopped"
    # Only the launcher can know that a single member had data.
    shutil.rmtree(join_file.parent / "data")
    assert "is missing or empty" in raftctl("node start a", ExitCode.ERROR).err
    raftctl("cluster down")
    assert not list(hosts.glob("home/.local/state/raftd/*"))


def test_each_host_that_fails_its_check_gets_a_line_and_nothing_is_started(
    hosts: Path, raftctl: Raftctl, directory: ClusterDirectory
) -> None:
    (hosts / "silent.error").write_text("ssh: Connection timed out")
    (hosts / "password.error").write_text("Permission denied (password).")
    ran = raftctl(
        "cluster up --hosts a,silent,password,old --worker-hosts none --raftd ./idle", ExitCode.ERROR
    )
    assert re.findall(r"^  (\w+): .*; try: (\S+)", ran.err, re.MULTILINE) == [
        ("silent", "ssh"),
        ("password", "ssh-copy-id"),
        ("old", "--raftd"),
        ("none", "--raftd"),
    ]
    assert not directory.has_files()
    assert not (hosts / "starts").exists()


@pytest.mark.parametrize(
    "options",
    [
        "a,alias",
        "b --worker-hosts anna@b",
        "a,,b",
        "-oProxyCommand=x",
        "a:0",
        "a -n 3",
        "a --fault-injection",
    ],
)
def test_wrong_hosts_and_options_are_refused(hosts: Path, raftctl: Raftctl, options: str) -> None:
    raftctl(f"cluster up --hosts={options}", ExitCode.USAGE)


def test_a_start_is_continued_and_an_unreachable_host_is_not_taken_for_stopped(
    hosts: Path, raftctl: Raftctl
) -> None:
    up = f"cluster up --hosts b:{free_port()},c:{free_port()} --raftd ./idle --timeout 100ms"
    raftctl(up, ExitCode.WAIT_TIMED_OUT)
    first = pids(raftctl)
    raftctl(up, ExitCode.WAIT_TIMED_OUT)
    assert pids(raftctl) == first
    assert None not in first
    assert len(list(hosts.glob("home/.local/state/raftd/*"))) == 1
    raftctl("cluster up --hosts b,d", ExitCode.REJECTED)

    (hosts / "c.error").write_text("ssh: No route to host")
    for line in ("kill b c", "node stop b c", "cluster restart"):
        raftctl(line, ExitCode.UNAVAILABLE)
    assert pids(raftctl) == [first[0], None]
    assert "stopped b, but c may still run" in raftctl("cluster down", ExitCode.UNAVAILABLE).err
    assert raftctl("cluster list -o json").value[0]["state"] == "unknown"
    (hosts / "c.error").unlink()
    assert pids(raftctl) == [None, first[1]]


def test_the_search_of_another_command_is_not_taken_for_a_node(hosts: Path, raftctl: Raftctl) -> None:
    raftctl(f"cluster up --hosts b:{free_port()} --raftd ./idle --timeout 100ms", ExitCode.WAIT_TIMED_OUT)
    raftctl("kill b")
    for name, line in (("grep", 'echo "99999999 S grep $*" >>"$HOSTS/seen"'), ("ps", 'cat "$HOSTS/seen"')):
        (hosts / name).write_text(f'#!/bin/sh\n{line}\nexec {shutil.which(name)} "$@"')
        (hosts / name).chmod(0o700)
    (hosts / "seen").touch()
    assert [pids(raftctl), pids(raftctl)] == [[None], [None]]
    (hosts / "ps").unlink()


def test_the_first_start_ends_with_the_error_of_a_member(hosts: Path, raftctl: Raftctl) -> None:
    ran = raftctl(f"cluster up --hosts b:{free_port()},failing --raftd ./idle", ExitCode.ERROR)
    assert "failing exited during startup: the port is in use" in ran.err


@pytest.mark.ci  # it starts two real nodes
def test_a_worker_offers_its_whole_host_if_the_members_have_no_slots(
    hosts: Path, raftctl: Raftctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTD_SLOTS", "3")  # instead of the number of cores
    raftctl(f"cluster up --hosts a:{free_port()} --slots 0")
    raftctl("node add anna@W_1.example --worker")
    assert {row["id"]: row["slots"] for row in raftctl("node list -o json").value} == {"a": 0, "W_1": 3}


def test_a_host_that_ends_the_node_with_its_session_is_noticed(hosts: Path, raftctl: Raftctl) -> None:
    (hosts / "setsid").write_text('#!/bin/sh\nexec "$@"')  # so the node is killed together with ssh
    (hosts / "setsid").chmod(0o700)
    ran = raftctl(f"cluster up --hosts b:{free_port()} --raftd ./idle", ExitCode.ERROR)
    assert "its host may kill processes on ssh logout" in ran.err


def test_remote_files_are_synced_before_the_node_starts(hosts: Path, raftctl: Raftctl) -> None:
    (hosts / "sync").write_text('#!/bin/sh\necho "${1##*/}" >>"$HOSTS/starts"')
    (hosts / "sync").chmod(0o700)
    raftctl("cluster up --hosts failing --raftd ./idle", ExitCode.ERROR)
    new_directories = [".."] * 5  # .local/state/raftd/CLUSTER/NODE
    assert (hosts / "starts").read_text().split() == [*new_directories, "node.join.new", ".", "failing"]

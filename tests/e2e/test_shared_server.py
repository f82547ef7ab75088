"""The recipe "Shared GPU server", with real accounts on a virtual host that has its own /etc, /home and /srv."""

import re
import shlex
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftd.errors import ExitCode
from tests.support import ROOT
from tests.support.deployment_guide import documented_commands
from tests.support.hosts import COMMAND_TIMEOUT_S, Host, Program, network

pytestmark = [pytest.mark.hosts, pytest.mark.requires("useradd", "runuser"), pytest.mark.timeout(900)]

PAGE = ROOT / "docs/guide/recipes.md"

TRAIN = """
import os, sys
with open(sys.argv[2] + ".out", "w") as file:
    print(os.environ["CUDA_VISIBLE_DEVICES"], sys.prefix, file=file)
"""

CALL = """
import os, sys, raftctl
with raftctl.Client() as client:
    print(*client.call(lambda: (sys.prefix, os.getcwd().startswith("/srv/lab"))).result())
"""


class Server:
    """Runs commands under the host's accounts. Each account's shell remembers its directory and environment."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._shell_setup: defaultdict[str, list[str]] = defaultdict(lambda: ["umask 022", "cd"])
        self.workers: list[Program] = []

    def run(self, user: str, line: str, *, code: int = 0) -> str:
        return self._host.run(self._as_user(user, line), code=code, timeout_s=180)

    def replay(self, commands: list[tuple[str, str]]) -> str:
        """Run the recipe's commands, and return their output."""
        output = ""
        for user, line in commands:
            if "raftd run" in line:
                self.workers.append(self._host.start(self._as_user(user, line)))
                continue
            if line.startswith("userdel"):  # the recipe says to wait
                self.workers[-1].process.wait(COMMAND_TIMEOUT_S)
            if "train.py" in line:
                self.run(user, f"echo {shlex.quote(TRAIN)} > train.py")
            output += self.run(user, line)
            self._shell_setup[user] += re.findall(r"(?:^|&& )((?:source|umask|cd) \S+)", line)
        return output

    def add_user(self, name: str) -> str:
        """Create an account with a private home, and follow the recipe for it."""
        self.run("root", f"useradd --create-home {name} && chmod 700 ~{name}")
        [config] = re.findall(r'```toml\n(\["~/anna.*?)```', PAGE.read_text(encoding="utf-8"), re.DOTALL)
        config = shlex.quote(config.replace("anna", name))
        self.run(name, f"mkdir -p .config/raftctl && echo {config} > .config/raftctl/config.toml")
        return self.replay(commands_for("Adding a user", name))

    def _as_user(self, user: str, line: str) -> str:
        setup = [] if user == "root" else self._shell_setup[user]
        return shlex.join(["runuser", "-u", user, "--", "bash", "-c", " && ".join([*setup, line])])


def commands_for(section: str, name: str = "anna") -> list[tuple[str, str]]:
    commands = documented_commands(PAGE, section)
    return [(user.replace("anna", name), line.replace("anna", name)) for user, line in commands]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with network("lab", directory=tmp_path) as hosts:
        host = hosts["lab"]
        host.as_non_root()  # makes this installation accessible to other accounts
        host.run("cp -a /etc ../etc && mount --bind ../etc /etc")
        for directory in ("/home", "/srv", "/var/log", "/var/mail"):
            host.cover(Path(directory), tmp_path, ROOT, Path(sys.prefix), Path(sys.base_prefix))
        host.run('chmod 1777 "$TMPDIR"')
        host.variables.update(CUDA_VISIBLE_DEVICES="4,5", RAFTD_SLOTS="2")
        yield Server(host)


def test_shared_server_recipe(server: Server) -> None:
    """One scenario, because the setup is slow."""
    setup = commands_for("Shared GPU server")
    output = server.replay(setup) + server.add_user("anna") + server.add_user("bob")
    assert "keys" not in output
    assert "warning" not in output

    check_tasks(server)
    check_private_home(server)
    check_attacks_fail(server)

    # Anna keeps the worker's join file, plants code in its home, and leaves a task behind.
    server.run("anna", "raftctl run 'cat ~/gpu.join' > ~/stolen.join && chmod 600 ~/stolen.join")
    server.run("anna", "raftctl run 'touch ~/planted' && raftctl run -d sleep 600")
    server.replay(commands_for("Removing a user"))
    server.replay(setup[-3:])

    server.run("bob", "raftctl run 'test ! -e ~/planted && touch still-works'")
    assert server.run("raft", "raftctl -q task list --owner anna --state pending --state running") == ""
    for line in ("raftctl run true", "raftctl cluster invite anna2 --role operator"):
        assert "revoked" in server.run("anna", f"cd && ! {line}")
    assert "revoked" in server.run("anna", "raftd run --join-file ~/stolen.join", code=3)


def check_tasks(server: Server) -> None:
    """Programs get a GPU and the user's environment, and write files that the group can change. Calls do not."""
    for rate in ("0.1", "0.01"):
        assert re.fullmatch(r"[45] /srv/envs/anna/train\n", server.run("anna", f"cat {rate}.out"))
    assert server.run("anna", "stat -c '%U %G %a' 0.1.out") == "raft-tasks lab 664\n"
    assert f"{sys.prefix} False" in server.run("anna", shlex.join([sys.executable, "-c", CALL]))


def check_private_home(server: Server) -> None:
    """Working directories and environments that the worker cannot access are reported."""
    for user in ("bob", "raft"):  # with a join file, and as a local client
        output = server.run(user, "cd && raftctl run hostname", code=ExitCode.NOT_RUN)
        assert f"/home/{user}: Permission denied" in output
    assert server.run("bob", "cd && raftctl run --cwd private hostname") == "lab\n"

    server.run("bob", "python3 -m venv --without-pip ~/private")
    for command in ("python -V", "'python -V | cat'"):
        output = server.run("bob", f"source ~/private/bin/activate && raftctl run {command}")
        assert re.search(r"warning: .* /home/bob/private/bin/python", output)
    output = server.run("bob", "source ~/private/bin/activate && ! raftctl run misspelt")
    assert "not found" in output
    assert "warning" not in output


def check_attacks_fail(server: Server) -> None:
    """Anna tries each attack from her own account and from a task."""
    keys = server.run("root", "find /home/raft -name '*.join'").split()
    assert keys
    assert not [path for path in keys if Path(path).stem in ("anna", "bob", "gpu")]
    environment = "/srv/envs/bob/train"
    for attack in (
        *(f"cat {path}" for path in (*keys, "/home/bob/bob.join")),
        f"touch {environment}/lib/python*/site-packages/pip/__init__.py",
        f"touch {environment}/bin/python4",
        f"mv {environment} {environment}.old",
        "mv /srv/envs/bob /srv/envs/old",
    ):
        for line in (attack, f"raftctl run {shlex.quote(attack)}"):
            assert "Permission denied" in server.run("anna", line, code=1), line

    invite = "raftctl --join-file ~/gpu.join cluster invite anna2 --role operator"
    assert "worker" in server.run("anna", f"! raftctl run {shlex.quote(invite)}")
    assert "operator" in server.run("anna", "! raftctl run raftctl cluster revoke bob")
    assert set(server.run("raft", "raftctl -q cluster invitations").split()) == {"anna", "bob", "gpu"}

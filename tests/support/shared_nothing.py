"""A cluster whose nodes and client each have their own host, with their own temporary, home and working directories."""

import os
import shutil
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.hosts import Host, network

PROGRAM_TIMEOUT_S = 180.0
RESTORE_TIMEOUT_S = 1200.0


@dataclass(frozen=True)
class SharedNothingCluster:
    """Members with one slot and the label ``host=NAME`` each, and a client host whose programs use them."""

    nodes: list[Host]
    client: Host

    def write(self, name: str, text: str) -> None:
        """Create a file in the client's home directory. The text is dedented."""
        path = self.client.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text))

    def run_python(self, program: str) -> str:
        """Run a script on the client, which must succeed. Return its combined stdout and stderr."""
        self.write("main.py", program)
        return self.client.run("python main.py", timeout_s=PROGRAM_TIMEOUT_S).strip()


@contextmanager
def shared_nothing_cluster(
    directory: Path, size: int = 2, *, non_root: bool = False, backup: Path | None = None, disk_size: str = ""
) -> Iterator[SharedNothingCluster]:
    """Start the members m1, m2 and so on in an empty directory. The test needs the `hosts` marker.

    Args:
        backup: a backup to restore. The hosts get hard links, so it must be on the same file system.
        disk_size: if given, each member keeps its data on its own tmpfs of this size, ``~/disk``.
    """
    names = [f"m{number}" for number in range(1, size + 1)]
    with network(*names, "laptop", directory=directory) as hosts:
        for host in hosts.values():
            host.isolate_files()
            if disk_size and host.name in names:
                host.run(f"mkdir disk && mount -t tmpfs -o size={disk_size},mode=700 tmpfs disk")
                host.variables["XDG_STATE_HOME"] = str(host.home / "disk")
        *nodes, client = (host.as_non_root() if non_root else host for host in hosts.values())
        if backup is not None:
            for host in hosts.values():
                os.link(backup, host.home / backup.name)
        timeout_s = PROGRAM_TIMEOUT_S if backup is None else RESTORE_TIMEOUT_S
        option = "--lease 6s" if backup is None else f"--from {backup.name}"
        addresses = " ".join(f"{name}:7411" for name in names)
        client.run(f"raftctl cluster prepare farm {option} {addresses}", timeout_s=timeout_s)
        for node in nodes:
            os.chown(shutil.copy2(client.home / f"{node.name}.join", node.home), node.uid, node.uid)
            node.start(f"exec raftd run --join-file {node.name}.join --label host={node.name}")
        client.variables["RAFTCTL_JOIN_FILE"] = str(client.home / "m1.join")
        client.run(f"raftctl cluster wait --for healthy --timeout {timeout_s - 60:g}s", timeout_s=timeout_s)
        yield SharedNothingCluster(nodes, client)

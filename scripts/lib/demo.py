"""Render an image on five nodes while two of them fail, and compare it with a single-process render.

Run it with ``scripts/demo``, which hides your own clusters. The tiles are paused and then resumed in three batches, so
each fault strikes at the same point of the job on any machine.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from raftctl import Client, RaftdError, Submission

OUTPUT = Path("build/demo")
IMAGE, REFERENCE_IMAGE = OUTPUT / "spheres.png", OUTPUT / "reference.png"
REFERENCE_TILES = OUTPUT / "reference.tiles"
SAMPLES = int(os.environ.get("SAMPLES", "96"))
FRAME = f"--width 400 --height 225 --tiles 8x8 --samples {SAMPLES}"
NODES = {"n1", "n2", "n3", "n4", "n5"}
TIMEOUT_S = 180 + 2 * SAMPLES
"""The deadline for each step."""
HAS_PREVIEW = sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
"""Whether ``raftctl render`` owns the screen, and shows the faults itself."""


def main() -> None:
    if OUTPUT.resolve() not in Path(os.environ.get("XDG_STATE_HOME", "/")).resolve().parents:
        raise RaftdError("it would replace your own cluster", "scripts/demo")
    print("Five nodes render an image while we kill the leader and partition a follower.", flush=True)
    OUTPUT.mkdir(parents=True, exist_ok=True)
    for path in (IMAGE, REFERENCE_IMAGE, REFERENCE_TILES):
        path.unlink(missing_ok=True)
    # In our process group, the reference renderer would answer Ctrl-C with a traceback.
    reference = in_background(f"raftd.tasks.render {FRAME} --out {REFERENCE_TILES}", process_group=0)
    with reference, start_cluster() as client:
        render_with_faults(client)
        print("Comparing with a single-process render ... ", end="", flush=True)
    raftctl(f"render {FRAME} --assemble {REFERENCE_TILES} -o {REFERENCE_IMAGE}")
    if IMAGE.read_bytes() != REFERENCE_IMAGE.read_bytes():
        raise RaftdError(f"{IMAGE} differs from {REFERENCE_IMAGE}")
    print("identical, byte for byte.")


def render_with_faults(client: Client) -> None:
    for node in NODES:
        client.admin.set_labels(node, {"node": node})
        client.admin.set_eligibility(node, "cordoned")  # no tile may start before it is paused
    with in_background(f"raftctl render {FRAME} -o {IMAGE} {'' if HAS_PREVIEW else '--quiet'}") as render:
        wait_until(lambda: client.status().pending or render.poll(), "the tiles to be submitted")
        if render.returncode:
            raise RaftdError("raftctl render failed")
        tiles = [task.task_id for task in client.tasks()]
        client.pause(*tiles[16:])
        for node in NODES:
            client.admin.set_eligibility(node, "ready")
        client.wait(tiles[:16], timeout=TIMEOUT_S)

        with hold_tiles(client, tiles[16:40], NODES):
            leader = client.status().leader
            assert leader is not None  # a linearizable read waits for one
            raftctl(f"kill {leader}")
        announce(f"killed the leader, {leader}, with SIGKILL")
        client.wait(tiles[16:40], timeout=TIMEOUT_S)

        with hold_tiles(client, tiles[40:], NODES - {leader}):
            follower = min(NODES - {leader, client.status().leader})
            raftctl(f"partition {follower}")
        announce(f"partitioned {follower}; the other three of five nodes are a majority")
        wait_until(lambda: {leader, follower} <= find_lost_nodes(client), f"{follower}'s lease to expire")

        announce(f"both leases expired; healing the partition and restarting {leader}")
        raftctl("heal")
        raftctl(f"node start {leader}")

    interrupted = {attempt.node for task in client.tasks(ids=tiles) for attempt in task.attempts[:-1]}
    if not {leader, follower} <= interrupted:
        raise RaftdError(f"expected tiles from {leader} and {follower} to be rendered again")
    announce(f"the tiles that {leader} and {follower} had started were rendered again")


@contextmanager
def hold_tiles(client: Client, tiles: Sequence[str], nodes: set[str]) -> Iterator[None]:
    """Resume these tiles, but freeze the slots during the block, so that every node has an unfinished one."""
    slot_pids = [find_slot_pid(client, node) for node in nodes]
    try:
        for pid in slot_pids:
            os.kill(pid, signal.SIGSTOP)
        client.resume(*tiles)
        wait_until(lambda: client.status().running == len(nodes), "a tile on every node")
        yield
    finally:
        for pid in slot_pids:
            with suppress(ProcessLookupError):  # the slot died with its node
                os.kill(pid, signal.SIGCONT)


def find_slot_pid(client: Client, node: str) -> int:
    """Return the pid of a node's only slot, which is the parent of the programs that it runs."""
    task = client.submit(Submission("shell", ("sh", "-c", "echo $PPID"), require={"node": node}))
    return int(client.result(task, timeout=TIMEOUT_S))


def find_lost_nodes(client: Client) -> set[str]:
    return {node.name for node in client.status().nodes if node.health == "lost"}


@contextmanager
def start_cluster() -> Iterator[Client]:
    """Replace any cluster from an earlier run, and delete the new one after the block."""
    raftctl("cluster down --purge")
    try:
        raftctl(f"cluster up -n {len(NODES)} --slots 1 --timeout {TIMEOUT_S}s")
        with Client(timeout=TIMEOUT_S) as client:
            yield client
    except Exception:
        for log in sorted(OUTPUT.rglob("raftd.log")):
            print(f"the end of {log}:", *log.read_text().splitlines()[-5:], sep="\n  ", file=sys.stderr)
        raise
    finally:
        raftctl("cluster down --purge")


def raftctl(arguments: str) -> None:
    """Run a command, and show its output only if it fails."""
    argv = [sys.executable, "-m", "raftctl", *arguments.split()]
    result = subprocess.run(
        argv, capture_output=True, text=True, timeout=TIMEOUT_S, check=False, process_group=0
    )
    if result.returncode:
        raise RaftdError(f"raftctl {arguments} failed:\n{result.stdout}{result.stderr}")


@contextmanager
def in_background(command: str, process_group: int | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Run a Python module during the block, and then wait for it to succeed."""
    with subprocess.Popen([sys.executable, "-m", *command.split()], process_group=process_group) as process:
        try:
            yield process
            if process.wait(TIMEOUT_S):
                raise RaftdError(f"{command} failed")
        finally:
            process.terminate()


def wait_until(predicate: Callable[[], object], what: str) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not predicate():
        if time.monotonic() > deadline_s:
            raise RaftdError(f"timed out after {TIMEOUT_S} s waiting for {what}")
        time.sleep(0.2)


def announce(text: str) -> None:
    if not HAS_PREVIEW:
        print(text, flush=True)


def exit_on_signal(signum: int, _frame: object) -> None:
    signal.signal(signum, signal.SIG_IGN)  # a second Ctrl-C must not interrupt the cleanup
    sys.exit(128 + signum)


if __name__ == "__main__":
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, exit_on_signal)
    try:
        main()
    except (RaftdError, subprocess.TimeoutExpired) as error:
        sys.exit("\n".join((f"the demo failed: {error}", *getattr(error, "__notes__", ()))))

"""A process that behaves like raftd but runs no tasks.

It creates and locks its data directory, listens, and ends on SIGTERM and SIGQUIT. It writes its state to ``view.json``
next to the data directory. The state directory of raftctl contains the directories of all clusters. When a signal ends
this process, it appends the name of the signal to the file ``signals`` there.

These files next to the data directory change its behaviour: ``refuse`` (the data directory cannot be created),
``crash`` (the command ``raftd run`` fails at once, with the text of this file), ``damaged`` (it refuses its data
directory), ``deaf`` (it ignores signals), ``child`` (it leaves a child process). In the state directory, ``refuse`` and
``crash`` affect all nodes.
"""

import fcntl
import json
import os
import signal
import socket
import sys
from pathlib import Path


def value_of(flag: str) -> str:
    return next((word.partition("=")[2] for word in sys.argv if word.startswith(f"--{flag}=")), "")


def fail(code: int, message: str) -> None:
    print(f"error: {message}", file=sys.stderr)
    sys.exit(code)


def create(data: Path) -> None:
    if (data.parent / "refuse").exists() or (data.parent.parent.parent / "refuse").exists():
        fail(2, "refused, as the test wants it")
    data.mkdir(exist_ok=True)
    made = {"name": value_of("name"), "store_id": os.urandom(8).hex(), "config": value_of("config")}
    (data / "identity.json").write_text(json.dumps(made))


def run(data: Path) -> None:
    if not Path(value_of("join-file")).exists():
        fail(2, "cannot read the join file")
    if not (data / "identity.json").exists():
        create(data)
    if (data.parent / "damaged").exists():
        fail(3, f"{data} is damaged\ntry: raftctl node replace NODE")
    for crash in (data.parent / "crash", data.parent.parent.parent / "crash"):
        if crash.exists():
            fail(1, crash.read_text() or "crashed, as the test wants it")
    lock = os.open(data / "lock", os.O_RDWR | os.O_CREAT)  # locked until the process ends
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        fail(3, f"{data} is in use by another raftd")
    os.write(lock, f"{os.getpid():<10}".encode())
    host, _, port = value_of("listen").partition(":")
    listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, int(port)))
    except OSError as error:
        fail(1, f"{host}:{port}: {error.strerror}")
    listener.listen()
    if (data.parent / "child").exists():
        import subprocess  # not at the top: this import takes a fifth of the start-up time

        subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"], start_new_session=True)
    name = json.loads((data / "identity.json").read_text())["name"]

    def end(number: int, _: object) -> None:
        with (data.parent.parent.parent / "signals").open("a") as file:
            file.write(f"{name} {signal.Signals(number).name}\n")
        sys.exit(0)

    for number in (signal.SIGTERM, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN if (data.parent / "deaf").exists() else end)
    Path(value_of("log-file")).write_text("serving\n")
    (data.parent / "view.json").write_text(json.dumps({"name": name, "pid": os.getpid()}))
    while True:
        signal.pause()


if __name__ == "__main__":
    run(Path(value_of("data-dir")))

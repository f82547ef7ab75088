"""Spawns processes that are hard to kill: `tree.py FILE stay|leave`.

It writes these pids to FILE, one per line: its own, a child in a new session, a stopped child, a child that ignores
SIGTERM, and a double-forked daemon with an empty environment. It then waits (`stay`) or exits (`leave`).
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

IGNORE_SIGTERM = (
    "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print(flush=True); signal.pause()"
)


def spawn_daemon() -> int:
    """Start a daemon with its own session, an empty environment and no open files; return its process id."""
    reader, writer = os.pipe()
    if os.fork() == 0:
        os.setsid()
        pid = os.fork()
        if pid:
            os.write(writer, str(pid).encode())
            os._exit(0)
        os.closerange(0, 64)
        os.chdir("/")
        os.execve("/bin/sleep", ["sleep", "1000"], {})
    os.close(writer)
    os.wait()
    return int(os.read(reader, 32))


def main() -> None:
    file, mode = sys.argv[1:]
    own_session = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    stopped = subprocess.Popen(["sleep", "1000"])
    os.kill(stopped.pid, signal.SIGSTOP)
    ignorer = subprocess.Popen(
        [sys.executable, "-S", "-c", IGNORE_SIGTERM], stdout=subprocess.PIPE, start_new_session=True
    )
    assert ignorer.stdout is not None
    ignorer.stdout.readline()
    pids = [os.getpid(), own_session.pid, stopped.pid, ignorer.pid, spawn_daemon()]
    temporary = Path(file + ".new")
    temporary.write_text("".join(f"{pid}\n" for pid in pids))
    temporary.rename(file)
    print("ready", flush=True)
    if mode == "stay":
        signal.pause()


if __name__ == "__main__":
    main()

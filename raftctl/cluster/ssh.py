"""`Shell`: runs scripts on another host, over ssh with the user's own settings. It does not know about nodes."""

import asyncio
import os
import shutil
import signal
import subprocess
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from threading import Thread
from typing import Any, TypeVar

from plumbum import SshMachine, local
from plumbum.commands.base import BaseCommand

from raftctl.base.text import sanitize
from raftctl.errors import CliError

CONNECT_TIMEOUT_S = 10
SCRIPT_TIMEOUT_S = 60.0
"""How long a script may take. A host can answer and still hang, for example if its home directory does."""

_OPTIONS = (
    "-oBatchMode=yes",
    f"-oConnectTimeout={CONNECT_TIMEOUT_S}",
    "-oServerAliveInterval=5",
    "-oRemoteCommand=none",
    "-oClearAllForwardings=yes",
    "-oForwardAgent=no",  # the node and the tasks of all users would inherit the user's keys and screen
    "-oForwardX11=no",
)
_OUTPUT_MARKER = "-- the output begins --"  # a login shell may print a banner before

T = TypeVar("T")


class HostError(CliError):
    """ssh or a script has failed. The message does not name the host."""


def _find_ssh() -> BaseCommand:
    if (program := shutil.which("ssh")) is None:
        raise CliError("this machine has no program ssh", "install OpenSSH's client")
    # plumbum has read the environment when it was imported, and it may have changed since. BatchMode does not apply to
    # a jump host, whose ssh could open a window to ask for a password.
    return local[program].with_env(**{**os.environ, "SSH_ASKPASS_REQUIRE": "never"})


def resolve_host(target: str) -> str:
    """Return the real name of ``[USER@]HOST``, which may be an alias in the user's settings. This does not connect."""
    _, text, _ = _find_ssh()["-G", target].run(
        retcode=None
    )  # if the settings are wrong, connecting will say so
    names = (line.removeprefix("hostname ") for line in text.splitlines() if line.startswith("hostname "))
    return next(names, target.rpartition("@")[2])


class _Machine(SshMachine):
    """Reports each ssh process as soon as it exists, so that another thread can end one that hangs."""

    def __init__(self, target: str, on_spawn: Callable[["subprocess.Popen[bytes]"], None]) -> None:
        self._on_spawn = on_spawn
        # Without a terminal (new_session), ssh cannot ask anything. Nothing is copied with scp.
        super().__init__(
            target,
            ssh_command=_find_ssh(),
            scp_command=_find_ssh(),
            ssh_opts=_OPTIONS,
            connect_timeout=None,
            new_session=True,
        )

    def popen(self, *args: Any, **kwargs: Any) -> Any:
        process: Any = super().popen(*args, **kwargs)
        self._on_spawn(process)
        return process

    def run(self, script: str) -> tuple[int | None, str, str]:
        # Use the connection that is open already: each command of plumbum would open another one.
        return self._session.run(f"(\n{script}\n) </dev/null 2>&1", retcode=None)


class Shell:
    """One connection to ``[USER@]HOST``, which is opened by the first script. Methods raise HostError."""

    def __init__(self, target: str) -> None:
        self._target = target
        self._thread: Thread | None = None
        self._machine: _Machine | None = None
        self._processes: list[subprocess.Popen[bytes]] = []
        self._is_closed = False

    async def run(self, script: str, extra_s: float = 0) -> str:
        """Run a script with ``/bin/sh``, and return what it has printed, which must be less than 64 KiB.

        The script is sent on the standard input, so other users cannot see secrets in it. It may take `extra_s`
        longer than other scripts.
        """
        code, text, _ = await self._call(lambda machine: machine.run(script), SCRIPT_TIMEOUT_S + extra_s)
        if code:
            raise HostError(
                _last_line(text) or f"a command has ended with code {code}", f"ssh {self._target}"
            )
        return text

    async def stream(self, command: str, write: Callable[[str], None]) -> None:
        """Run one line with ``/bin/sh``, and show all that it prints. Its input ends when this shell is closed."""

        def read(machine: _Machine) -> None:
            process = machine.popen(["/bin/sh"], ["-T"], new_session=True)
            process.stdin.write(f"echo; echo '{_OUTPUT_MARKER}'; {command}; exit 0\n".encode())
            process.stdin.flush()
            marker_seen = False
            for raw_line in process.stdout:
                if marker_seen:
                    write(raw_line.decode(errors="replace"))
                marker_seen = marker_seen or raw_line.strip() == _OUTPUT_MARKER.encode()
            if process.wait():
                raise self._connection_error("")

        await self._call(read, None)

    async def _call(self, func: Callable[[_Machine], T], timeout_s: float | None) -> T:
        if self._is_closed:
            raise HostError("the connection was lost", f"ssh {self._target} true")

        def connect() -> _Machine:
            self._machine = self._machine or _Machine(self._target, self._track_process)
            return self._machine

        try:
            machine = await asyncio.wait_for(self._run_in_thread(connect), 2 * CONNECT_TIMEOUT_S)
            return await asyncio.wait_for(self._run_in_thread(lambda: func(machine)), timeout_s)
        except TimeoutError:
            self._kill()
            raise HostError("its shell does not answer", f"ssh {self._target} true") from None
        except (EOFError, BrokenPipeError) as error:  # plumbum's errors about ssh are EOFErrors
            if isinstance(error, BrokenPipeError) and timeout_s is None:
                raise  # the reader of `write` has gone
            raise self._connection_error(getattr(error, "stderr", "")) from None

    def _run_in_thread(self, func: Callable[[], T]) -> asyncio.Future[T]:
        """Run `func` in a daemon thread: a ControlMaster may keep the pipes of a killed ssh open for ever."""
        future = Future[T]()

        def run() -> None:
            try:
                future.set_result(func())
            except Exception as error:
                future.set_exception(error)

        future.set_running_or_notify_cancel()
        self._thread = Thread(target=run, daemon=True)
        self._thread.start()
        return asyncio.wrap_future(future)

    def _connection_error(self, output: str) -> HostError:
        """Return the error of an ssh that has ended. `output` is the part of its stderr that was read already."""
        self._kill()
        with suppress(ValueError):  # plumbum may have closed the pipe
            if (stderr := self._processes[-1].stderr) is not None:
                output += "\n" + stderr.read().decode(errors="replace")
        reason = _last_line(output) or "the connection was lost"
        if "Permission denied" in reason:
            return HostError(f"it needs a password or another key ({reason})", f"ssh-copy-id {self._target}")
        return HostError(reason, f"ssh {self._target} true")

    def _track_process(self, process: "subprocess.Popen[bytes]") -> None:
        self._processes.append(process)
        if self._is_closed:
            self._kill()

    def _kill(self) -> None:
        self._is_closed = True
        for process in self._processes:
            if process.returncode is None:
                with suppress(ProcessLookupError, PermissionError):  # macOS refuses this for a zombie
                    os.killpg(process.pid, signal.SIGKILL)  # with the process of a ProxyCommand

    def close(self) -> None:
        """End the connection, also while a script runs."""
        self._kill()
        if self._thread is not None:
            self._thread.join(1.0)
            if self._thread.is_alive():
                return  # closing a pipe would wait for the thread that reads it
        for process in self._processes:
            with suppress(BrokenPipeError), process:  # this closes its pipes, and waits for it
                pass


def _last_line(text: str) -> str:
    return sanitize(text.strip().rpartition("\n")[2].strip())

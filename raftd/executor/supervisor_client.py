"""raftd's side of the supervisor protocol: launches the supervisor, talks to it, and restarts it if it dies.

Slot process events go to a ``SlotListener``. Messages to the slots themselves go through ``slot_link``.

A wide node sends more in one renewal than the socket holds, so a full socket is no hang. The supervisor is judged by
its progress instead.
"""

from __future__ import annotations

import asyncio
import fcntl
import hashlib
import logging
import os
import site
import socket
import subprocess
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import raftd
from raftd.base import installation
from raftd.base.background import BackgroundTasks
from raftd.base.backoff import ExponentialBackoff
from raftd.base.expendable import skip_on_error
from raftd.base.fd_limits import INHERITED_LIMIT
from raftd.errors import Unavailable
from raftd.executor.config import ExecutorConfig
from raftd.executor.supervisor import (
    FDS_COUNT,
    LOCK_FILE,
    MESSAGE_BYTES,
    ExitCause,
    Op,
    SupervisorMessage,
    decode,
)
from raftd.slot.system import killing, lease_clock
from raftd.storage.errors import storage_errors

log = logging.getLogger(__name__)

STORE_VARIABLE = "RAFTD_SLOT_OF"
"""Environment variable that holds the store id, so that operators can tell which node a process belongs to."""

_MARKER_VARIABLE = "RAFTCTL_NODE"
"""Tags a local cluster's node. Its slots inherit the tag, so that ``raftctl`` can wait for all of them to exit."""

_RESTART_INITIAL_S = 0.1
_RESTART_MAX_S = 5.0
_STABLE_UPTIME_S = 30.0
_REPLACED_POLL_S = 0.5

_STALL_POLL_MS = 100
_MAX_STALL_MS = 30_000
"""How long the supervisor may leave its socket full. While the lease is valid, that only delays starts and stops."""
_MAX_EXPIRED_STALL_MS = 2_000
"""The same limit once the lease has expired. A stall that began with the last renewal has already lasted longer."""


@dataclass(frozen=True, slots=True)
class SlotPipes:
    """raftd's ends of a slot process's sockets and pipes. The recipient must close them.

    Attributes:
        queue_writer, queue_reader: see ``attempt_queue.QueueWriter``.
    """

    slot: int
    serial: int
    pid: int
    sock: socket.socket
    stdout: int
    stderr: int
    queue_writer: socket.socket
    queue_reader: socket.socket


class SlotListener(Protocol):
    """Callbacks for slot process events, invoked on the event loop."""

    def on_ready(self) -> None:
        """Called once all slots of previous supervisors and their process trees are gone."""

    def on_down(self) -> None:
        """Called when the supervisor has died. Its slots' processes may survive until the next ``on_ready``."""

    def on_backlog_cleared(self) -> None:
        """Called when ``SupervisorClient.has_backlog`` has become false because all messages were sent."""

    def on_spawned(self, pipes: SlotPipes) -> None:
        """Called when a slot process has been spawned."""

    def on_exited(self, slot: int, serial: int, status: int, cause: ExitCause) -> None:
        """Called when a slot's whole process tree has exited.

        Args:
            slot: the slot index.
            serial: identifies the process, as in ``SlotPipes``.
            status: the wait status.
        """


def process_mark(config: ExecutorConfig) -> int:
    """Return the mark inherited by every process under this node's supervisors (see ``killing.mark_process``).

    It is derived from the store id and the data directory's inode, so a copied directory has a different mark.
    """
    inode = config.node.data_dir.stat().st_ino
    digest = hashlib.sha256(f"{config.store_id} {inode}".encode()).digest()
    return (1 << 62) | int.from_bytes(digest[:8], "big") >> 2


class SupervisorClient:
    """Keeps one supervisor running, restarting it with exponential backoff."""

    def __init__(self, config: ExecutorConfig, listener: SlotListener) -> None:
        self._config = config
        self._listener = listener
        self._process: subprocess.Popen[bytes] | None = None  # the guard, the supervisor's parent
        self.pid = 0
        """The supervisor's pid; 0 until it is ready."""
        self._sock: socket.socket | None = None
        self._inbox = b""
        self._outbox = bytearray()
        self._stalled_ms = 0
        self._stall_timer: asyncio.TimerHandle | None = None
        self._fds: list[int] = []
        self._deadline_ms = 0
        self._added_slots: set[int] = set()
        self._ready = asyncio.Event()
        self._exited = asyncio.Event()
        self._stopping = asyncio.Event()
        self._restart_task: asyncio.Task[None] | None = None

    async def start(self, timeout_s: float = 30.0) -> None:
        """Start the supervisor and wait until it is ready and all leftover processes are gone.

        Raises:
            StorageFailed: its lock file cannot be opened.
            Unavailable: it was not ready within ``timeout_s``.
        """
        lock_path = self._config.node.data_dir / LOCK_FILE
        with storage_errors(f"opening {lock_path}"):  # the supervisor could only crash until the timeout
            os.close(os.open(lock_path, os.O_RDWR | os.O_CREAT, 0o600))
        self._restart_task = BackgroundTasks().spawn(self._restart_loop(), "supervisor")
        try:
            async with asyncio.timeout(timeout_s):
                await self._ready.wait()
        except TimeoutError:
            await self.stop(1.0)
            raise Unavailable(
                f"the executor's supervisor was not ready within {timeout_s:.0f} s",
                hint=f"look for stuck processes with {STORE_VARIABLE}={self._config.store_id:016x} in their "
                "environment",
            ) from None

    async def stop(self, timeout_s: float) -> None:
        """Stop the supervisor and all slots; kill them after ``timeout_s``."""
        self._stopping.set()
        self._send(SupervisorMessage(Op.QUIT))
        if self._restart_task is None:
            return
        try:
            async with asyncio.timeout(timeout_s):
                await asyncio.shield(self._restart_task)
        except TimeoutError:
            if self._process is not None:
                self._process.kill()  # killing the guard takes down the supervisor and its slots
            await self._restart_task

    @property
    def has_backlog(self) -> bool:
        """See ``slot_pool.SlotControl``."""
        return bool(self._outbox)

    def set_lease(self, deadline_ms: int) -> None:
        """Set the deadline (``lease_clock.boottime_ms``) at which slots without their own lease are killed."""
        self._deadline_ms = deadline_ms
        self._send(SupervisorMessage(Op.LEASE, value=deadline_ms))

    def term(self, serial: int) -> None:
        """See ``slot_pool.SlotControl``."""
        self._send(SupervisorMessage(Op.TERM, serial=serial))

    def kill(self, serial: int) -> None:
        """Kill a slot's process tree and respawn the slot."""
        self._send(SupervisorMessage(Op.KILL, serial=serial))

    def set_slot_lease(self, serial: int, deadline_ms: int) -> None:
        """See ``slot_pool.SlotControl``."""
        self._send(SupervisorMessage(Op.SLOT_LEASE, serial=serial, value=deadline_ms))

    def set_added(self, index: int, enabled: bool) -> None:
        """Start or stop an added slot's process."""
        if not enabled:
            self._added_slots.discard(index)
            self._send(SupervisorMessage(Op.REMOVE, slot=index))
        elif index not in self._added_slots:
            self._added_slots.add(index)
            self._send(SupervisorMessage(Op.ADD, slot=index))

    # --- process lifecycle ------------------------------------------------------------------------------------------

    async def _restart_loop(self) -> None:
        loop = asyncio.get_running_loop()
        backoff = ExponentialBackoff(_RESTART_INITIAL_S, _RESTART_MAX_S)
        while not self._stopping.is_set():
            started_at = loop.time()
            self._exited.clear()
            try:
                if await asyncio.to_thread(installation.is_replaced):
                    if await asyncio.to_thread(self._kill_leftovers):
                        self._listener.on_ready()
                    await asyncio.sleep(_REPLACED_POLL_S)
                    continue
                if self._stopping.is_set():
                    return
                process = self._launch(loop)
            except OSError as error:
                log.error("cannot start the supervisor: %s", error)
            else:
                await self._exited.wait()
                await asyncio.to_thread(process.wait)
            if self._stopping.is_set():
                return
            log.error("supervisor and all slots died; restarting")
            self._listener.on_down()
            if loop.time() - started_at > _STABLE_UPTIME_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_delay())

    def _kill_leftovers(self) -> bool:
        """Kill a dead supervisor's processes, and return whether all are gone. Blocks.

        Its successor normally does this, but none can start until the node restarts, and a drain would wait forever.
        """
        if killing.kill_marked(process_mark(self._config), exclude=()):
            return False
        with (self._config.node.data_dir / LOCK_FILE).open("rb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
        return True

    def _launch(self, loop: asyncio.AbstractEventLoop) -> subprocess.Popen[bytes]:
        config = self._config
        with skip_on_error(work_dir := config.node.data_dir / "work"):
            work_dir.mkdir(0o700, parents=True, exist_ok=True)
        parent_sock, child_sock = socket.socketpair()
        with child_sock, ExitStack() as on_error:
            on_error.callback(parent_sock.close)
            command = [
                *installation.module_command("raftd.executor.supervisor"),
                str(child_sock.fileno()), str(config.node.data_dir.absolute()), str(process_mark(config)),
                str(config.node.slots), str(config.node.slot_nice), str(INHERITED_LIMIT),
                str(int(lease_clock.includes_suspend())),
            ]  # fmt: skip
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                pass_fds=[child_sock.fileno()],
                env=self._build_env(),
                cwd=config.node.data_dir,
                start_new_session=True,
            )
            on_error.pop_all()
        parent_sock.setblocking(False)
        self._sock = parent_sock
        self._inbox = b""
        loop.add_reader(parent_sock, self._on_readable)
        if self._deadline_ms:
            self._send(SupervisorMessage(Op.LEASE, value=self._deadline_ms))
        return self._process

    def _build_env(self) -> Mapping[str, str]:
        env = self._config.base_env()
        env[STORE_VARIABLE] = f"{self._config.store_id:016x}"
        if marker := os.environ.get(_MARKER_VARIABLE):
            env[_MARKER_VARIABLE] = marker
        # When raftd runs from an uninstalled checkout, tasks need PYTHONPATH to import it.
        root = str(Path(raftd.__file__).absolute().parent.parent)
        if root not in (*site.getsitepackages(), site.getusersitepackages()):
            env["PYTHONPATH"] = os.pathsep.join(part for part in (root, env.get("PYTHONPATH", "")) if part)
        return env

    # --- messages ---------------------------------------------------------------------------------------------------

    def _send(self, message: SupervisorMessage) -> None:
        """Send a message, or buffer it in order. The socket holds fewer messages than a wide node has slots."""
        if self._sock is None:
            return
        had_backlog = self.has_backlog
        self._outbox += message.encode()
        if not had_backlog and not self._write():
            loop = asyncio.get_running_loop()
            loop.add_writer(self._sock, self._flush)
            self._stall_timer = loop.call_later(_STALL_POLL_MS / 1000, self._check_stall)

    def _write(self) -> bool:
        """Write as much of the backlog as fits, and return whether that was all."""
        assert self._sock is not None
        # On an error, the socket is full, or the supervisor has died and _on_readable handles that.
        with suppress(OSError):
            del self._outbox[: self._sock.send(self._outbox)]
            self._stalled_ms = 0
        return not self._outbox

    def _flush(self) -> None:
        if self._write():
            self._drop_backlog()
            self._listener.on_backlog_cleared()

    def _drop_backlog(self) -> None:
        assert self._sock is not None
        asyncio.get_running_loop().remove_writer(self._sock)
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        self._outbox.clear()
        self._stalled_ms = 0

    def _check_stall(self) -> None:
        """Kill a supervisor that has stopped reading, because it cannot enforce the lease either."""
        # Count polls instead of reading the clock, so that raftd's own stalls do not count.
        self._stalled_ms += _STALL_POLL_MS
        timer = asyncio.get_running_loop().call_later(_STALL_POLL_MS / 1000, self._check_stall)
        self._stall_timer = timer
        self._flush()
        has_lease = lease_clock.boottime_ms() < self._deadline_ms
        if self._stalled_ms >= (_MAX_STALL_MS if has_lease else _MAX_EXPIRED_STALL_MS):
            log.error(
                "supervisor is unresponsive: it has read nothing for %.0f s; killing it",
                self._stalled_ms / 1000,
            )
            timer.cancel()
            if self._process is not None:
                self._process.kill()  # killing the guard takes down the supervisor and its slots

    def _on_readable(self) -> None:
        assert self._sock is not None
        while True:
            try:
                data, fds, _, _ = socket.recv_fds(self._sock, MESSAGE_BYTES - len(self._inbox), FDS_COUNT)
            except BlockingIOError:
                return
            except ConnectionError:
                data, fds = b"", []
            for fd in fds:
                os.set_inheritable(fd, False)
            self._fds.extend(fds)
            if not data:
                self._on_closed()
                return
            self._inbox += data
            if len(self._inbox) == MESSAGE_BYTES:
                message, fds = decode(self._inbox), self._fds
                self._inbox, self._fds = b"", []
                self._on_message(message, fds)

    def _on_message(self, message: SupervisorMessage, fds: list[int]) -> None:
        if message.op is Op.READY:
            self.pid = message.pid
            for index in self._added_slots:
                self._send(SupervisorMessage(Op.ADD, slot=index))
            self._ready.set()
            self._listener.on_ready()
        elif message.op is Op.SPAWNED:
            self._send(SupervisorMessage(Op.RECEIVED, serial=message.serial))
            if len(fds) < FDS_COUNT:
                self._replace_unreachable(message, fds)
                return
            sock, stdout, stderr, *queue = fds
            self._listener.on_spawned(
                SlotPipes(
                    message.slot,
                    message.serial,
                    message.pid,
                    socket.socket(fileno=sock),
                    stdout,
                    stderr,
                    *(socket.socket(fileno=end) for end in queue),
                )
            )
        elif message.op is Op.EXITED:
            self._listener.on_exited(message.slot, message.serial, message.value, message.cause)

    def _replace_unreachable(self, message: SupervisorMessage, fds: list[int]) -> None:
        """Respawn a slot whose descriptors were lost because raftd hit its open file limit.

        The respawn is delayed to give raftd time to free descriptors.
        """
        log.error("too many open files: cannot connect to slot %d; it will be restarted", message.slot)
        for fd in fds:
            os.close(fd)
        asyncio.get_running_loop().call_later(_RESTART_MAX_S, self.kill, message.serial)

    def _on_closed(self) -> None:
        if self._sock is not None:
            asyncio.get_running_loop().remove_reader(self._sock)
            self._drop_backlog()
            self._sock.close()
            self._sock = None
        for fd in self._fds:
            os.close(fd)
        self._fds = []
        self._exited.set()

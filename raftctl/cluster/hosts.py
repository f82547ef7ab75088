"""`SshBackend`: the `Machines` of a cluster whose nodes are started over ssh, each on a host of its own.

On its host, a node has the directory ``$XDG_STATE_HOME/raftd/CLUSTER-ID/NAME`` with its join file, its data and its
logs. So hosts can share a home directory. A host needs only ``raftd``, ``sh`` and ``ps``.
"""

import asyncio
import re
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from shlex import join, quote

from raftctl.cluster import machines, spawn, ssh, start_errors
from raftctl.cluster.machines import LaunchStatus
from raftctl.cluster.membership import LEADER
from raftctl.cluster.start_errors import HostFailed, HostsFailed, StartFailed
from raftctl.discovery.cluster_files import (
    DATA,
    ERROR,
    LOG,
    STDERR,
    ClusterDirectory,
    HostFile,
    NodeStatus,
    replace_file,
    write_json,
)
from raftctl.discovery.cluster_record import ClusterRecord, NodeRecord
from raftctl.discovery.endpoints import NO_FILES
from raftctl.discovery.process import ProcessState
from raftctl.errors import UsageError
from raftd import __version__
from raftd.base.addresses import DEFAULT_PORT
from raftd.base.bounded_read import decode, read_small
from raftd.base.config import NODE_STOP_S, check_name, is_loopback
from raftd.errors import ConfigError, Remedy
from raftd.security import join_file

LOOK_S = 1.0
"""How often a start looks whether its processes still run."""

LOGOUT_DELAY_S = 2.0
"""How long a host may take to end the processes of an ssh session that has ended."""

_HOST = re.compile(r"(?P<target>(?:\w[\w.@-]*@)?(?P<host>\w[\w.-]*))(?::(?P<port>[0-9]{1,5}))?", re.ASCII)

# The beginning of each script; $node is the end of the node's directory. A node is found by its command line, and not
# by a stored pid: a lost connection cannot leave a node without one, and a reboot cannot give it to another process.
# With [r], the pattern does not find the grep of another command that looks at the same time.
_FUNCTIONS = r"""
dir="${XDG_STATE_HOME:-$HOME/.local/state}/raftd/$node"
look() {
    all=$(ps -ww -U "$(id -u)" -o pid= -o state= -o args=) || exit
    own=$(printf '%s\n' "$all" | LC_ALL=C grep -e " [r]un --join-file=.*/$node/node.join ")
    pids=$(echo "$own" | awk '{print $1}')
}
left() { grep -lsxzF "RAFTCTL_STARTED=$node" /proc/[0-9]*/environ | cut -d / -f 3; }
alive() { for pid; do ps -o state= -p "$pid"; done | grep -qv Z; }
wait_gone() { tenths=$1; shift; while alive "$@"; do [ $((tenths -= 1)) -gt 0 ] || return 1; sleep 0.1; done; }
kill_now() { kill -KILL "$@" 2>/dev/null; wait_gone 100 "$@" || { echo "SIGKILL has not ended $*"; exit 1; }; }
"""
# A zero byte separates the files. After a power failure, a log may contain such bytes, too.
_LOOK = rf"""
look; echo "$own"
for file in {DATA}/identity.json {STDERR} {LOG} {ERROR} node.join; do
    printf '\0'; tail -c 8000 "$dir/$file" 2>/dev/null | LC_ALL=C tr -d '\000'
done
"""


def parse_hosts(
    members: Sequence[str], workers: Sequence[str], others: Sequence[NodeRecord] = ()
) -> list[NodeRecord]:
    """Return the nodes for hosts, each as ``[USER@]HOST[:PORT]``.

    Raises:
        UsageError: a host is not valid, is named twice, or has one of the `others`.
    """
    nodes: list[NodeRecord] = []
    short_names = Counter(
        word.rpartition("@")[2].split(":")[0].split(".")[0] for word in (*members, *workers)
    )
    for position, word in enumerate((*members, *workers)):
        is_worker, found = position >= len(members), _HOST.fullmatch(word)
        if found is None or (found["port"] and (is_worker or not 0 < int(found["port"]) < 65535)):
            raise UsageError(
                f"{word!r} is not a host", "m1 or anna@m1; for a member also m1:7411, with the port of raftd"
            )
        host, short = ssh.resolve_host(found["target"]), found["host"].split(".")[0]
        name = short if short_names[short] == 1 and not short.isdecimal() else found["host"].replace(".", "-")
        if twin := next((node for node in (*others, *nodes) if name == node.name or host == node.host), None):
            raise UsageError(f"{word}: this host is named twice, also as {twin.ssh}", "name each host once")
        if check_name("the host", name) == LEADER:
            raise UsageError(
                f"{name!r} cannot be the name of a node", "give the host an alias in ~/.ssh/config"
            )
        port = int(found["port"] or DEFAULT_PORT)
        nodes.append(NodeRecord(name, "", port, worker=is_worker, host=host, ssh=found["target"]))
    alone = [node for node in nodes if is_loopback(node.host)]
    if len(alone) < len(nodes) and (member := next((node for node in alone if not node.worker), None)):
        raise UsageError(
            f"other hosts cannot reach {member.name} at {member.host}", "the name by which they know it"
        )
    return nodes


class SshBackend:
    """See `Machines`. All hosts are asked at the same time. `record` is None if it is damaged."""

    def __init__(
        self, directory: ClusterDirectory, record: ClusterRecord | None, progress: Callable[[str], None]
    ) -> None:
        self._directory = directory
        self._record = record
        self._progress = progress
        self._shells: dict[str, ssh.Shell] = {}
        self._started: set[str] = set()
        self._look_at_s = 0.0

    async def look(self, names: Collection[str], *, to_start: bool = False) -> Sequence[StartFailed]:
        """See `Machines`. Before the first start of a node, check the version of raftd on its host."""

        async def look(name: str) -> None:
            if self._directory.host_file(name).exists():
                await self._look(name)
            elif to_start and self._record is not None:
                await self._check(self._record, self._record.node(name))

        self._progress(f"asking {', '.join(names)}")
        return await self._on_each(names, look)

    async def _check(self, record: ClusterRecord, node: NodeRecord) -> None:
        raftd = record.options.raftd
        said = await self._shell(node.name, node.ssh).run(f"{_program(raftd)} version || [ $? = 127 ]")
        if (found := re.findall(r"^raftd (\S+)$", said, re.MULTILINE)) != [__version__]:
            problem = f"it has raftd {found[0]}, not {__version__}" if found else f"it has no program {raftd}"
            raise ssh.HostError(
                problem,
                f"--raftd PATH; to install it there, in the source directory of raft-scheduler {__version__}: "
                "python3 -m venv ~/raft && ~/raft/bin/pip install . (PATH is then raft/bin/raftd)",
            )

    async def _look(self, name: str) -> None:
        directory = self._directory
        processes, identity, stderr, log, error, keys = (await self._run(name, _LOOK)).split("\0", 5)
        if words := processes.split():
            state = ProcessState.PAUSED if words[1].startswith("T") else ProcessState.RUNNING
            directory.remote_status[name] = NodeStatus(state, str(state), int(words[0]))
        else:
            is_lost = directory.has_store(name) and not identity
            directory.remote_status[name] = NodeStatus(ProcessState.GONE, NO_FILES if is_lost else "down")
        directory.stderr(name).write_text(stderr)
        directory.log(name).write_text(log)
        directory.error_file(name).write_text(error)
        if identity and not directory.has_store(name):
            directory.data(name).mkdir(exist_ok=True)
            replace_file(directory.identity_file(name), identity)
        self._keep_keys(name, keys)

    def _keep_keys(self, name: str, text: str) -> None:
        """Update the copy of a member's join file, to which the member writes the keys of ``cluster renew-key``."""
        if self._record is None or (node := self._record.node(name)).worker:
            return
        own, new = self._directory.join_file(node), self._directory.node(name) / "node.join"
        if not own.exists() or own.read_text() != text:
            replace_file(new, text)
            with suppress(ConfigError):  # a missing or damaged file must not replace the copy
                join_file.read(new)
                new.replace(own)

    async def launch(
        self, record: ClusterRecord, nodes: Sequence[NodeRecord], *, moved: bool
    ) -> Mapping[str, LaunchStatus | StartFailed]:
        """See `Machines`."""
        directory, looks = self._directory, time.monotonic() >= self._look_at_s
        results: dict[str, LaunchStatus | StartFailed] = {}

        async def launch(name: str) -> None:
            if looks and name in self._started:
                await self._look(name)
            if directory.state(name) is not ProcessState.GONE:
                return
            if name in self._started:
                raise start_errors.early_exit_error(directory, name, None)
            await self._spawn(record, record.node(name), moved)
            self._started.add(name)
            results[name] = LaunchStatus.STARTED

        failures = await self._on_each([node.name for node in nodes], launch)
        if looks:
            self._look_at_s = time.monotonic() + LOOK_S
        return results | {failure.node: failure for failure in failures}

    async def _spawn(self, record: ClusterRecord, node: NodeRecord, moved: bool) -> None:
        directory, name, options = self._directory, node.name, record.options
        if directory.status(name).label == NO_FILES and not node.worker:  # see LocalBackend._spawn
            problem = f"{name} cannot be started: its data directory on {node.ssh} is missing or empty"
            try_ = f"mount its disk; if it is lost: raftctl node replace {name} {name}"
            raise StartFailed(name, problem, (), try_, Remedy.REPLACE)
        directory.node(name).mkdir(mode=0o700, exist_ok=True)
        # Write this first: from now on, only the host knows whether the node runs.
        write_json(directory.host_file(name), HostFile(node.ssh, f"{record.name}-{record.cluster_id}/{name}"))
        words = [f"--name={name}", *spawn.build_common_args(options), *["--moved"] * moved]
        if options.slots or (options.slots == 0 and not node.worker):  # 0 is meant for login nodes
            words.append(f"--slots={options.slots}")
        # A member keeps its own file up to date. That of the workers is kept up to date here.
        keep = "" if node.worker else "[ -s node.join ] || "
        script = f"{keep}put node.join {quote(directory.join_file(node).read_text())}\n"
        if options.config is not None:
            script += f"put raftd.toml {quote(directory.config_file.read_text())}\n"
            words.append("--config=raftd.toml")
        await self._run(
            name,
            f"""
            put() {{ (umask 077 && printf %s "$2" >"$1.new" && mv "$1.new" "$1") || exit; }}
            look; [ -z "$pids" ] || exit 0
            (umask 077 && mkdir -p "$dir") && cd "$dir" || exit
            {script}
            rm -f {ERROR}
            detach=$(command -v setsid)
            RAFTCTL_STARTED=$node ${{detach:+setsid}} {_program(options.raftd)} run --join-file="$dir/node.join" \\
                --data-dir="$dir/{DATA}" --log-file="$dir/{LOG}" --error-file="$dir/{ERROR}" \\
                {join(words)} >{STDERR} 2>&1 &
            until look; [ -n "${{own##* setsid *}}" ] || ! alive $!; do sleep 0.1; done
            """,
        )
        await self._look(name)
        # Some hosts end all processes of a session together with it. That must happen before the node counts as ready.
        self._shells.pop(name).close()
        await asyncio.sleep(LOGOUT_DELAY_S)
        await self._look(name)
        if directory.state(name) is ProcessState.GONE:
            raise start_errors.early_exit_error(directory, name, None)

    async def signal(self, names: Sequence[str], number: int) -> list[str]:
        """See `Machines`."""
        word = signal.Signals(number).name.removeprefix("SIG")
        send = "kill_now $pids" if number == signal.SIGKILL else f"kill -{word} $pids"
        return await self._change(names, f'look; [ -z "$pids" ] || {{ {send} && echo changed; }}')

    async def stop(self, names: Collection[str], *, with_grace: bool) -> list[str]:
        """See `Machines`."""
        self._progress(f"stopping {', '.join(names)}")
        limit_s = NODE_STOP_S if with_grace else machines.STOP_GRACE_S
        # A process that a shell has put into the background ignores SIGQUIT while it starts. So always send SIGTERM.
        words = "TERM CONT" if with_grace else "QUIT TERM CONT"
        return await self._change(
            names,
            f"""
            look; [ -z "$pids" ] || {{ echo changed; for word in {words}; do kill -$word $pids; done; }} 2>/dev/null
            wait_gone {round(10 * limit_s)} $pids || kill_now $pids
            wait_gone {round(10 * machines.ORPHAN_GRACE_S)} $(left) || kill_now $(left)
            """,
            extra_s=2 * limit_s,  # wait_gone counts only its pauses
        )

    async def delete(self, names: Collection[str]) -> None:
        """See `Machines`."""
        # A task may have removed the write permission of its directory.
        await self._change(
            names,
            'chmod -R u+rwX "$dir" 2>/dev/null; rm -rf "$dir" || exit; rmdir "${dir%/*}" 2>/dev/null; true',
        )

    async def print_log(self, name: str, lines: int, show: Callable[[str], None], *, follow: bool) -> None:
        """Show the last `lines` of the logs of a node; 0 shows all. With `follow`, continue until cancelled."""

        async def read(name: str) -> None:
            path, tail = await self._run(name, 'printf %s "$dir"'), f"tail -n {lines or '+1'}"
            log, stderr = (quote(f"{path.rstrip()}/{file}") for file in (LOG, STDERR))
            line = (
                f"{tail} -F {log} & cat >/dev/null; kill $!" if follow else f"{tail} {log}; {tail} {stderr}"
            )
            await self._shells[name].stream(line, show)

        if failures := await self._on_each([name] if self._directory.host_file(name).exists() else [], read):
            raise HostsFailed(f"the log of {name} cannot be read", failures)

    def close(self) -> None:
        """See `Machines`."""
        for shell in self._shells.values():
            shell.close()

    async def _change(self, names: Collection[str], script: str, extra_s: float = 0) -> list[str]:
        """Run a script for the nodes that were ever started. Return those for which it has printed ``changed``."""
        changed = set()

        async def change(name: str) -> None:
            if self._directory.host_file(name).exists() and "changed" in await self._run(
                name, script, extra_s
            ):
                changed.add(name)

        failures = await self._on_each(names, change)
        done = [name for name in names if name in changed]
        if failures:
            raise HostsFailed(
                f"this was done only for {', '.join(done)}" if done else "this was not done", failures
            )
        return done

    async def _on_each(
        self, names: Collection[str], work: Callable[[str], Awaitable[None]]
    ) -> list[StartFailed]:
        """Do something for all of these nodes at the same time, and return the failures."""

        async def one(name: str) -> StartFailed | None:
            try:
                await work(name)
            except ssh.HostError as error:
                self._directory.remote_status[name] = NodeStatus(ProcessState.UNKNOWN, "unreachable")
                return HostFailed(name, f"{name}: {error.message}", (), error.try_)
            except StartFailed as failure:
                return failure
            return None

        return [failure for failure in await asyncio.gather(*map(one, names)) if failure is not None]

    async def _run(self, name: str, script: str, extra_s: float = 0) -> str:
        try:
            known = decode(read_small(self._directory.host_file(name)), HostFile)
        except ValueError as error:
            raise ssh.HostError(
                f"its host.json is damaged: {error}", "raftctl cluster down --purge"
            ) from None
        return await self._shell(name, known.ssh).run(
            f"node={quote(known.path)}{_FUNCTIONS}{script}", extra_s
        )

    def _shell(self, name: str, target: str) -> ssh.Shell:
        if name not in self._shells:
            self._shells[name] = ssh.Shell(target)
        return self._shells[name]


def _program(raftd: str) -> str:
    """Return ``--raftd`` as a word for the shell of a host. A relative path begins in the home directory."""
    is_relative = "/" in raftd and not raftd.startswith("/")
    return '"$HOME"/' + quote(raftd.removeprefix("~/")) if is_relative else quote(raftd)

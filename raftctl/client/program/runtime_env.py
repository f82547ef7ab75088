"""How a program passes its working directory, environment and modules to its tasks.

``raftd.tasks.surroundings`` calls these the surroundings. It defines their format, and applies them in the task.

On a local cluster, programs (``shell``) and functions (``python``) get all of them, with the umask and the resource
limits. Other machines have other programs and directories, so tasks there get less: some environment variables
(`SENT`), the directory if it is on a network file system, and the own modules of a Python program. Tasks of other kinds
only get the variables in `Submission.env`. On all clusters, functions see the main program (`main_program`).
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Collection, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from msgspec import field
from msgspec.structs import replace

from raftctl.base.record import Record
from raftctl.client.errors import InvalidRequest
from raftctl.client.models import Submission
from raftctl.client.process.identity import current_program_id
from raftctl.client.program.main_program import MAIN_TRACKER, ExecutorSetup
from raftctl.client.program.modules import MODULE_TRACKER
from raftctl.client.program.process_limits import process_limits
from raftd.base.digests import digest_of
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.file_names import (
    PROJECT,
    RELOADS_VARIABLE,
    SHELL_VARIABLE,
    SURROUNDINGS,
    SURROUNDINGS_VARIABLE,
)
from raftd.tasks.files import PINNED_PREFIX, input_files
from raftd.tasks.surroundings import SETUP, Surroundings, encrypt

_CREDENTIALS = ("RAFTCTL_ADDRESS", "RAFTCTL_TOKEN", "RAFTCTL_OWN_NODE")
"""Tasks must not inherit these variables from this program, because the node gives each task its own values."""

SENT = ("LANG", "LANGUAGE", "LC_*", "TZ", "*_NUM_THREADS", "PYTHONHASHSEED")
"""The environment variables that tasks on other machines get.

Variables such as PATH and HOME describe this machine, and others may contain passwords.
"""

PROGRAM_KINDS = ("shell", "python")
"""The kinds of tasks that get the directory and the environment of this process."""

PRIVATE = "private"
"""The value of ``cwd`` for tasks that run in a private directory, which is deleted afterwards."""

_REMEMBERED = 16  # for this many different `_Options`, a client remembers what it has sent

_NETWORK_FILE_SYSTEMS = frozenset(
    ("nfs", "nfs4", "cifs", "smb3", "afs", "beegfs", "ceph", "fuse.ceph", "fuse.glusterfs", "gpfs", "lustre")
)
"""If this program runs in a directory on one of these file systems, its tasks run there on other machines, too.

A directory on them has the same inode number on every machine, so a node can check that it has the same directory.
"""

_program_lock = threading.RLock()
"""Guards `MAIN_TRACKER` and `MODULE_TRACKER`, which all threads and clients share. Reentrant, because pickling runs user code."""
os.register_at_fork(
    before=_program_lock.acquire, after_in_parent=_program_lock.release, after_in_child=_program_lock.release
)


class PackedEnv(Record):
    """What a submission must contain, so that its task gets the directory, environment and modules of this program.

    Attributes:
        env: environment variables for the message: those of `Submission.env` with empty values, and
            `SURROUNDINGS_VARIABLE`.
        files: files for the message: digests of blobs by name.
        blobs: these blobs by digest. Store them before you submit.
        program: the name of the program; empty for that of this process.
        by_name: whether interpreters import the main file, so that calls need only the names of what it defines.
        directory: the working directory that is sent; empty if there is none.
    """

    env: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    blobs: Mapping[str, bytes] = field(default_factory=dict)
    program: str = ""
    by_name: bool = False
    directory: str = ""

    def add_to(self, message: pb.Submission) -> None:
        """Add the variables and files to the message of a submission, and the name of this program."""
        message.program = self.program or current_program_id()
        if self.env:
            message.env.update(self.env)
        if self.files:
            message.files.update(self.files)


_Variables = tuple[tuple[str, bytes], ...]


class _Options(Record):
    """What the user has chosen for a task.

    Attributes:
        kind: the kind of the task.
        cwd: the working directory of the task, or `PRIVATE`. If this is empty, it is the directory of this process, if
            the node has it.
        inherit_env: names and patterns of environment variables that tasks on other machines get, besides `SENT`.
        env: further variables, as pairs of name and value. They replace those of this process.
        send_modules: whether functions on other machines get the modules of this program.
        further_env: if several tasks are submitted together and have different variables: the `env` of each.
        setup: what the interpreters of an executor do first; None if the calls share those of the program.
    """

    kind: str = "python"
    cwd: str = ""
    inherit_env: tuple[str, ...] = ()
    env: _Variables = ()
    send_modules: bool = True
    further_env: tuple[_Variables, ...] = ()
    setup: ExecutorSetup | None = None


_DEFAULTS = _Options()


def _option(name: str, value: Any) -> Any:
    """Convert a value from the user to the type of this field of `_Options`.

    The user may give a path for ``cwd``, a single text for ``inherit_env``, and a mapping for ``env``.

    Raises:
        InvalidRequest: the name or the value of an environment variable is invalid.
    """
    match name:
        case "cwd":
            return os.fspath(value or "")
        case "inherit_env":
            return (value,) if isinstance(value, str) else tuple(value)
        case "env":
            return tuple(_variable(*pair) for pair in value.items())
    return value


def _variable(name: Any, value: Any) -> tuple[str, bytes]:
    """Return an environment variable with its encoded value. Errors do not show the value, because it may be secret."""
    if not isinstance(name, str) or not isinstance(value, str):
        raise InvalidRequest(f"env cannot be sent: the name and the value of {name!r} must be strings")
    if not name or not name.isprintable() or "=" in name or "\0" in value:
        raise InvalidRequest(
            f"env cannot be sent: {name!r} is not a valid name, or its value contains a null character"
        )
    return name, os.fsencode(value)


def _options_of(submission: Submission) -> _Options:
    """Return the options in a submission. Raises InvalidRequest if they have no effect for this task."""
    kind, cwd = submission.kind, submission.cwd
    if kind not in PROGRAM_KINDS and (cwd or submission.inherit_env):
        raise InvalidRequest(
            f"{kind} tasks do not get the directory or the environment of their submitter",
            "leave out --cwd and --inherit-env (in Python: cwd and inherit_env)",
        )
    if cwd not in ("", PRIVATE) and _has_own_directory(submission):
        raise InvalidRequest(
            f"a task with input or output files runs in its own directory, not in {cwd}",
            "leave out --cwd (in Python: cwd)",
        )
    values = {name: _option(name, getattr(submission, name)) for name in ("cwd", "inherit_env", "env")}
    return _Options(kind, **values)


def _has_surroundings(submission: Submission) -> bool:
    """Return whether a task needs a blob with a directory or environment variables."""
    return submission.kind in PROGRAM_KINDS or bool(
        submission.env or submission.cwd or submission.inherit_env
    )


def _has_own_directory(submission: Submission) -> bool:
    """Return whether the files of a task make it run in a new directory, on every node."""
    files = submission.files
    return (
        bool(submission.outputs)
        or PROJECT in files
        or (submission.kind == "shell" and bool(input_files(files) or submission.inputs))
    )


def runtime_env_digest(submission: Submission, directory: str) -> str:
    """Return the `Task.surroundings_digest` for a submission that is sent with this working directory."""
    directory = "" if _has_own_directory(submission) else directory and os.path.realpath(directory)
    env = sorted(one for one in submission.env.items() if one[0] != SHELL_VARIABLE)  # the shell is inherited
    salt = submission.name
    return ":".join(digest_of(ascii((salt, one)).encode())[:16] if one else "" for one in (directory, env))


def _environment(inherit: Sequence[str], *, everything: bool) -> dict[bytes, bytes]:
    """Return the environment variables of this process that its tasks get.

    Args:
        inherit: names and patterns; each must match a variable.
        everything: whether tasks get all variables.
    """
    names = [name for name in os.environ if not name.startswith("RAFTD_") and name not in _CREDENTIALS]
    check_inherited(inherit, names)
    patterns = ("*",) if everything else (*SENT, *inherit)
    return {
        os.fsencode(name): os.environb[os.fsencode(name)]
        for name in names
        if any(fnmatchcase(name, pattern) for pattern in patterns)
    }


def check_inherited(patterns: Sequence[str], names: Collection[str]) -> None:
    """Raise InvalidRequest if a name or pattern of ``--inherit-env`` matches none of these variables."""
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise InvalidRequest(
                f"no environment variable has the name {pattern}",
                "set the variable first, for example with export",
            )


def _is_shared(device: int) -> bool:
    """Return whether a device number belongs to a network file system (Linux)."""
    try:
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return False
    return file_system_type(mounts, device) in _NETWORK_FILE_SYSTEMS


def file_system_type(mounts: Iterable[str], device: int) -> str:
    """Return the type of the file system with this device number, such as ``ext4``; empty if it is not mounted.

    Args:
        mounts: the lines of ``/proc/self/mountinfo``.
    """
    number = f"{os.major(device)}:{os.minor(device)}"
    for mount in mounts:
        place, _, source = mount.partition(" - ")
        if place.split()[2] == number:
            return source.split()[0]
    return ""


def _current_directory() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:  # it was deleted
        return ""


def _deleted_directory() -> str:
    """Return the path that the current directory had before it was deleted."""
    try:
        return os.readlink("/proc/self/cwd").removesuffix(" (deleted)")
    except OSError:  # macOS has no /proc
        return os.environ.get("PWD", "")


class RuntimeEnv:
    """The working directory, environment and modules that the tasks of this program get.

    Args:
        state: the directory of the local cluster; None if the cluster is not on this machine.
        cluster: the name of the cluster, so that clients inside a task find it.
        options: what the user has chosen. The default is for calls of functions.
    """

    def __init__(self, state: Path | None, cluster: str, options: _Options = _DEFAULTS) -> None:
        self._state = state
        self.is_local = state is not None
        self._cluster = cluster
        self._options = options
        self._seen: tuple[object, ...] | None = None
        self._sent = PackedEnv()
        self._of_submissions: dict[_Options, RuntimeEnv] = {}

    @property
    def is_private(self) -> bool:
        """Whether the user has asked for an empty directory for each task."""
        return self._options.cwd == PRIVATE

    def with_options(self, **changes: Any) -> RuntimeEnv:
        """Return the same surroundings with other options: `cwd`, `inherit_env`, `env`, `send_modules` or `setup`.

        Raises:
            InvalidRequest: the directory does not exist, or an environment variable is invalid.
        """
        changes = {name: _option(name, value) for name, value in changes.items()}
        changed = RuntimeEnv(self._state, self._cluster, replace(self._options, **changes))
        changed._add_directory(Surroundings())  # raises InvalidRequest if the directory does not exist
        return changed

    def add_to_all(
        self, messages: Mapping[int, pb.Submission], submissions: Sequence[Submission]
    ) -> tuple[Mapping[str, bytes], Mapping[int, InvalidRequest]]:
        """Add the directory and environment of tasks to their messages, which are given by position in `submissions`.

        Tasks that differ only in `Submission.env` share one blob. One for each of thousands of tasks would take much
        longer.

        Returns:
            The blobs to store before you send the messages, and the errors of invalid submissions by position.
        """
        blobs: dict[str, bytes] = {}
        failed: dict[int, InvalidRequest] = {}
        groups: dict[_Options, dict[int, _Variables]] = {}
        for position, message in messages.items():
            if not _has_surroundings(submission := submissions[position]):
                message.program = current_program_id()
                continue
            try:
                options = _options_of(submission)
            except InvalidRequest as error:
                failed[position] = error
            else:
                groups.setdefault(replace(options, env=()), {})[position] = options.env
        for common, members in groups.items():
            numbers = {env: number for number, env in enumerate(dict.fromkeys(members.values()))}
            if len(numbers) == 1:
                options = replace(common, env=next(iter(numbers)))
            else:
                options = replace(common, further_env=tuple(numbers))
            try:
                sent = self._of(options).pack()
            except InvalidRequest as error:
                failed.update(dict.fromkeys(members, error))
                continue
            blobs.update(sent.blobs)
            for position, env in members.items():
                sent.add_to(messages[position])
                if common.kind == "shell" and (submission := submissions[position]).name:
                    messages[position].surroundings_digest = runtime_env_digest(submission, sent.directory)
                if options.further_env:
                    messages[position].env.update({name: "" for name, _ in env})
                    messages[position].env[SURROUNDINGS_VARIABLE] += f":{numbers[env]}"
        return blobs, failed

    def resolve_cwd(self, submission: Submission) -> str:
        """Return the directory in which a task will run, if the node has it; empty if it will run in a private one.

        Raises:
            InvalidRequest: see `add_to_all`.
        """
        found = self._of(_options_of(submission)).capture()
        return "" if _has_own_directory(submission) else found.cwd

    def shared_root(self, directory: str) -> str:
        """Return below which path this process sees the files of a task in this directory; empty if it sees none."""
        if self.is_local:
            return "/"
        return directory if directory and _is_shared(os.stat(directory).st_dev) else ""

    def _of(self, options: _Options) -> RuntimeEnv:
        found = self._of_submissions.get(options)
        if found is None:
            if len(self._of_submissions) >= _REMEMBERED:
                self._of_submissions.clear()
            found = RuntimeEnv(self._state, self._cluster, options)
            self._of_submissions[options] = found
        return found

    def pack(self) -> PackedEnv:
        """Return what a submission must contain now. If nothing has changed, return the same object.

        Raises:
            InvalidRequest: the directory does not exist, an entry of ``inherit_env`` matches no environment variable,
                or the modules are too large. Or this process is an interpreter that is being set up.
            Exception: the initializer cannot be pickled.
        """
        if SETUP.is_running:  # the task would need a further interpreter, which would do the same
            raise InvalidRequest(
                "a task cannot be submitted while an interpreter imports the main file or runs the initializer",
                'put the code that submits tasks below if __name__ == "__main__":',
            )
        if (
            self._options.kind != "python"
        ):  # only the event loop submits these, and it should not wait for pickling
            return self._refresh()
        with _program_lock:
            return self._refresh()

    def _refresh(self) -> PackedEnv:
        options = self._options
        is_function = options.kind == "python"
        cwd = "" if options.cwd else _current_directory()
        # This runs for each call. Copying the private dictionary of os.environ takes 1 microsecond; os.environ.copy()
        # takes 40.
        variables = dict(getattr(os.environ, "_data", os.environb))
        limits = process_limits() if self._state is not None and options.kind in PROGRAM_KINDS else None
        main = MAIN_TRACKER.refresh() if is_function else None
        seen = (MODULE_TRACKER.refresh() if is_function else 0, main, cwd, variables, limits)
        if seen != self._seen:
            found = self.capture()
            found.main = options.setup.add_to(main) if main and options.setup else main
            if limits is not None:
                found.umask, found.limits = limits
            modules = b""
            if is_function and self._state is not None:
                found.path = tuple(os.path.abspath(entry) for entry in sys.path)
                found.sources = MODULE_TRACKER.sources()
            elif is_function and options.send_modules:
                found.modules, modules = MODULE_TRACKER.modules()
            if is_function and not (self.is_local and options.send_modules):  # a project sends no modules
                from raftd.tasks import package_versions  # not at the top: importlib.metadata loads slowly

                found.packages = package_versions.imported()
            self._sent = self._with_setup(self._stored(found, modules), found)
            # Set `_seen` last. If it were set before one of the steps above fails, the next call would find no change
            # and return old values.
            self._seen = seen
        return self._sent

    def _with_setup(self, sent: PackedEnv, found: Surroundings) -> PackedEnv:
        """Add what the setup of an executor needs. A function passes its own setup on to those that it submits."""
        if found.main is not None:
            files = {PINNED_PREFIX + digest: digest for digest in found.main.setup.blobs}
            sent = replace(sent, files={**sent.files, **files}, by_name=bool(found.main.setup.source))
        if (own := self._options.setup) is not None:
            sent = replace(sent, blobs={**sent.blobs, **own.sent[1]}, program=own.program)
        return sent

    def _stored(self, found: Surroundings, modules: bytes) -> PackedEnv:
        """Return what a submission must contain. ``modules`` is the blob whose digest is in ``found.modules``."""
        names = {name: "" for name, _ in self._options.env}
        if self._options.kind != "python" and found == Surroundings(with_node_env=True):
            return PackedEnv()  # there is nothing to send
        # A function passes its own value on to the functions that it submits.
        reloads = os.environ.get(RELOADS_VARIABLE, "") + (
            f"{MODULE_TRACKER.reloads:06}" if MODULE_TRACKER.reloads else ""
        )
        if reloads and self._options.kind == "python":
            names[RELOADS_VARIABLE] = reloads
        key, blob = encrypt(found)
        files = {SURROUNDINGS: digest_of(blob)}
        blobs = {files[SURROUNDINGS]: blob}
        if modules:
            files[f"blob:{found.modules}"] = found.modules
            blobs[found.modules] = modules
        return PackedEnv({**names, SURROUNDINGS_VARIABLE: key}, files, blobs, directory=found.cwd)

    def capture(self) -> Surroundings:
        """Return the directory and the environment for the tasks, without modules."""
        options = self._options
        own, *further = (
            {name.encode(): value for name, value in env} for env in (options.env, *options.further_env)
        )
        if options.kind not in PROGRAM_KINDS:
            return Surroundings(env=own, with_node_env=True, further_env=tuple(further))
        env = _environment(options.inherit_env, everything=self.is_local)
        if self.is_local and self._cluster:
            env[b"RAFTCTL_CLUSTER"] = os.fsencode(self._cluster)
        found = Surroundings(env=env | own, with_node_env=not self.is_local, further_env=tuple(further))
        self._add_directory(found)
        if self.is_local or found.cwd:
            found.encoding = sys.getfilesystemencoding()
        return found

    def _add_directory(self, found: Surroundings) -> None:
        cwd = self._options.cwd
        if cwd == PRIVATE:
            return
        try:
            directory = Path(cwd).absolute()
            status = directory.stat()
        except OSError as error:
            if cwd:
                raise InvalidRequest(f"{cwd}: {error.strerror}") from None
            if self._state is None:
                return  # tasks on other machines run in an empty directory anyway
            raise InvalidRequest(
                f"the current directory {_deleted_directory()} was deleted",
                "change to another directory, or use --cwd private (in Python: cwd='private')",
            ) from None
        if self.is_local or cwd or _is_shared(status.st_dev):
            # A task may submit others from its own directory, which the node deletes when that task ends.
            is_kept = self._state is not None and not directory.is_relative_to(self._state.resolve())
            found.cwd, found.cwd_required = str(directory), bool(cwd) or is_kept
            # A node compares the inode to check that its directory with this path is the same one. But if the user has
            # chosen the directory, a task may run in another machine's directory with this path. So do not send the
            # inode.
            found.cwd_inode = status.st_ino if self.is_local or not cwd else 0

"""The surroundings of a task's submitter: working directory, environment variables and Python modules.

The environment can contain secrets, so it must not be in the log or in any answer. On a local cluster, the client
writes the surroundings to a file that only its user can read. The record of the task contains the path of this file
(``raftd.scheduler.files.SURROUNDINGS_VARIABLE``). For other machines, the client encrypts the surroundings and stores
them as a blob. Everybody who has the token of the cluster can read blobs. But the key is only in the record of the
task, and no answer contains it.

The functions of a program need its own modules, as they were when it called the first function. So on a local cluster,
the file also contains their source code, except that of installed modules. Other machines cannot read the directory of
the program. They get its modules as a second blob, which each interpreter writes to a directory.
"""

from __future__ import annotations

import importlib
import os
import site
import sys
from _thread import get_native_id
from collections.abc import Callable, Mapping, Sequence
from functools import cache, lru_cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType

from msgspec import DecodeError, Struct, ValidationError, msgpack
from msgspec.structs import replace

from raftd import __version__
from raftd.scheduler.files import SURROUNDINGS_VARIABLE, split_surroundings
from raftd.tasks.context import NotStarted, TaskFailed


class Setup(Struct):
    """What each interpreter of an executor does before its first call.

    Attributes:
        source: the main file, which it imports; empty if it must not. Then calls contain the code that they need.
        initializer: the pickled call of the initializer; empty if there is none.
        blobs: the digests of the blobs that this call reads, if it is large.
    """

    source: bytes = b""
    initializer: bytes = b""
    blobs: tuple[str, ...] = ()


class MainProgram(Struct):
    """The main program of the submitter, as its functions see it on the cluster.

    Attributes:
        argv: ``sys.argv``, encoded like file names.
        file: ``__main__.__file__``; empty in an interactive session.
        module: the name of the module if the program was started with ``python -m``; otherwise empty.
        options: the options of its interpreter, such as ``("-O", "-X", "dev")``.
        hash_seed: the value of ``PYTHONHASHSEED`` when it was started; empty if its hashes are random.
        executable: ``sys.executable``.
        definitions: its functions, classes and constants by name, each pickled by itself.
        recursion_limit: see ``sys.getrecursionlimit``.
        decimal_context: the pickled ``decimal.getcontext()``, if the program has changed the precision, for example.
        extensions: modules that the program has imported and that add something to other packages. No function refers
            to them, so they must be imported first. For example, ``raftctl.joblib`` adds a backend to joblib.
            The `Setup` of an executor follows them. A node of version 0.2.0 would ignore a new field, and run calls
            without their initializer. But it cannot read this field then, and gives the task back.
        stamps: see ``raftd.tasks.pickles.stamp``; those of the definitions, by name.
        authkey: the secret with which ``multiprocessing`` connects to the managers of the program, if any.
    """

    argv: tuple[bytes, ...] = (b"",)
    file: str = ""
    module: str = ""
    options: tuple[str, ...] = ()
    hash_seed: str = ""
    executable: str = ""
    definitions: dict[str, bytes] = {}
    recursion_limit: int = 1000
    decimal_context: bytes = b""
    extensions: tuple[str | Setup, ...] = ()
    stamps: dict[str, str] = {}
    authkey: bytes = b""

    @property
    def setup(self) -> Setup:
        """What an interpreter does before its first call."""
        return next((one for one in self.extensions if isinstance(one, Setup)), Setup())


class Surroundings(Struct):
    """What a task gets from its submitter.

    Attributes:
        cwd: the working directory; empty for a private one.
        cwd_inode: inode of the working directory. A node compares it, because on another machine the same path may be a
            different directory. 0 if the node uses any directory with this path.
        cwd_required: whether the task fails if the node does not have this directory.
        env: the environment variables.
        further_env: further environment variables, for each of several tasks that were submitted together. The record
            of a task contains its position in this tuple.
        with_node_env: whether the task also gets the environment variables of its node.
        path: ``sys.path`` of a Python program.
        sources: source code of the program's own modules, by path.
        modules: digest of a blob with the program's own modules (``encode_modules``). It replaces ``path`` and
            ``sources`` on other machines.
        main: the main program; None if the task is not a function of a Python program.
        umask: the umask of the submitter; None if the task gets that of its node.
        limits: the resource limits of the submitter (``ulimit``), as (soft, hard) by name, such as ``RLIMIT_NOFILE``.
        version: the version of the client; ``encode`` sets it.
    """

    cwd: str = ""
    cwd_inode: int = 0
    cwd_required: bool = False
    env: dict[bytes, bytes] = {}
    with_node_env: bool = False
    path: tuple[str, ...] = ()
    sources: dict[str, bytes] = {}
    modules: str = ""
    further_env: tuple[dict[bytes, bytes], ...] = ()
    main: MainProgram | None = None
    umask: int | None = None
    limits: dict[str, tuple[int, int]] = {}
    version: str = ""

    def directory(self) -> str | None:
        """Return the working directory, or None for a private one.

        Raises:
            TaskFailed: the task requires a directory that this node does not have.
        """
        if not self.cwd:
            return None
        try:
            if self.cwd_inode in (0, os.stat(self.cwd).st_ino) and os.access(self.cwd, os.X_OK):
                return self.cwd
        except OSError:
            pass  # the directory does not exist here, or this user may not see it
        if self.cwd_required:
            if self.cwd_inode:
                raise TaskFailed(f"the directory {self.cwd} was deleted or replaced before the task started")
            raise TaskFailed(f"this node cannot use the directory {self.cwd} of the submitter")
        return None

    def environment(self, of_node: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the environment variables of the task. ``of_node`` are those of its node."""
        return of_node | self.env if self.with_node_env else self.env


@lru_cache(maxsize=64)
def _encrypt(data: bytes) -> tuple[str, bytes]:
    """Return a new key, and the data encrypted with it.

    If the same data was encrypted recently, return the same key and the same result again. So a client stores only one
    blob for many tasks with the same environment.
    """
    from cryptography.fernet import (
        Fernet,  # only here and in `_decrypt`, because it takes 8 MB and is rarely needed
    )

    key = Fernet.generate_key()
    return key.decode(), Fernet(key).encrypt(data)


def _decrypt(data: bytes, key: str) -> bytes:
    from cryptography.fernet import Fernet, InvalidToken

    if not key:
        raise ValueError(
            "the environment of the submitter cannot be decrypted: the task does not have its key"
        )
    try:
        return Fernet(key).decrypt(data)
    except (InvalidToken, ValueError):
        # Another version of the client may use keys in another way. So give the task back.
        raise NotStarted(
            f"raftd {__version__} on this node cannot decrypt the environment of the submitter"
        ) from None


def encode(surroundings: Surroundings) -> bytes:
    """Return the surroundings as bytes."""
    return msgpack.encode(replace(surroundings, version=__version__))


class _Sender(Struct):
    """The part of ``Surroundings`` that every version can read."""

    version: str = ""


def _decode(data: bytes) -> Surroundings:
    """Return the surroundings in these bytes. Raises ``NotStarted`` if another version has written them."""
    try:
        return msgpack.decode(data, type=Surroundings)
    except ValidationError as error:
        version = msgpack.decode(data, type=_Sender).version or "(unknown)"
        raise NotStarted(
            f"raftd {__version__} on this node cannot read the environment that a client of version {version} has "
            f"sent: {error}"
        ) from None


def encrypt(surroundings: Surroundings) -> tuple[str, bytes]:
    """Encrypt the surroundings. Return the key for ``read``, and the content of the blob."""
    return _encrypt(encode(surroundings))


def write(surroundings: Surroundings, directory: Path) -> Path:
    """Write what a task gets from its submitter to a new file in this directory, and return the path of the file.

    Only the user of this process can read the file. If there is already a file with the same content, return its path.

    The leader deletes a file if no task needs it and ``write`` has not returned its path for a day
    (``raftd.node.environments``). So a program must call this function again before it uses a path from hours ago.
    """
    return write_encoded(encode(surroundings), directory)


def write_encoded(data: bytes, directory: Path) -> Path:
    """Write the content of a file that ``write`` has written on another cluster. Otherwise the same as ``write``."""
    path = directory / digest_of(data)
    if not _is_kept(path, len(data)):
        directory.mkdir(mode=0o700, exist_ok=True)
        # No two threads of this machine have the same native id, so no other thread writes the same partial file.
        partial = path.with_name(f".{path.name}.{get_native_id()}")
        try:
            with open(partial, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                file.write(data)
            partial.replace(path)
        except OSError as error:
            partial.unlink(missing_ok=True)
            # An error of `file.write` contains no path, so the user would not know which disk is full.
            error.filename = str(path)
            raise
    return path


def _is_kept(path: Path, size_bytes: int) -> bool:
    """Return whether a file exists with this size, and note that it is still used.

    After a loss of power, the file may be empty, because ``write`` does not wait for the disk.
    """
    try:
        os.utime(path)
        return path.stat().st_size == size_bytes
    except FileNotFoundError:
        return False


FindBlob = Callable[[str], Path]
"""Returns the path of a blob on this node. The argument is its digest."""


def read(variables: Mapping[str, str], digest: str, find_blob: FindBlob) -> Surroundings | None:
    """Return the working directory, environment variables and modules that a task's submitter has sent.

    Args:
        variables: the environment variables in the record of the task. ``SURROUNDINGS_VARIABLE`` contains the key of
            the blob. If there is no blob, it contains the path of a local file with the same content. If the task needs
            an entry of ``Surroundings.further_env``, a colon and the position of this entry follow.
        digest: the digest of the blob that the submitter has sent; empty if there is none.
        find_blob: is called if this process has not read the blob before. ``read`` raises its errors.

    Returns:
        None if the submitter has sent neither a blob nor a file.

    Raises:
        OSError: the file cannot be read.
        ValueError: the key is missing, or the file is damaged.
        NotStarted: another version of the client has sent the environment, and this version cannot read it.
    """
    value = variables.get(SURROUNDINGS_VARIABLE, "")
    if not digest and not value:
        return None
    place, position = split_surroundings(value)
    # `_recent` is indexed by the digest and the encryption key. With the digest alone, a task that names the blob of
    # another task would get the environment of that task without knowing the key.
    found = _recent.get((digest, place))
    if found is None:
        data = _decrypt(find_blob(digest).read_bytes(), place) if digest else _read_file(place)
        found = _decode(data)
        if len(_recent) > 1:
            del _recent[next(iter(_recent))]
        _recent[digest, place] = found
    return replace(found, env=found.env | found.further_env[int(position)]) if position else found


_recent: dict[tuple[str, str], Surroundings] = {}
"""The last two ``Surroundings`` that were read, by the digest of the blob, and its key or the path of the file."""


def _read_file(path: str) -> bytes:
    """Read a file that ``write`` has written. Its name is the digest of its content."""
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        # The new error has no `filename`. If it had one, the slot would report that the task's program does not exist.
        raise OSError(f"the environment of the submitter cannot be read: {error.strerror}: {path}") from None
    if digest_of(data) != os.path.basename(path):
        raise DecodeError(f"the file with the environment of the submitter is damaged: {path}")
    return data


def digest_of(data: bytes) -> str:
    """Return the SHA-256 of these bytes in hex. If they are stored as a blob, this is the blob's name."""
    # `hashlib` needs 4 ms to load OpenSSL. Most commands and slots hash only their environment, which is small. For
    # them, Python's own SHA-256 is finished sooner.
    own = _own_sha256() if len(data) <= _SMALL_BYTES else None
    digest: str = (own or importlib.import_module("hashlib")).sha256(data).hexdigest()
    return digest


_SMALL_BYTES = 32 * 1024  # larger data is hashed with OpenSSL, which is faster once it is loaded


@cache
def _own_sha256() -> ModuleType | None:
    """Return the module with Python's own SHA-256; None if this Python was built without it."""
    try:
        return importlib.import_module("_sha2" if sys.version_info >= (3, 12) else "_sha256")
    except ImportError:
        return None


@cache
def _installed() -> tuple[str, ...]:
    """Return the directories of installed modules and programs."""
    import sysconfig  # not at the top, because many slots never need it

    libraries = {sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "scripts")}
    libraries.update(site.getsitepackages(), (site.getusersitepackages(),))
    return tuple(os.path.join(path, "") for path in libraries)


def is_installed(path: str) -> bool:
    """Return whether a file or directory belongs to the installed modules, and not to the user's program."""
    path = os.path.join(path, "")
    return path.startswith(_installed()) or "/site-packages/" in path or "/dist-packages/" in path


OF_PROJECT = ("raftd", "raftctl", "__main__", "__mp_main__")
"""Modules that never belong to the user's program: those of this project, and main programs."""


def own_modules(modules: Mapping[str, ModuleType]) -> dict[str, ModuleType]:
    """Return a program's own modules by name. Installed modules and those of this project are left out."""
    return {
        name: module
        for name, module in list(modules.items())
        if name.partition(".")[0] not in OF_PROJECT and own_places(module)
    }


def own_places(module: ModuleType) -> list[str]:
    """Return where a module of the user's program is: its file, or the directories of a package.

    The list is empty for installed modules.
    """
    # Do not use `getattr`: some objects in `sys.modules`, such as `torch.classes`, return something for every name.
    attributes = getattr(module, "__dict__", {})
    path = attributes.get("__path__") or [attributes.get("__file__")]
    return [place for place in path if isinstance(place, str) and not is_installed(place)]


def encode_modules(files: Mapping[str, bytes]) -> bytes:
    """Return the files of a program's modules as the bytes of a blob. Equal files give equal bytes.

    Args:
        files: the contents by name. The names are relative to a directory in ``sys.path``.
    """
    return msgpack.encode({os.fsencode(name): files[name] for name in sorted(files)})


def _write_modules(data: bytes, directory: Path) -> set[str]:
    """Write the modules from a blob into a directory. Return the paths of files that had another content before."""
    changed = set()
    for name, content in msgpack.decode(data, type=dict[bytes, bytes]).items():
        path = directory / os.fsdecode(name)
        written_at_s = 0.0
        if path.exists():
            if path.read_bytes() == content:
                continue
            changed.add(str(path))
            written_at_s = path.stat().st_mtime
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        path.chmod(0o700)  # it may be a program
        if written_at_s:  # Python ignores cached bytecode only if the time has changed by a second
            os.utime(path, (written_at_s + 1, written_at_s + 1))
    return changed


class _Program:
    """The program whose functions this process runs.

    Attributes:
        name: see ``TaskSpec.program``.
        found: its surroundings; None before the first call of ``enter``.
        main: its main program.
        modules: see ``Surroundings.modules``.
        path: its ``sys.path``; None before the first call of ``enter``.
    """

    def __init__(self) -> None:
        self.name = ""
        self.found: Surroundings | None = None
        self.main: MainProgram | None = None
        self.modules = ""
        self.path: Sequence[str] | None = None
        self.sources: Mapping[str, bytes] = {}
        self._base_path: tuple[str, ...] = ()

    def set_modules(self, path: Sequence[str], sources: Mapping[str, bytes], changed: set[str]) -> None:
        """Make the modules of the program importable.

        Args:
            path: ``sys.path`` of the program.
            sources: see ``Surroundings.sources``.
            changed: the paths of other files that the program has loaded again after a change.
        """
        changed |= {file for file, source in self.sources.items() if sources.get(file, source) != source}
        if self.path is None:
            self._base_path = tuple(sys.path)
            sys.meta_path.insert(0, _SourceFinder())
        self.path, self.sources = path, sources
        sys.path[:] = [*path, *(one for one in self._base_path if one not in path)]
        importlib.invalidate_caches()
        for module in own_modules(sys.modules).values():
            if getattr(module, "__file__", None) in changed:
                importlib.reload(module)


_program = _Program()

SETUP_FAILED = "the executor is broken, because an interpreter cannot be set up"
"""The executor recognizes the error of its `Setup` by this text."""


class _SetupProgress(Struct):
    """What this process has done of its `Setup`.

    Attributes:
        env: the environment variables that the main file and the initializer have set; None until they have succeeded.
        unset: those that they have removed.
        cwd: the directory to which they have changed; empty if they have not.
    """

    is_running: bool = False
    error: BaseException | None = None
    env: dict[str, str] | None = None
    unset: tuple[str, ...] = ()
    cwd: str = ""


SETUP = _SetupProgress()


class _SourceFinder:  # not a MetaPathFinder: importlib.abc takes 0.7 MB in each slot
    """Imports the modules of a program from the source code that the program sent."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See ``importlib.abc.MetaPathFinder.find_spec``."""
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is None or spec.origin is None or spec.origin not in _program.sources:
            return None  # Python asks the next finder for the module
        spec.loader = _SourceLoader(fullname, spec.origin)
        return spec


class _SourceLoader(SourceFileLoader):
    """Loads a module from the source code that its program sent."""

    def get_data(self, path: str) -> bytes:
        """Return the source code of a file as the submitter sent it. If it was not sent, read the file on this node."""
        kept = _program.sources.get(path)
        return super().get_data(path) if kept is None else kept

    def path_stats(self, path: str) -> Mapping[str, float]:
        """Raise OSError, so that Python ignores cached bytecode: it may be of another version of the source."""
        raise OSError(f"the source code of {path} is in memory")


def enter(
    found: Surroundings,
    directory: Path,
    find_blob: FindBlob,
    *,
    program: str = "",
    project: Path | None = None,
) -> None:
    """Prepare this process for the functions of a program: its modules, ``sys.argv`` and ``__main__``.

    Call this before the first call of the program is unpickled, and again if its surroundings have changed.

    Args:
        found: the surroundings of the submitter.
        directory: is created for modules that were sent as a blob. It belongs to this process.
        find_blob: is called if there is such a blob. ``enter`` raises its errors.
        program: the name of the program, as in the record of the task. Functions that its functions submit belong to
            the same program.
        project: a copy of the Python project to which the task belongs, if any. Its modules must be in ``sys.path``
            already. They replace those of the program.
    """
    _program.name = program
    if found is _program.found:
        return
    if project is None and found.modules:
        if found.modules != _program.modules:
            changed = _write_modules(find_blob(found.modules).read_bytes(), directory)
            _program.set_modules((str(directory),), {}, changed)
            _program.modules = found.modules
    elif project is None and (found.path, found.sources) != (_program.path, _program.sources):
        # Only after a change, because an initializer may have added a directory to ``sys.path``.
        _program.set_modules(found.path, found.sources, set())
    if found.main is not None:
        from raftd.tasks import main_program  # not at the top, because clients load this module, too

        copies = project or (directory if found.modules else None)
        main_program.enter(found.main, _program.main or MainProgram(), copies)
        _program.main = found.main
    _program.found = found


def entered() -> tuple[str, MainProgram | None]:
    """Return the name and the main program that this process has entered; an empty name and None in other processes."""
    return _program.name, _program.main


def _leave_name() -> None:
    _program.name = ""


os.register_at_fork(after_in_child=_leave_name)


def own_path() -> Sequence[str]:
    """Return the directories from which the user's program can import modules.

    In a task, these are the directories in ``sys.path`` of the program that submitted it.
    """
    return sys.path if _program.path is None else _program.path

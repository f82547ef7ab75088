"""The surroundings of a task's submitter: working directory, environment variables and Python modules.

The environment can contain secrets, so it must not be in the log or in any answer. The client encrypts the surroundings
and stores them as a blob. Everybody who has a token of the cluster can read blobs. But the key is only in the record of
the task (``raftd.scheduler.state.file_names.SURROUNDINGS_VARIABLE``), and no answer contains it.

The functions of a program need its own modules, as they were when it called the first function. So on a local cluster,
this blob also contains their source code, except that of installed modules. Other machines cannot read the directory
of the program. They get its modules as a second blob, which each interpreter writes to a directory.
"""

from __future__ import annotations

import importlib
import os
import site
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType

from msgspec import Struct, ValidationError, msgpack
from msgspec.structs import replace

from raftd import __version__
from raftd.scheduler.state.file_names import SURROUNDINGS_VARIABLE, split_surroundings
from raftd.tasks.context import NotStarted, TaskFailed


class Setup(Struct, frozen=True):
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
        stamps: see ``raftd.tasks.pickles.stamp``; those of the definitions, by name.
        authkey: the secret with which ``multiprocessing`` connects to the managers of the program, if any.
        setup: what an interpreter of an executor does before its first call.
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
    extensions: tuple[str, ...] = ()
    stamps: dict[str, str] = {}
    authkey: bytes = b""
    setup: Setup = Setup()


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
        encoding: how the submitter encodes the names of files; empty if the task does not share its files.
        packages: see ``raftd.tasks.package_versions.imported``; empty if the task uses the submitter's own packages.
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
    encoding: str = ""
    packages: dict[str, tuple[str, str]] = {}

    @property
    def is_local(self) -> bool:
        """Whether the submitter is on the machine of the cluster. Only then does it send its whole environment."""
        return not self.with_node_env

    def recode(self, text: str) -> str:
        """Return the name or argument that has the same bytes in this process as `text` has in the submitter."""
        return os.fsdecode(text.encode(self.encoding, "surrogateescape")) if self.encoding else text

    def directory(self) -> str | None:
        """Return the working directory, or None for a private one.

        Raises:
            TaskFailed: the task requires a directory that this node does not have.
        """
        if not self.cwd:
            return None
        try:
            cwd = self.recode(self.cwd)
            if self.cwd_inode in (0, os.stat(cwd).st_ino) and os.access(cwd, os.X_OK):
                return cwd
        except OSError:
            pass  # the directory does not exist here, or this user may not see it
        if self.cwd_required:
            if self.cwd_inode:
                raise TaskFailed(f"the directory {self.cwd} was deleted or replaced before the task started")
            raise TaskFailed(f"this node cannot use the directory {self.cwd} of the submitter")
        return None

    def environment(self, node_env: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the environment variables of the task. ``node_env`` are those of its node."""
        return node_env | self.env if self.with_node_env else self.env


def encode(surroundings: Surroundings) -> bytes:
    """Return the surroundings as bytes."""
    return msgpack.encode(replace(surroundings, version=__version__))


class _VersionHeader(Struct):
    """The part of ``Surroundings`` that every version can read."""

    version: str = ""


def _decode(data: bytes) -> Surroundings:
    """Return the surroundings in these bytes. Raises ``NotStarted`` if another version has written them."""
    try:
        return msgpack.decode(data, type=Surroundings)
    except ValidationError as error:
        version = msgpack.decode(data, type=_VersionHeader).version or "(unknown)"
        raise NotStarted(
            f"raftd {__version__} on this node cannot read the environment that a client of version {version} has "
            f"sent: {error}"
        ) from None


def encrypt(surroundings: Surroundings) -> tuple[str, bytes]:
    """Encrypt the surroundings. Return the key for ``read``, and the content of the blob."""
    from raftd.tasks import cipher  # not at the top: see there

    return cipher.encrypt(encode(surroundings))


FindBlob = Callable[[str], Path]
"""Returns the path of a blob on this node. The argument is its digest."""


def read(variables: Mapping[str, str], digest: str, find_blob: FindBlob) -> Surroundings | None:
    """Return the working directory, environment variables and modules that a task's submitter has sent.

    Args:
        variables: the environment variables in the record of the task. ``SURROUNDINGS_VARIABLE`` contains the key of
            the blob. If the task needs an entry of ``Surroundings.further_env``, a colon and its position follow.
        digest: the digest of the blob that the submitter has sent; empty if there is none.
        find_blob: is called if this process has not read the blob before. ``read`` raises its errors.

    Returns:
        None if the submitter has sent nothing.

    Raises:
        ValueError: the blob or its key is missing.
        NotStarted: another version of the client has sent the environment, and this version cannot read it.
    """
    value = variables.get(SURROUNDINGS_VARIABLE, "")
    if not digest and not value:
        return None
    if not digest:
        raise ValueError(
            "the environment of the submitter is not in the backup from which this cluster was made"
        )
    key, position = split_surroundings(value)
    # `_cache` is indexed by the digest and the encryption key. With the digest alone, a task that names the blob of
    # another task would get the environment of that task without knowing the key.
    runtime = _cache.get((digest, key))
    if runtime is None:
        from raftd.tasks import cipher  # not at the top: see there

        runtime = _decode(cipher.decrypt(find_blob(digest).read_bytes(), key))
        if len(_cache) > 1:
            del _cache[next(iter(_cache))]
        _cache[digest, key] = runtime
    return replace(runtime, env=runtime.env | runtime.further_env[int(position)]) if position else runtime


_cache: dict[tuple[str, str], Surroundings] = {}
"""The last two ``Surroundings`` that were read, by the digest of the blob and its key."""


@cache
def _install_dirs() -> tuple[str, ...]:
    """Return the directories of installed modules and programs."""
    import sysconfig  # not at the top, because many slots never need it

    libraries = {sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "scripts")}
    libraries.update(site.getsitepackages(), (site.getusersitepackages(),))
    return tuple(os.path.join(path, "") for path in libraries)


def is_installed(path: str) -> bool:
    """Return whether a file or directory belongs to the installed modules, and not to the user's program."""
    path = os.path.join(path, "")
    return path.startswith(_install_dirs()) or "/site-packages/" in path or "/dist-packages/" in path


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
    return [location for location in path if isinstance(location, str) and not is_installed(location)]


def encode_modules(files: Mapping[str, bytes]) -> bytes:
    """Return the files of a program's modules as the bytes of a blob. Equal files give equal bytes.

    Args:
        files: the contents by name. The names are relative to a directory in ``sys.path``.
    """
    return msgpack.encode({os.fsencode(name): files[name] for name in sorted(files)})


def _write_modules(data: bytes, directory: Path) -> None:
    """Write the modules from a blob into a directory, unless it has them. An interpreter gets one version of each."""
    for name, content in msgpack.decode(data, type=dict[bytes, bytes]).items():
        path = directory / os.fsdecode(name)
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            path.chmod(0o700)  # it may be a program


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
        self.runtime: Surroundings | None = None
        self.main: MainProgram | None = None
        self.modules = ""
        self.path: Sequence[str] | None = None
        self.sources: Mapping[str, bytes] = {}
        self._base_path: tuple[str, ...] = ()

    def set_modules(self, path: Sequence[str], sources: Mapping[str, bytes]) -> None:
        """Make the modules of the program importable.

        Args:
            path: ``sys.path`` of the program.
            sources: see ``Surroundings.sources``.
        """
        if self.path is None:
            self._base_path = tuple(sys.path)
            sys.meta_path.insert(0, _SourceFinder())
        self.path, self.sources = path, sources
        sys.path[:] = [*path, *(entry for entry in self._base_path if entry not in path)]
        importlib.invalidate_caches()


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
        if spec is None and PathFinder in sys.meta_path:  # an editable install can have a finder of its own
            others = (
                finder
                for finder in sys.meta_path[sys.meta_path.index(PathFinder) + 1 :]
                if hasattr(finder, "find_spec")
            )
            spec = next(filter(None, (finder.find_spec(fullname, path, target) for finder in others)), None)
        if spec is None or spec.origin is None or spec.origin not in _program.sources:
            return None  # Python asks the next finder for the module
        spec.loader = _SourceLoader(fullname, spec.origin)
        return spec


class _SourceLoader(SourceFileLoader):
    """Loads a module from the source code that its program sent."""

    def get_data(self, path: str) -> bytes:
        """Return the source code of a file as the submitter sent it. If it was not sent, read the file on this node."""
        source = _program.sources.get(path)
        return super().get_data(path) if source is None else source

    def path_stats(self, path: str) -> Mapping[str, float]:
        """Raise OSError, so that Python ignores cached bytecode: it may be of another version of the source."""
        raise OSError(f"the source code of {path} is in memory")


def enter(
    runtime: Surroundings,
    directory: Path,
    find_blob: FindBlob,
    *,
    program: str = "",
    project: Path | None = None,
) -> None:
    """Prepare this process for the functions of a program: make its modules importable.

    Call this before the first call of the program is unpickled, and again if its surroundings have changed. If they
    have a main program, call ``raftd.tasks.main_program.enter`` next.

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
    if runtime is _program.runtime:
        return
    if project is None and runtime.modules:
        if runtime.modules != _program.modules:
            _write_modules(find_blob(runtime.modules).read_bytes(), directory)
            _program.set_modules((str(directory),), {})
            _program.modules = runtime.modules
    elif project is None and (runtime.path, runtime.sources) != (_program.path, _program.sources):
        # Only after a change, because an initializer may have added a directory to ``sys.path``.
        _program.set_modules(runtime.path, runtime.sources)
    _program.runtime = runtime


def note_main(main: MainProgram) -> None:
    """Record the main program that this process has entered (``raftd.tasks.main_program.enter``)."""
    _program.main = main


def entered() -> tuple[str, MainProgram | None]:
    """Return the name and the main program that this process has entered; an empty name and None in other processes."""
    return _program.name, _program.main


def _clear_name() -> None:
    _program.name = ""


os.register_at_fork(after_in_child=_clear_name)


def own_path() -> Sequence[str]:
    """Return the directories from which the user's program can import modules.

    In a task, these are the directories in ``sys.path`` of the program that submitted it.
    """
    return sys.path if _program.path is None else _program.path

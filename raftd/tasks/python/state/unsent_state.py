"""Warns about changes to the user's modules that never reach a call, such as ``config.LR = 0.1``.

The client sends a checksum of each variable (``checksums``). A process warns if that matches neither the variable's
value after the import nor its value after the call. The first keeps the process's own changes from warning. The second
accepts what an initializer, a lazy load or another import has set up in the same way as in the client.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import partial

from raftd.tasks.environment.import_hooks import when_imported
from raftd.tasks.python.reporting import call_warnings
from raftd.tasks.python.state.checksums import STATE_SUFFIX, checksum_module, read_variables
from raftd.tasks.python.state.random_generators import is_generator

_WARNING = (
    "calls may not see your program's value of {}: their process imports the module again, without your changes\n"
    "try: if they need yours, pass it as an argument, or set it in the function or an executor's initializer;"
    " if it comes from an environment variable that a remote node lacks, name that in inherit_env="
)

# Variables that a module computes from these names are meant to differ.
_PROCESS_NAMES = """time time_ns monotonic perf_counter now utcnow today getpid uuid1 uuid4 urandom secrets
    Random() RandomState() default_rng() random() rand randn randint uniform normal choice choices getrandbits
    tempfile mkdtemp isatty get_terminal_size stdin stdout stderr cuda getcwd cwd"""
_MACHINE_NAMES = """__file__ __path__ abspath realpath resolve home expanduser which gethostname
    platform getuser getuid cpu_count executable version_info"""

LOST = -1
"""Replaces the checksum of an object that a restart has left behind, because only calls that refer to it carry it."""

UNCHECKED: list[str] = []
"""The imported modules that have new checksums."""

_expected: dict[str, dict[str, int]] = {}  # the client's latest checksums
_accepted: dict[str, set[tuple[str, int]]] = {}  # by imported module: the checksums that need no warning
_reported: set[object] = set()
_volatile_names = set(_PROCESS_NAMES.split())


def configure(env_names: Iterable[str], *, is_local: bool) -> None:
    """Declare what is meant to differ from the client: these environment variables, and perhaps the machine."""
    _volatile_names.update(env_names, () if is_local else _MACHINE_NAMES.split())


def expect(checksums: dict[str, dict[str, int]]) -> None:
    """Record the client's checksums, by module and variable."""
    for module, variables in checksums.items():
        if module not in _expected:
            if module in sys.modules:  # a call imported it before the client did, and may have changed it
                _accepted[module] = set(variables.items())
            elif variables:
                when_imported(module, partial(_record_import, module))
        elif module in _accepted and variables != _expected[module]:
            UNCHECKED.append(module)
        _expected[module] = variables


def _record_import(module: str) -> None:
    _accepted[module] = set(checksum_module(module, _expected).items())
    UNCHECKED.append(module)


def check() -> None:
    """Warn about the variables that differ in the `UNCHECKED` modules. Call this after a call."""
    while UNCHECKED:
        module = UNCHECKED.pop(0)
        if differences := _expected[module].items() - _accepted[module]:
            _accepted[module] |= differences
            differences -= _checksum_after_call(module)
            _warn(module, {name.removesuffix(STATE_SUFFIX): checksum for name, checksum in differences})


def _checksum_after_call(module: str) -> set[tuple[str, int]]:
    """Omit random generators: one that reaches the client's state only now has repeated the client's numbers."""
    variables, checksums = read_variables(module), checksum_module(module, _expected)
    return {
        (name, checksum)
        for name, checksum in checksums.items()
        if not is_generator(variables.get(name.removesuffix(STATE_SUFFIX)))
    }


def _warn(module: str, differences: dict[str, int]) -> None:
    from raftd.tasks.python.state.module_objects import has_received  # lazy: it imports cloudpickle
    from raftd.tasks.python.state.volatile_names import find_volatile  # lazy: it imports ast

    variables = read_variables(module)
    # A reload leaves deleted variables behind in the client. Using a missing variable fails anyway.
    names = {name for name in differences if name in variables and not has_received(variables[name])}
    volatile = names & find_volatile(variables, _volatile_names) if names else set()
    volatile = {name for name in volatile if differences[name] != LOST}
    _volatile_names.update(volatile)  # for the modules that import them
    for name in sorted(names - volatile):
        path = f"{module}.{name}"
        # The second key matches the variable wherever it is imported.
        keys = path, (name, id(variables[name]), differences[name])
        if _reported.isdisjoint(keys):
            call_warnings.print_and_warn_once(f"value of {path}", _WARNING.format(path))
        _reported.update(keys)

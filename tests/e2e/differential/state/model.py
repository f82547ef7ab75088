"""An executable model of the five rules in ``docs/guide/python-state.md``, which predicts a program's output.

It runs the program and its calls in this interpreter, where a process is a separate copy of each module. It knows
nothing about the generator's kinds of objects, and imports nothing from the product. Change it only with the guide.
"""

import ast
import builtins
import copy
import io
import pickle
from collections.abc import Iterable
from functools import cache, cached_property
from random import Random
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

LARGE_BYTES = 64 * 1024

Name = tuple[str, str]
"""A variable: its module, and its name there. The main file is the module "main"."""


class UnspecifiedError(Exception):
    """The program makes a change that, according to the guide, calls may or may not notice."""


def predict(sources: dict[str, str], steps: Iterable[tuple[str, str]], *, is_guarded: bool) -> list[str]:
    """Return the line that each call prints. See ``programs.Program`` for the arguments."""
    program = Process(sources)
    main = vars(program.import_module("main"))
    pool = Pool(program, is_client=True)  # which all clients share
    lines = []
    for action, code in steps:
        if action == "run":
            exec(code, main)
        elif action == "open":
            pool = Pool(program, imports_main=is_guarded, initializer=eval(code, main))
        elif action != "close":
            lines.append(pool.call(*eval(f"[{code}]", main)))
    return lines


@cache
def _parse(source: str) -> list[ast.stmt]:
    return ast.parse(source).body


class Process:
    """A set of modules. Its clock stands still, because rule 5 ignores values that come from the time."""

    def __init__(self, sources: dict[str, str]) -> None:
        self.sources = sources
        self.modules: dict[str, Any] = {"time": SimpleNamespace(time=float)}

    def __getitem__(self, name: Name) -> Any:
        return getattr(self.import_module(name[0]), name[1])

    def import_module(self, name: str, *_: object) -> Any:
        if name in self.sources and name not in self.modules:
            self.execute(name, _parse(self.sources[name]))
        return self.modules.get(name) or __import__(name)

    def execute(self, name: str, statements: list[ast.stmt]) -> None:
        """Create or replace a module."""
        module = self.modules[name] = ModuleType(name)
        vars(module)["__builtins__"] = vars(builtins) | {"__import__": self.import_module}
        exec(compile(ast.Module(statements, []), name, "exec"), vars(module))

    def list_variables(self) -> dict[Name, Any]:
        return {
            (module, name): value
            for module in self.sources
            for name, value in _list_attributes(self.import_module(module)).items()
            if not isinstance(value, ModuleType | SimpleNamespace)
        }

    def find_named(self, values: Iterable[Any], *, enters_modules: bool) -> set[Name]:
        """Return the variables that these functions and objects name, also through other functions and classes."""
        variables, found, pending = self.list_variables(), set[Name](), list(values)
        while pending:
            value, names = _unwrap(pending.pop()), set[Name]()
            if isinstance(value, FunctionType) and (enters_modules or value.__module__ == "main"):
                words = value.__code__.co_names
                modules = [value.__module__, *(words if enters_modules else ())]
                names = {(module, word) for module in modules for word in words}
            elif isinstance(value, type):
                pending += _list_attributes(value).values()
            elif type(value).__module__ == "main":
                names = {("main", type(value).__name__)}
            pending += [variables[name] for name in names & variables.keys() - found]
            found |= names & variables.keys()
        return found


class Worker(Process):
    """The process that runs a pool's calls.

    Attributes:
        received: the `_read_version` of each variable that it has received.
        compared: the program's value of each variable that rule 5 has compared.
    """

    def __init__(self, program: Process, *, imports_main: bool) -> None:
        super().__init__(program.sources)
        self.received: dict[Name, object] = {}
        self.compared: dict[Name, bytes] = {}
        self._program = program
        self._copies: dict[int, Any] = {}  # by the id of the program's object
        self._definitions: dict[int, Any] = {}  # likewise
        self._originals: list[object] = []  # keeps those ids unique
        self._imported: dict[Name, Any] = {}  # what the main file's import has taken from the modules
        if imports_main:  # rule 1
            self.import_module("main")
            statements = _parse(self.sources["main"])
            names = [("main", node.names[0].name) for node in statements if isinstance(node, ast.ImportFrom)]
            self._imported = {name: self[name] for name in names}
        self.reset_main()
        self.initial = {name: _describe(value) for name, value in self.list_variables().items()}

    def reset_main(self) -> None:
        """Discard the main file's variables and caches (rule 3), but keep its generators (rule 4)."""
        kinds = ast.Import, ast.FunctionDef, ast.ClassDef
        self.execute("main", [node for node in _parse(self.sources["main"]) if isinstance(node, kinds)])
        self.received = {name: version for name, version in self.received.items() if name[0] != "main"}
        variables = self._program.list_variables()
        kept = {
            id(value) for name, value in variables.items() if name in self.received or type(value) is Random
        }
        self._definitions = {id(value): self[name] for name, value in variables.items() if callable(value)}
        self._copies = {key: self._copies[key] for key in kept & self._copies.keys()} | self._definitions

    def receive(self, name: Name) -> None:
        """Bind a copy of the program's variable. Aliases get the same copy (rule 2)."""
        value = self._program[name]
        self._originals.append(value)
        self.received[name] = _read_version(name, value)
        self.compared.pop(name, None)
        if type(value) is Random and name in self.initial and _describe(self[name]) != self.initial[name]:
            self._copies[id(value)] = self[name]  # rule 4: it keeps the copy that it has drawn from
        elif name in self._imported and _describe(self._imported[name]) == _describe(value):
            self._copies.setdefault(id(value), self._imported[name])  # see "Object identity"
        elif isinstance(value, type):
            _copy_class_attributes(value, self[name])
        setattr(self.import_module(name[0]), name[1], copy.deepcopy(value, self._copies))

    def run(self, *call: Any) -> object:
        """Call a function of the program with copies of its arguments."""
        function, *args = copy.deepcopy(call, dict(self._definitions))
        return function(*args)


class Pool:
    """A pool with one process at a time, or all of a program's clients."""

    def __init__(
        self,
        program: Process,
        *,
        imports_main: bool = False,
        initializer: Any = None,
        is_client: bool = False,
    ) -> None:
        self._program, self._imports_main, self._initializer = program, imports_main, initializer
        self._is_client = is_client
        self._worker: Worker | None = None
        self._accepted: set[tuple[Name, bytes]] = set()  # the worker's values before its first call
        self._imported: set[Name] = set()
        self._assigned: set[Name] = set()
        self._reached: set[Name] = set()  # by any call so far
        self._reached_here: set[Name] = set()  # by the worker's calls
        self._sent: set[Name] = set()  # the modules' variables that each new process receives
        self._reported: set[Name] = set()

    def call(self, *call: Any) -> str:
        """Return a call's result, followed by the variables that it warns about, or "broken"."""
        if self._reported and not self._is_client:
            return "broken"
        if self._worker is None:
            self._find_travelling()
        named = self._find_named(call)
        worker = self._start_over_if_changed(named) or self._start(named)
        self._send(worker, named)
        self._reached_here |= self._program.find_named(call, enters_modules=True)
        result = repr(worker.run(*call))
        differing = self._compare_modules(worker) - self._reported
        self._reported |= differing
        if differing and not self._is_client:
            return "broken"
        return " ".join([result, *sorted(map(".".join, differing))])

    def _find_travelling(self) -> None:
        """Rule 2: find the modules' objects that the main file imports by name, and the variables that it assigns."""
        program = self._program
        for statement in _parse(program.sources["main"]):
            match statement:
                case ast.ImportFrom(str(module), [ast.alias(name)]):
                    if program[module, name] is program["main", name] and _is_mutable(program[module, name]):
                        self._imported.add((module, name))
                case ast.Assign([ast.Attribute(ast.Name(module), name)]):
                    self._assigned.add((module, name))
        # Rule 4: the others wait for a call that names them.
        self._sent = {name for name in self._imported | self._assigned if _is_ordinary(program[name])}

    def _find_named(self, call: Iterable[Any]) -> set[Name]:
        """Rule 2: return the variables that a call names."""
        program = self._program
        self._reached |= program.find_named(call, enters_modules=True)
        named = program.find_named(call, enters_modules=False)
        ids = {id(program[name]) for name in named}
        return (
            named
            | {name for name in self._imported if id(program[name]) in ids}
            | self._assigned & self._reached
        )

    def _start_over_if_changed(self, named: set[Name]) -> Worker | None:
        """Rule 3: return the worker that continues, or None if calls need a new one."""
        if (worker := self._worker) is None:
            return None
        program = self._program
        changed = {name for name, old in worker.received.items() if _read_version(name, program[name]) != old}
        watched = {name for name in self._imported if self._is_client and _is_ordinary(program[name])}
        noticed = changed & (named | watched)
        unnoticed = {name for name in changed - noticed if name[0] != "main"}
        if unnoticed or any(_describe(program[name]) != old for name, old in worker.compared.items()):
            raise UnspecifiedError
        if noticed and (self._initializer or any(module != "main" for module, _ in noticed)):
            return None
        if noticed:
            worker.reset_main()
        return worker

    def _start(self, named: set[Name]) -> Worker:
        worker = self._worker = Worker(self._program, imports_main=self._imports_main)
        self._accepted, self._reached_here = set(worker.initial.items()), set()
        if self._initializer:
            self._send(worker, named | self._find_named([self._initializer]))
            self._reached_here = self._program.find_named([self._initializer], enters_modules=True)
            worker.run(self._initializer)
            self._accepted |= {(name, _describe(value)) for name, value in worker.list_variables().items()}
        return worker

    def _send(self, worker: Worker, named: set[Name]) -> None:
        """Rules 2 and 4: once named, a module's large value goes to every process, but a generator does not."""
        self._sent |= {
            name for name in named if name[0] != "main" and type(self._program[name]) is not Random
        }
        for name in sorted((named | self._sent) - worker.received.keys()):
            worker.receive(name)

    def _compare_modules(self, worker: Worker) -> set[Name]:
        """Rule 5: return the variables that differ, among those that the worker has not received or compared."""
        differing = set()
        reached = self._reached if self._imports_main else self._reached_here
        for name in reached - worker.received.keys() - worker.compared.keys():
            if name[0] != "main":
                value = worker.compared[name] = _describe(self._program[name])
                has_caught_up = value == _describe(worker[name]) and type(worker[name]) is not Random
                if (name, value) not in self._accepted and not has_caught_up:
                    differing.add(name)
        return differing


# --- values -----------------------------------------------------------------------------------------------------------


class _Describer(pickle.Pickler):
    def persistent_id(self, value: Any) -> object:
        value = _unwrap(value)
        if isinstance(value, set):
            return sorted(map(repr, value))
        if isinstance(value, type):
            return value.__qualname__, _list_attributes(value) if value.__module__ == "main" else None
        if isinstance(value, FunctionType):
            return value.__qualname__, [cell.cell_contents for cell in value.__closure__ or ()]
        return None


def _describe(value: object) -> bytes:
    """Return bytes that are equal for equal values, in any process."""
    describer = _Describer(output := io.BytesIO())
    describer.fast = True  # no memo, which would reveal the identity of strings
    describer.dump(value)
    return output.getvalue()


def _read_version(name: Name, value: object) -> object:
    """Return something that differs after a change, as rules 3 and 4 define it."""
    if type(value) is Random:
        return value
    if name[0] != "main" and _is_mutable(value):
        return id(value), _describe(value)
    return _describe(value)


def _is_mutable(value: object) -> bool:
    return isinstance(value, dict | list | set) or hasattr(value, "__dict__")


def _is_ordinary(value: object) -> bool:
    """Return False for the values of rule 4."""
    return type(value) is not Random and len(_describe(value)) <= LARGE_BYTES


def _unwrap(value: Any) -> Any:
    """Return the function behind a cache, or any other value unchanged."""
    return value.func if isinstance(value, cached_property) else getattr(value, "__wrapped__", value)


def _list_attributes(owner: object) -> dict[str, Any]:
    return {name: value for name, value in vars(owner).items() if not name.startswith("__")}


def _copy_class_attributes(original: type, target: type) -> None:
    for name, value in _list_attributes(original).items():
        if isinstance(value, type):
            _copy_class_attributes(value, getattr(target, name))
        elif not callable(_unwrap(value)):
            setattr(target, name, copy.deepcopy(value))

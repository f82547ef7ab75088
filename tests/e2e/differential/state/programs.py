"""Generates programs with several objects, several executors or clients, and changes between their calls."""

import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple


class Kind(NamedTuple):
    """The code for a kind of object, which is named ``X``.

    Attributes:
        change: gives it the new setting ``v``.
        use: returns the setting, and whatever is derived from it or from earlier calls.
        places: see `Variable.place`. A repeated one is more likely.
        requires: what a program must be to have it: "executor" or "client", and "local" or "remote".
        is_argument: whether ``use`` receives it as an argument.
    """

    definition: str
    change: str
    use: str
    places: tuple[str, ...] = "main", "main", "from", "from", "from", "import"
    requires: tuple[str, ...] = ()
    is_argument: bool = False


_RESET_FIELD = "X.v, X.memo = v, None"
_FILL_FIELD = "X.memo = X.memo or [X.v]; return X.v, X.memo"
_DRAW = "return None, int(X.random() * 1e6)"

KINDS = {
    "setting": Kind("X = {'v': 0}", "X['v'] = v", "return X['v'], 0"),
    "number": Kind("X = 0", "global X; X = v", "return X, 0"),
    "order": Kind(
        "X = dict.fromkeys(range(50))",
        "keys = [v, *X]; X.clear(); X.update(dict.fromkeys(keys))",
        "return next(iter(X)), 0",
    ),
    "closure": Kind(
        "X = {'f': functools.partial(base.apply, base.constant(0))}",
        "X['f'] = functools.partial(base.apply, base.constant(v))",
        "return X['f'](), 0",
    ),
    "lazy field": Kind("X = base.Box()", _RESET_FIELD, _FILL_FIELD),
    "large": Kind("X = base.Box(bytes(100_000))", _RESET_FIELD, _FILL_FIELD),
    "lazy variable": Kind(
        "X = {'v': 0}; X_memo = []",
        "X['v'] = v; X_memo.clear()",
        "X_memo or X_memo.append(X['v']); return X['v'], X_memo",
    ),
    "cache": Kind(
        "X = {'v': 0}\n@functools.cache\ndef X_get(): return X['v']",
        "X['v'] = v; X_get.cache_clear()",
        "return X['v'], X_get()",
    ),
    "pair": Kind("X = []; X_index = {}", "X.append(v); X_index[v] = 1", "return X[-1:], len(X_index)"),
    "log": Kind("X = [0]", "X.append(v)", "X.append(-1); return max(X), len(X)"),
    "drawn generator": Kind("X = random.Random(0)", "X.random()", _DRAW),
    "reseeded generator": Kind("X = random.Random(0)", "X.seed(v)", _DRAW),
    "rebound generator": Kind("X = random.Random(0)", "global X; X = random.Random(v)", _DRAW),
    "environment": Kind(
        "X = {}",
        "os.environ['X'] = str(v); X.clear()",
        "return os.getenv('X'), X.setdefault(0, os.getenv('X'))",
        requires=("local",),
    ),
    "argument": Kind(
        "class X_class: v = 0\nX = X_class()",
        "X_class.v = v",
        "return X.v, base.count(X)",
        ("main",),
        is_argument=True,
    ),
    "empty argument": Kind(
        "class X_class: pass\nX = X_class()", "pass", "return 0, base.count(X)", ("main",), is_argument=True
    ),
    "cached property": Kind(
        "X_v = 0\nclass X_class:\n @functools.cached_property\n def memo(self): return X_v\nX = X_class()",
        "global X_v; X_v = v; vars(X).clear()",
        "return X_v, X.memo",
        ("main",),
    ),
    "nested class": Kind(
        "class X:\n v = 0\n class Inner: pass",
        "X.v = X.Inner.memo = v; del X.Inner.memo",
        "X.Inner.memo = getattr(X.Inner, 'memo', X.v); return X.v, X.Inner.memo",
        ("main",),
    ),
    "nested executor": Kind(
        "X = 0\n@functools.cache\ndef X_get(): return X_model\n"
        "def X_score(model): global X_model; X_model = model; return base.run_in_new_pool(X_get)",
        "global X; X = v",
        "return X, list(map(X_score, 'abc'))",
        ("main",),
        ("client",),
    ),
    "decimal context": Kind(
        "import decimal",
        "decimal.getcontext().prec = v if decimal.getcontext().prec == 28 else 28",
        "return decimal.getcontext().prec, 0",
        ("import",),
    ),
    "open file": Kind(
        "X = []",
        "pass",
        "X or X.append(io.StringIO()); X[0].write('.'); return 0, X[0].tell()",
        ("main",),
    ),
    "variable's default": Kind(
        "X = os.getenv('STAGE', 0)", "global X; X = v", "return X, 0", ("import",), ("remote",)
    ),
    "directory": Kind(
        "@functools.cache\ndef X_get(): return glob.glob('*.input')",
        "pass",
        "return 0, X_get()",
        ("import",),
        ("client",),
    ),
    "package data": Kind(
        "",
        "base.DATA.write_text(str(v))",
        "return base.DATA.read_text(), 0",
        ("import",),
        ("executor", "remote"),
    ),
}

_IMPORTS = "import base, functools, glob, io, os, random\n"
_BASE = """\
import os, pathlib
DATA = pathlib.Path(__file__).with_name("data")
class Box:
    def __init__(self, data=None): self.v, self.memo, self.data = 0, None, data
def apply(function): return function()
def constant(value): return lambda: value
def count(owner):
    owner.count = getattr(owner, "count", 0) + 1
    return owner.count
def run_in_new_pool(function):
    if "RAFTD_NODE" not in os.environ: return function.__wrapped__()  # a new pool has an empty cache
    from raftctl import RaftExecutor
    with RaftExecutor() as pool: return pool.submit(function).result()
"""


HEADER = """\
import concurrent.futures, contextlib, multiprocessing, os, pickle, sys
_pools = vars(sys).setdefault("pools", {})
def _open(initializer=None):
    _pools.pop("executor", None)
    _pools["initializer"] = initializer
def _close():
    _pools["executor"].shutdown()
def _change():
    if sys.argv[1] == "restarted": _pools["is_changed"] = True
def _create(group, directory):
    target, initializer = sys.argv[1], _pools.get("initializer")
    if target == "cluster":
        import raftctl
        return raftctl.RaftExecutor(initializer=initializer) if group == "executor" else raftctl.Client()
    if target.startswith("loky"):
        from joblib.externals.loky import ProcessPoolExecutor
        return ProcessPoolExecutor(1, initializer=os.chdir, initargs=[os.path.abspath(directory)])
    context = multiprocessing.get_context("spawn" if target == "spawn" else "fork")
    return concurrent.futures.ProcessPoolExecutor(1, context, initializer)
def _call(api, function):
    target, directory = sys.argv[1], api.partition("enqueue ")[2]
    group = api if target == "cluster" or api.startswith(("executor", "enqueue")) else "shared"
    if (target, api) == ("loky unbroken", "enqueue"): group = "shared"
    sys.call_count = getattr(sys, "call_count", 0) + 1
    if target in ("current", f"fork {sys.call_count}", f"loky {sys.call_count}") or _pools.pop("is_changed", False):
        for name in _pools.keys() - {"initializer"}: _pools.pop(name).shutdown()
    pool = _pools.get(group) or _pools.setdefault(group, _create(group, directory))
    if target == "forwarding": pool.submit(exec, f"import os; os.environ.update({dict(os.environ)})").result()
    if target == "loky unbroken":
        with _create(group, directory) as trial:
            if trial.submit(function).exception(): return "broken"
    if target.startswith("loky"):
        try:
            with contextlib.chdir(directory or "."): return pool.submit(function).result()
        except concurrent.futures.BrokenExecutor:  # loky cannot load a cached function of the main file
            _pools.pop(group).shutdown()
            return "broken"
        except pickle.PicklingError:  # ending the program here would leave it waiting for the workers
            return "not sent"
    if target != "cluster" or api == "executor":
        with contextlib.chdir(directory or "."): return pool.submit(function).result()
    if api == "joblib":
        import joblib, raftctl.joblib
        return joblib.Parallel(2, backend="raft")([joblib.delayed(function)()])[0]
    if api.startswith("enqueue"):
        return pool.future(pool.with_options(cwd=directory).enqueue(function).task_id).result()
    return pool.call(function).result()
def _exit():
    for name in _pools.keys() - {"initializer", "is_changed"}: _pools[name].__exit__(None, None, None)
"""
"""Runs the calls on the target in ``sys.argv``: "cluster", "fork", "spawn" or "loky". Two more targets fork a new pool:
"current" for each call, and "restarted" after each change. "fork 3" and "loky 3" restart for the third call.
"forwarding" forks once, but gives each call the current environment variables, as a script's open executor does.
"loky unbroken" keeps one process for all APIs, and skips the calls that would break it."""

CLIENT_CALL_COUNT = 9
RESTARTING_FORKS = [f"fork {call}" for call in range(2, CLIENT_CALL_COUNT + 1)]
RESTARTING_TARGETS = [*(target.replace("fork", "loky") for target in RESTARTING_FORKS), *RESTARTING_FORKS]
"""A process can be replaced before any call. It then has the program's current values, and no call's changes."""

_STATEMENTS = {
    "open": "_open({code})",
    "close": "_close()",
    "call": "print({code!r}, _call({api!r}, {code}))",
    "change": "{code}; _change()",
    "run": "{code}; _change()",
}


class Variable(NamedTuple):
    """An object in a program.

    Attributes:
        place: "main" if the main file defines it. Otherwise a module does, and the main file imports either the object
            ("from") or only the module ("import").
    """

    name: str
    module: str
    kind: str
    place: str

    @property
    def path(self) -> str:
        """The expression for it in the main file, which is also the prefix of its functions."""
        return self.name if self.place == "main" else f"{self.module}.{self.name}"

    @property
    def readers(self) -> list[str]:
        """The functions that use it."""
        return [f"{self.path}_use", *([f"{self.name}_named"] if self.place == "from" else [])]


class Step(NamedTuple):
    """What a program does next.

    Attributes:
        action: "open" or "close" an executor, "call" a function remotely, "change" an object, or "run" other code.
        code: the initializer, the function or the statement.
        variable: the name of the object concerned.
        api: what submits a call: "executor", "client", "second client", "joblib", "enqueue" or "enqueue DIRECTORY".
    """

    action: str
    code: str = ""
    variable: str = ""
    api: str = ""


class Program(NamedTuple):
    """A program. `sources` is keyed by module, and `steps` follow the top level of the module "main"."""

    seed: int
    variables: dict[str, Variable]
    sources: dict[str, str]
    steps: list[Step]
    is_remote: bool

    @property
    def uses_executors(self) -> bool:
        return self.steps[0].action == "open"

    @property
    def references(self) -> tuple[str, ...]:
        """The targets whose results are acceptable."""
        return (
            ("fork", "current", "restarted", "spawn", "forwarding", *RESTARTING_FORKS)
            if self.uses_executors
            else ("fork", "current", "restarted", "loky", "loky unbroken", *RESTARTING_TARGETS)
        )

    def list_acceptable(self, index: int, reference: str) -> list[str]:
        """Return the acceptable lines for a call, given a reference's."""
        variable = self.variables[[step for step in self.steps if step.action == "call"][index].variable]
        if self.uses_executors or (variable.kind, variable.place) != ("pair", "from"):
            return [reference]
        # A client sends the list, which the main file imports by name. The index is the import's, as with loky.
        return [reference, f"{reference.rpartition(', ')[0]}, 0)"]

    def write(self, directory: Path, environment: dict[str, str]) -> None:
        """Create the files. The runner adds `environment` to the program's."""
        lines = [_STATEMENTS[step.action].format(code=step.code, api=step.api) for step in self.steps]
        lines.append("_exit()")
        main = f"{HEADER}{self.sources['main']}if __name__ == '__main__':\n    " + "\n    ".join(lines)
        files = {f"{name}.py": source for name, source in {**self.sources, "main": main}.items()}
        files |= {
            "environment.json": json.dumps(environment),
            "base/data": "",
            "a/a.input": "",
            "b/b.input": "",
        }
        for name, text in files.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text)


def generate(seed: int) -> Program:
    """Return a program that uses executors if the seed is odd, and the other APIs if it is even."""
    rng = random.Random(seed)
    is_remote = seed % 3 == 0
    traits = {"executor" if seed % 2 else "client", "remote" if is_remote else "local"}
    kinds = [name for name, kind in KINDS.items() if traits.issuperset(kind.requires)]
    # Favour the kinds that few programs can have.
    kinds = rng.choices(kinds, [1 + 2 * len(KINDS[name].requires) for name in kinds], k=3)
    variables = [
        Variable(f"x{number}", f"m{number}", kind, rng.choice(KINDS[kind].places))
        for number, kind in enumerate(dict.fromkeys(kinds))
    ]
    sources = _build_sources(rng, variables)
    steps = _iter_executor_steps(rng, variables) if seed % 2 else _iter_client_steps(rng, variables)
    # Every setting and every new name is unique.
    numbered = [step._replace(code=step.code.format(number)) for number, step in enumerate(steps, 2)]
    return Program(seed, {variable.name: variable for variable in variables}, sources, numbered, is_remote)


def _build_sources(rng: random.Random, variables: list[Variable]) -> dict[str, str]:
    modules, main = {"base/__init__": _BASE}, _IMPORTS
    for variable in variables:
        name, module, kind = variable.name, variable.module, KINDS[variable.kind]
        use = f"def X_use(): {kind.use}"
        if kind.is_argument:
            use = f"def X_apply(X): {kind.use}\nX_use = functools.partial(X_apply, X)"
        source = f"{kind.definition}\ndef X_set(v): {kind.change}\n{use}\n".replace("X", name)
        if variable.place == "main":
            main += source
        else:
            modules[module] = _IMPORTS + source
            main += f"import {module}\n"
        if variable.place == "from":
            main += f"from {module} import {name}\ndef {name}_named(): {name}; return {variable.path}_use()\n"
        if rng.random() < 0.25:
            main += f"{variable.path}_set(1)\n"
    return {**modules, "main": main}


def _iter_executor_steps(rng: random.Random, variables: list[Variable]) -> Iterator[Step]:
    for _ in range(rng.randint(2, 3)):
        has_initializer = rng.random() < 0.2
        is_quiet = rng.random() < 0.6  # most programs change nothing while a pool is in use
        yield Step("open", rng.choice(rng.choice(variables).readers) if has_initializer else "")
        for number in range(4):
            if number == 0 or not is_quiet:
                yield from _iter_local_steps(rng, variables)
            yield _choose_call(rng, variables, "executor")
        yield Step("close")


def _iter_client_steps(rng: random.Random, variables: list[Variable]) -> Iterator[Step]:
    all_apis = ["client", "second client", "joblib", "enqueue"]
    apis = rng.choice([["client"], ["client", "second client"], ["joblib"], ["enqueue"], all_apis])
    if rng.random() < 0.1 or any(variable.kind == "directory" for variable in variables):
        apis = ["enqueue a", "enqueue b"]
    for _ in range(CLIENT_CALL_COUNT):
        yield from _iter_local_steps(rng, variables)
        yield _choose_call(rng, variables, rng.choice(apis))


def _iter_local_steps(rng: random.Random, variables: list[Variable]) -> Iterator[Step]:
    while rng.random() < 0.5:
        variable = rng.choice(variables)
        change = Step("change", f"{variable.path}_set({{}})", variable.name)
        use = Step("run", f"{variable.path}_use()", variable.name)
        new_name = Step("run", "name{} = 1")
        is_remote_only = KINDS[variable.kind].is_argument or variable.kind in ("directory", "nested executor")
        yield from rng.choices([change, use, new_name], weights=[70, 0 if is_remote_only else 15, 15])


def _choose_call(rng: random.Random, variables: list[Variable], api: str) -> Step:
    variable = rng.choice(variables)
    return Step("call", rng.choice(variable.readers), variable.name, api)

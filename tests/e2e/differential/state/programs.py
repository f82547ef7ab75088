"""Generates programs with several objects, several pools or clients, and changes between their calls.

The guide leaves open whether calls notice some changes. The model rejects those, and the generator omits them.
"""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.e2e.differential.state import model


class Kind(NamedTuple):
    """The code for a kind of object, which is named ``X``.

    Attributes:
        change: gives it the new setting ``v``.
        use: returns the setting, and whatever is derived from it or from earlier calls.
        places: see `Variable.place`. A repeated one is more likely.
        is_subtle: whether rule 5 sees its change only in a process that has not changed it too.
    """

    definition: str
    change: str
    use: str
    places: tuple[str, ...] = "main", "from", "from", "assigned", "import", "import"
    is_subtle: bool = False


_RESET_FIELD = "X.v, X.memo = v, None"
_FILL_FIELD = "X.memo = X.memo or [X.v]; return X.v, X.memo"
_DRAW = "return int(X.random() * 1e6)"

KINDS = {
    "setting": Kind("X = {'v': 0}", "X['v'] = v", "return X['v']"),
    "number": Kind("X = 0", "global X; X = v", "return X"),
    "reset": Kind("X = None", "global X; X = None", "global X; X = (X or 0) + 1; return X"),
    "set": Kind("X = {'a', 'b', '0'}", "X.remove(min(X)); X.add(str(v))", "return sorted(X)", is_subtle=True),
    "rebound set": Kind(
        "X = {'a', 'b', 0}", "global X; X = {v, 'b', 'a'}", "return sorted(map(str, X))", is_subtle=True
    ),
    "equal set": Kind("X = {0, 8, 'a'}", "global X; X = {'a', 8, 0}", "return sorted(map(str, X))"),
    "date": Kind("X = datetime.date(2000, 1, 1)", "global X; X = X.replace(2000 + v)", "return X.year"),
    "datetime": Kind(
        "X = datetime.datetime(2000, 1, 1)",
        "global X; X = X.replace(2000 + v)",
        "return X.year",
        is_subtle=True,
    ),
    "mixed dict": Kind(
        "X = {'v': datetime.timedelta(0), 1: {'a', 'b'}, None: [0.5]}",
        "X['v'] = datetime.timedelta(v)",
        "return X['v'].days",
    ),
    "dict with a time": Kind(
        "X = {'v': 0, 'start': time.time()}", "X['v'] = v", "return X['v']", is_subtle=True
    ),
    "order": Kind(
        "X = dict.fromkeys(range(50))", "key = next(iter(X)); X[key] = X.pop(key)", "return next(iter(X))"
    ),
    "closure": Kind(
        "X = {'f': functools.partial(base.apply, base.constant(0))}",
        "X['f'] = functools.partial(base.apply, base.constant(v))",
        "return X['f']()",
    ),
    "lazy field": Kind("X = base.Box()", _RESET_FIELD, _FILL_FIELD),
    "large": Kind("X = base.Box(bytes(100_000))", _RESET_FIELD, _FILL_FIELD),
    "lazy variable": Kind(
        "X = {'v': 0}; X_last = []",
        "X['v'] = v; X_last.clear()",
        "X_last or X_last.append(X['v']); return X['v'], X_last",
    ),
    "cache": Kind(
        "X = {'v': 0}\n@functools.cache\ndef X_get(): return X['v']",
        "X['v'] = v; X_get.cache_clear()",
        "return X['v'], X_get()",
    ),
    "pair": Kind("X = []; X_index = {}", "X.append(v); X_index[v] = 1", "return X[-1:], len(X_index)"),
    "log": Kind("X = [0]", "X.append(v)", "X.append(-1); return X"),
    "drawn generator": Kind("X = random.Random(0)", "X.random()", _DRAW),
    "reseeded generator": Kind("X = random.Random(0)", "X.seed(v)", _DRAW),
    "rebound generator": Kind("X = random.Random(0)", "global X; X = random.Random(v)", _DRAW),
    "class attribute": Kind(
        "class X_class: v = 0\nX = X_class()", "X_class.v = v", "return X.v, base.count(X)", ("main",)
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
}

_IMPORTS = "import base, datetime, functools, random, time\n"
_BASE = """\
MODE = "default"
def configure(): global MODE; MODE = "configured"
def read_mode(): return MODE
class Box:
    def __init__(self, data=None): self.v, self.memo, self.data = 0, None, data
def is_alias(a, b): return a == b if a.__hash__ else a is b
def apply(function): return function()
def constant(value): return lambda: value
def count(owner):
    owner.count = getattr(owner, "count", 0) + 1
    return owner.count
"""

_HEADER = r"""
import operator, re, warnings, raftctl
from concurrent.futures.process import BrokenProcessPool
def _submit(*call): return pool.submit(*call).result()
def _map(*call): return next(pool.map(operator.call, *zip(call)))
def _call(*call): return client.call(*call).result()
def _new_client(*call):
    with raftctl.Client() as other: return other.call(*call).result()
def _enqueue(*call): return client.future(client.enqueue(*call).task_id).result()
def _joblib(function, *args):
    return joblib.Parallel(2, backend="raft")([joblib.delayed(function)(*args)])[0]
def _report(api, *call):
    with warnings.catch_warnings(record=True, action="always") as caught:
        try: result = api(*call)
        except BrokenProcessPool as error: return print("broken" if "may not see" in str(error) else error)
    print(repr(result), *sorted(re.findall(r"may not see .*?value of (\S+):", str([item.message for item in caught]))))
"""
"""Each call prints a line: its result and the variables that it warns about, or "broken"."""


class Variable(NamedTuple):
    """An object in a program.

    Attributes:
        place: "main" if the main file defines it. Otherwise a module does, and the main file imports the object by name
            ("from"), assigns to it ("assigned"), or only imports the module ("import").
    """

    name: str
    module: str
    kind: Kind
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
        action: "run" a statement, "open" or "close" a pool, or make a call with an API: "submit" and "map" use the
            pool, and "call", "new_client", "joblib" and "enqueue" a client.
        code: the statement, the initializer, or the function and its arguments.
    """

    action: str
    code: str = ""

    def render(self) -> str:
        """Return the statement that performs it on a cluster."""
        return {
            "run": self.code,
            "open": f"pool = raftctl.RaftExecutor(initializer={self.code})",
            "close": "pool.shutdown()",
        }.get(self.action, f"_report(_{self.action}, {self.code})")


class Program(NamedTuple):
    """A program that uses either pools or clients.

    Attributes:
        sources: the code of each module. That of "main" is the main file's top level.
        steps: the rest of the main file.
        is_guarded: whether the steps are under ``if __name__ == "__main__"``.
    """

    sources: dict[str, str]
    steps: list[Step]
    is_guarded: bool

    def predict(self) -> list[str]:
        """Return the output that the guide promises."""
        return model.predict(self.sources, self.steps, is_guarded=self.is_guarded)

    def write(self, directory: Path) -> Path:
        """Create the files, and return the main file."""
        lines = [step.render() for step in self.steps]
        if self.steps[0].action != "open":
            lines = ["client = raftctl.Client()", *lines, "client.close()"]
        if any(step.action == "joblib" for step in self.steps):
            # This sets an environment variable, so a later import would give the calls new processes.
            lines.insert(0, "import joblib, raftctl.joblib")
        body = "\n    ".join(["if __name__ == '__main__':", *lines]) if self.is_guarded else "\n".join(lines)
        for name, source in {**self.sources, "main": _HEADER + self.sources["main"] + body}.items():
            (directory / f"{name}.py").write_text(source)
        return directory / "main.py"


def generate(seed: int) -> Program:
    """Return a program that uses pools if the seed is odd, and the other APIs if it is even."""
    rng = random.Random(seed)
    variables = [
        Variable(f"x{number}", f"m{number}", kind, rng.choice(kind.places))
        for number, kind in enumerate(rng.sample(list(KINDS.values()), 4))
    ]
    program = Program(_build_sources(rng, variables), [], is_guarded=rng.random() < 0.7)
    steps = _iter_pool_steps(rng, variables) if seed % 2 else _iter_client_steps(rng, variables)
    for number, step in enumerate(steps, 2):
        program.steps.append(
            step._replace(code=step.code.format(number))
        )  # each setting and new name is unique
        while step.action != "run" and not _is_specified(program):
            del program.steps[-2]  # the latest change before this call
    return program


def _is_specified(program: Program) -> bool:
    try:
        program.predict()
    except model.UnspecifiedError:
        return False
    return True


def _build_sources(rng: random.Random, variables: list[Variable]) -> dict[str, str]:
    modules, main = {"base": _BASE}, _IMPORTS + "base.configure()\n"
    for variable in variables:
        name, module, kind, place = variable
        source = f"{kind.definition}\ndef X_set(v): {kind.change}\ndef X_use(): {kind.use}\n".replace(
            "X", name
        )
        if place == "main":
            main += source
        else:
            modules[module] = _IMPORTS + source
            main += f"import {module}\n"
        if place == "from":
            main += f"from {module} import {name}\n"
            main += (
                f"def {name}_named(): return base.is_alias({name}, {variable.path}), {variable.path}_use()\n"
            )
        if place == "assigned":
            main += f"{variable.path} = {variable.path}\n"
        if rng.random() < 0.2 and not kind.is_subtle:
            main += f"{variable.path}_set(1)\n"
    return {**modules, "main": main}


def _iter_pool_steps(rng: random.Random, variables: list[Variable]) -> Iterator[Step]:
    for _ in range(2):
        has_initializer = rng.random() < 0.25
        yield Step("open", rng.choice(rng.choice(variables).readers) if has_initializer else "None")
        yield from _iter_calls(rng, variables, ["submit", "submit", "map"], 8)
        yield Step("close")


def _iter_client_steps(rng: random.Random, variables: list[Variable]) -> Iterator[Step]:
    # Jobs have their own processes, and the model has only one at a time.
    apis = rng.choice(
        [["call"], ["call", "new_client"], ["joblib"], ["enqueue"], ["call", "new_client", "joblib"]]
    )
    return _iter_calls(rng, variables, apis, 14)


def _iter_calls(rng: random.Random, variables: list[Variable], apis: list[str], count: int) -> Iterator[Step]:
    """Yield calls, and the program's own statements between them. Successive steps often concern the same object."""
    while count:
        variable = rng.choice(variables)
        while rng.random() < 0.45:
            statements = [f"{variable.path}_set({{}})", f"{variable.path}_use()", "name{} = 1"]
            yield Step("run", *rng.choices(statements, weights=[75, 15, 10]))
        calls = [f"{prefix}{reader}" for prefix in ("", "", "base.apply, ") for reader in variable.readers]
        if variable.kind is KINDS["class attribute"]:
            calls += [f"base.count, {variable.name}"] * 2  # an argument that is also a global
        while count and rng.random() < 0.55:
            yield Step(rng.choice(apis), rng.choice(calls))
            count -= 1
    # This shows whether the process has imported the main file. It comes last, because it breaks a pool that has not.
    yield Step(apis[0], "base.read_mode")

"""Generates programs with several objects, several executors or clients, and changes between their calls."""

import random
import zlib
from collections.abc import Iterator
from typing import NamedTuple


class Kind(NamedTuple):
    """The code for a kind of object, which is named ``X``.

    Attributes:
        change: gives it the new setting ``v``.
        use: returns the setting, and whatever is derived from it or from earlier calls.
    """

    definition: str
    change: str
    use: str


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
    ),
}

_IMPORTS = "import base, functools, os, random\n"
_BASE = """\
class Box:
    def __init__(self, data=None): self.v, self.memo, self.data = 0, None, data
def apply(function): return function()
def constant(value): return lambda: value
"""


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

    def is_global_of(self, reader: str) -> bool:
        """Return whether a function refers to it. After rebinding, a name from ``from ... import`` no longer does."""
        is_rebound = "global" in KINDS[self.kind].change
        return self.place == "main" or (reader.endswith("_named") and not is_rebound)


class Step(NamedTuple):
    """What a program does next.

    Attributes:
        action: "open" or "close" an executor, "call" a function remotely, "change" an object, or "run" other code.
        code: the initializer, the function or the statement.
        variable: the name of the object concerned.
        api: what submits a call: "executor", "client", "second client", "joblib" or "enqueue".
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

    @property
    def checksum(self) -> int:
        """Identifies the program in recorded results."""
        return zlib.crc32(str(self).encode())

    def __str__(self) -> str:
        files = [f"# {module}.py\n{source}" for module, source in self.sources.items()]
        steps = [f"{step.api or step.action}: {step.code}" for step in self.steps]
        return "\n".join([*files, "# steps", *steps])


def generate(seed: int) -> Program:
    """Return a program that uses executors if the seed is odd, and the other APIs if it is even."""
    rng = random.Random(seed)
    places = ["main", "main", "from", "from", "from", "import"]
    variables = [
        Variable(f"x{number}", f"m{number}", rng.choice(list(KINDS)), rng.choice(places))
        for number in range(rng.randint(2, 3))
    ]
    sources = _build_sources(rng, variables)
    steps = _iter_executor_steps(rng, variables) if seed % 2 else _iter_client_steps(rng, variables)
    # Every setting and every new name is unique.
    numbered = [step._replace(code=step.code.format(number)) for number, step in enumerate(steps, 2)]
    return Program(seed, {variable.name: variable for variable in variables}, sources, numbered)


def _build_sources(rng: random.Random, variables: list[Variable]) -> dict[str, str]:
    modules, main = {"base": _BASE}, _IMPORTS
    for variable in variables:
        name, module, kind = variable.name, variable.module, KINDS[variable.kind]
        source = f"{kind.definition}\ndef X_set(v): {kind.change}\ndef X_use(): {kind.use}\n".replace(
            "X", name
        )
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
    for _ in range(9):
        yield from _iter_local_steps(rng, variables)
        yield _choose_call(rng, variables, rng.choice(apis))


def _iter_local_steps(rng: random.Random, variables: list[Variable]) -> Iterator[Step]:
    while rng.random() < 0.5:
        variable = rng.choice(variables)
        change = Step("change", f"{variable.path}_set({{}})", variable.name)
        use = Step("run", f"{variable.path}_use()", variable.name)
        new_name = Step("run", "name{} = 1")
        yield from rng.choices([change, use, new_name], weights=[70, 15, 15])


def _choose_call(rng: random.Random, variables: list[Variable], api: str) -> Step:
    variable = rng.choice(variables)
    return Step("call", rng.choice(variable.readers), variable.name, api)

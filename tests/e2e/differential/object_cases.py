"""Generates programs in which calls read a module-level object after someone has changed it.

A `Case` combines a kind of object, the module that defines it, the way the main file reaches it, and who changes it.
Each case has its own object, so hundreds of cases share one program and one process.
"""

from collections.abc import Iterator
from itertools import product
from typing import NamedTuple


class Kind(NamedTuple):
    """Source templates for an object.

    Attributes:
        definition: defines ``{name}``.
        change: records the string ``tag`` in the object ``{it}``.
        read: an expression for the recorded tags. ``{module}`` is the defining module's prefix.
    """

    definition: str
    change: str = "setattr({it}, tag, 1)"
    read: str = "[{it}.a, {it}.b]"


KINDS = {
    "dict": Kind("{name} = dict(a=0, b=0)", "{it}[tag] = 1", "dict({it})"),
    "nested dict": Kind("{name} = dict(db=dict(a=0, b=0))", "{it}['db'][tag] = 1", "dict({it}['db'])"),
    "list": Kind("{name} = []", "{it}.append(tag)", "list({it})"),
    "instance": Kind("{name} = Box()"),
    "slots": Kind("{name} = Slots()"),
    "class": Kind("class {name}: a = b = 0"),
    "bound method": Kind("{name}_owner = Box(); {name} = {name}_owner.note", "{it}(tag)", "{it}()"),
    "sentinel": Kind("{name} = object()", "pass", "{it} is {module}{name}_get()"),
    "number": Kind("{name} = 0", "{it} += ord(tag)", "{it}"),
    "array": Kind("{name} = array.array('i', [0, 0])", "{it}[tag == 'b'] = 1", "list({it})"),
    "generator": Kind("{name} = random.Random()", "{it}.seed(tag)", "seed_of({it})"),
    "logger": Kind(
        "{name} = logging.getLogger('{name}')",
        "{it}.addFilter(logging.Filter(tag))",
        "[item.name for item in {it}.filters]",
    ),
    "registry": Kind(
        "{name}_tags = set()\n"
        "def {name}(tag=None): return {name}_tags.add(tag) if tag else sorted({name}_tags)",
        "{it}(tag)",
        "{it}()",
    ),
    "lru_cache": Kind(
        "@functools.lru_cache\ndef {name}(tag): pass", "{it}(tag)", "{it}.cache_info().currsize"
    ),
    "connection": Kind(
        "{name} = sqlite3.connect(':memory:')",
        "{it}.execute('create table %s (x)' % tag)",
        "[row[0] for row in {it}.execute('select name from sqlite_master')]",
    ),
    "holds a lock": Kind("{name} = Box(threading.Lock())"),
}

FILES = {"main": "main.py", "own": "own.py", "installed": "site-packages/installed.py"}

ACCESSES = ("import", "from", "alias", "default", "closure", "attribute", "argument", "function")
"""How a function of the main file gets the object. With "function", the object itself is submitted."""

CHANGES = (
    *((times, False) for times in ("", "top", "guard", "init", "call", "guard init", "guard call")),
    *((times, True) for times in ("top", "guard", "init", "call")),
)
"""When the object changes, and whether a function of its own module changes it. The first change records "a", and the
second "b". The times are: at the main file's top level, under its guard, in the initializer, and in
an earlier call."""

READERS = ("module", "main")
"""Each case is observed by a function of the defining module, and by one of the main file."""


class Case(NamedTuple):
    kind: str
    module: str
    access: str
    times: str
    by_owner: bool


_PRELUDE = """
import array, dataclasses, functools, logging, random, sqlite3, threading, types
class Box:
    def __init__(self, lock=None):
        self.a, self.b, self.lock = 0, 0, lock
    def note(self, tag=None):
        return setattr(self, tag, 1) if tag else [self.a, self.b]
@dataclasses.dataclass(slots=True)
class Slots:
    a: int = 0
    b: int = 0
def seed_of(generator):
    return [tag for tag in 'ab' if generator.getstate() == random.Random(tag).getstate()]
"""

FAILED = "failed"
"""The observation of a case in which a call raised an exception."""

# A step is a list of (case number, function, arguments). The program prints each case's observations by reader.
_DRIVER = f"""
def run_all(calls):
    results = []
    for _, function, args in calls:
        try:
            results.append(function(*args))
        except Exception:
            results.append({FAILED!r})
    return results

def submit_all(pool, calls):
    try:
        return pool.submit(run_all, calls).result()
    except Exception:  # something cannot be pickled
        return [{FAILED!r}] if len(calls) == 1 else [submit_all(pool, [call])[0] for call in calls]

def can_send(call):
    try:
        if sys.argv[1] == 'spawn':
            __import__('pickle').dumps(call)
        elif sys.argv[1] != 'fork':
            from raftctl.calls.serialization.pickling import dump_value
            dump_value(call, dict())
    except Exception:
        return False
    return True

def main(steps):
    import json, warnings
    warnings.filterwarnings("ignore", "calls may not see")  # one case must not break the pool for all others
    run_all(steps['guard'])
    failed = {{call[0] for call in steps['init'] if not can_send(call)}}
    with Pool(initializer=run_all, initargs=([call for call in steps['init'] if call[0] not in failed],)) as pool:
        pid = pool.submit(os.getpid).result()
        results = submit_all(pool, steps['call'])
        failed.update(call[0] for call, result in zip(steps['call'], results) if result == {FAILED!r})
        observations = {{reader: submit_all(pool, steps[reader]) for reader in {READERS!r}}}
        assert pid == pool.submit(os.getpid).result()
    for results in observations.values():
        for number in failed:
            results[number] = {FAILED!r}
    print(json.dumps(observations))
"""


def iter_cases(kind: str) -> Iterator[Case]:
    """Yield the combinations that make sense for a kind."""
    for module, access, (times, by_owner) in product(FILES, ACCESSES, CHANGES):
        if not (
            (module == "main" and access == "import")
            or (access == "function" and kind not in ("bound method", "registry"))
            or (kind == "sentinel" and times)
        ):
            yield Case(kind, module, access, times, by_owner)


def build_program(kind: str) -> dict[str, str]:
    """Return the files of the program that runs a kind's cases."""
    lines = {module: [_PRELUDE] for module in FILES}
    lines["main"].append("import own, installed")
    steps: dict[str, list[str]] = {step: [] for step in ("guard", "init", "call", *READERS)}
    for number, case in enumerate(iter_cases(kind)):
        name = f"x{number}"
        prefix = "" if case.module == "main" else f"{case.module}."
        lines[case.module] += _define_object(case, name)
        lines["main"] += _define_accessors(case, name, prefix)

        is_submitted = case.access == "function"
        argument = f"{prefix}{name}," if case.access == "argument" else ""
        for time, tag in zip(case.times.split(), "ab", strict=False):
            function, args = prefix + name if is_submitted else f"{name}_set", f"({tag!r}, {argument})"
            if case.by_owner:
                function, args = f"{prefix}{name}_change", f"({tag!r},)"
            if time == "top":
                lines["main"].append(f"{function}(*{args})")
            else:
                steps[time].append(f"({number}, {function}, {args})")
        steps["module"].append(f"({number}, {prefix}{name}_read, ())")
        steps["main"].append(f"({number}, {prefix + name if is_submitted else f'{name}_see'}, ({argument}))")

    arguments = ", ".join(f"{step}=[{', '.join(calls)}]" for step, calls in steps.items())
    lines["main"] += [_DRIVER, f"if __name__ == '__main__': main(dict({arguments}))"]
    return {FILES[module]: "\n".join(source) for module, source in lines.items()}


def _define_object(case: Case, name: str) -> list[str]:
    """Return the object's definition, and the functions with which its module uses it."""
    definition, change, read = (text.format(name=name, it=name, module="") for text in KINDS[case.kind])
    return [
        definition,
        f"def {name}_get(): return {name}",
        f"def {name}_change(tag): global {name}; {change}",
        f"def {name}_read(): return {read}",
    ]


def _define_accessors(case: Case, name: str, prefix: str) -> list[str]:
    """Return the main file's functions that change and read the object, and their variables."""
    source, alias = prefix + name, f"{name}_alias"
    setup, expression, parameter = {
        "from": (f"from {case.module} import {name}" if prefix else "", name, ""),
        "alias": (f"{alias} = {source}", alias, ""),
        "attribute": (f"{name}_holder = types.SimpleNamespace(item={source})", f"{name}_holder.item", ""),
        "default": ("", "item", f"item={source}"),
        "argument": ("", "item", "item"),
        "closure": ("", "item", ""),
    }.get(case.access, ("", source, ""))
    _, change, read = (text.format(name=name, it=expression, module=prefix) for text in KINDS[case.kind])
    if expression in (name, alias):
        change = f"global {expression}; {change}"

    lines = [setup]
    for function, parameters, body in (
        (f"{name}_set", f"tag, {parameter}", change),
        (f"{name}_see", parameter, f"return {read}"),
    ):
        if case.access == "closure":  # like a decorator's wrapper, which a pool can pickle by name
            lines += [
                "def wrap(item):",
                f"    def {function}({parameters}): nonlocal item; {body}",
                f"    {function}.__qualname__ = {function!r}",
                f"    return {function}",
                f"{function} = wrap({source})",
            ]
        else:
            lines.append(f"def {function}({parameters}): {body}")
    return lines

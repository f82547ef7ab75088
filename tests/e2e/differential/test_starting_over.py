"""If a program changes a value that calls have received, later calls start over.

Each program is a script with an open ``client``, whose calls share one slot. In its assertions,
``warned`` counts the warnings that contain some words.
"""

import textwrap
from pathlib import Path

import pytest

from tests.e2e.differential.start_methods import CLUSTER, run_program
from tests.support.process_cluster import ProcessCluster
from tests.support.sdk_programs import remote_environment

MODULE = """
import collections, functools, random
class Model:
    name = weights = None
    def use(self, name): self.name, self.weights = name, None
    def score(self):
        self.weights = self.weights or self.name.upper()
        return self.weights
model, CFG, stats = Model(), dict(a=1, b=2), collections.Counter()
FAST, EXACT, TRAIN, TEST = object(), object(), [], []
MODE = dict(mode=FAST, outputs=[TRAIN])
def scaler(k): return lambda x: k * x
def apply(function, *args): return function(*args)
def read(): return CFG["a"]
@functools.cache
def load(): return open("input").read()
"""

NOISE = """
import random
rng = random.Random(0)
unseeded = random.Random()
SCALE = [1]
def draw(): return SCALE[0] * rng.random()
def draw_unseeded(): return unseeded.random()
def seed(number): unseeded.seed(number)
"""

PRELUDE = """
import random, warnings, raftctl, project
from functools import partial
from pathlib import Path
messages = []
warnings.showwarning = lambda message, *_: messages.append(str(message))
sys.excepthook = lambda *error: (print(messages, file=sys.stderr), sys.__excepthook__(*error))
def warned(*words): return sum(all(word in message for word in words) for message in messages)
client = raftctl.Client()
def call(function, *args): return client.call(function, *args).result()
"""

PROGRAMS = {
    "imported model is loaded again": """
        from project import model
        def score(): return model.score()
        with Pool() as pool:
            for name in "abc":
                model.use(name)
                assert pool.submit(score).result() == name.upper()
        """,
    "all of the main file's state is reset in the same process": """
        MODEL = None
        class Cache: declared = None
        @functools.cache
        def cached(): return name
        def score(default={}):
            global MODEL, UNDECLARED
            MODEL, Cache.declared = MODEL or name, Cache.declared or name
            Cache.added, score.added = getattr(Cache, "added", name), getattr(score, "added", name)
            try: UNDECLARED
            except NameError: UNDECLARED = name
            return MODEL, UNDECLARED, Cache.declared, Cache.added, score.added, cached(), default.setdefault(0, name)
        pid = call(os.getpid)
        for name in "abcde":
            assert call(score) == (name,) * 7, call(score)
        assert call(os.getpid) == pid and not messages
        """,
    "the __init__ that a protocol adds does not start over": """
        import typing
        class Shape(typing.Protocol): pass
        class Square(Shape): pass
        seen = []
        def count(): return seen.append(Square.__name__) or len(seen)
        assert call(count) == 1
        Square()
        assert call(count) == 2
        """,
    "added and deleted class attributes start over": """
        class Base: rate = 1
        class Tuned(Base): pass
        @functools.cache
        def cached(): return Tuned.rate
        def rates(): return Tuned.rate, cached()
        results = [call(rates)]
        results += [call(rates) for Tuned.rate in (2, 1, 3)]  # cloudpickle omits the inherited value
        del Tuned.rate
        results.append(call(rates))
        assert results == [(rate, rate) for rate in (1, 2, 1, 3, 1)], results
        """,
    "closures and order in an imported dict arrive": """
        from project import CFG
        for k in 1, 2, 3:
            CFG["transform"] = partial(project.apply, project.scaler(k))
            assert call(lambda: CFG["transform"](10)) == 10 * k
        del CFG["transform"]
        CFG["a"] = CFG.pop("a")
        assert call(lambda: list(CFG)) == ["b", "a"]
        """,
    "reference to another imported object with equal state arrives": """
        from project import EXACT, MODE, TEST
        MODE.update(mode=EXACT, outputs=[TEST])
        assert call(lambda: (MODE["mode"] is project.EXACT, MODE["outputs"][0] is project.TEST)) == (True, True)
        """,
    "globals that are reached dynamically start over too": """
        LOADED = False
        def load():
            global LOADED, MODEL
            if not LOADED: LOADED, MODEL = True, name
        def score():
            globals()["load"]()
            return name + MODEL
        for name in "abc":
            assert call(score) == 2 * name
        """,
    "second executor has no stale cache": """
        for text in "ab":
            Path("input").write_text(text)
            with Pool() as pool:
                assert pool.submit(project.load).result() == text
        assert not messages
        """,
    "initializer runs again with the current globals": """
        def set_up(): global MODEL; MODEL = name.upper()
        with Pool(initializer=set_up) as pool:
            for name in "ab":
                assert pool.submit(lambda: name + MODEL).result() == name + name.upper()
        assert warned("name", "start over") == 1
        """,
    "queued calls keep their values": """
        from project import CFG
        futures = [client.call(lambda: (CFG["a"], project.read())) for CFG["a"] in (1, 1, 2, 2, 1)]
        assert client.gather(futures) == [(1, 1), (1, 1), (2, 2), (2, 2), (1, 1)]
        """,
    "counter that no call uses costs an executor or a map no process": """
        from project import stats
        with Pool() as pool:
            assert len({pool.submit(os.getpid).result() for stats["rows"] in range(6)}) == 1
        assert len(set(client.gather(client.map(project.apply, (os.getpid for stats["rows"] in range(6)))))) == 1
        assert not messages
        """,
    "counter that no call uses neither repeats numbers nor the initializer": """
        from noise import draw
        from project import stats
        def scaled(): return scale, draw()
        with Pool() as pool:
            scale = 1
            numbers = [pool.submit(scaled).result()[1]]
            for scale in 2, 3, 4:
                stats["done"] += 1
                project.progress = globals()[f"name{scale}"] = scale
                numbers.append(pool.submit(scaled).result()[1])
        with Pool(initializer=draw) as pool:
            pids = {pool.submit(os.getpid).result()}
            stats["done"] = new_name = 0
            pids.add(pool.submit(os.getpid).result())
        assert len(set(numbers)) == 4 and len(pids) == 1 and not messages
        """,
    "object arrives that calls reach only after a change": """
        from project import CFG
        function = int
        def run(): return function()
        with Pool() as pool:
            assert pool.submit(run).result() == 0
            CFG["a"], function = 2, lambda: vars(sys).setdefault("cached", project.read())
            new_name = 1
            assert pool.submit(run).result() == 2
            CFG["a"] = another_name = 3
            assert pool.submit(run).result() == 3
        """,
    "assigned variable of a module arrives": """
        def read(): return project.RATE
        with Pool() as pool:
            for project.RATE in 1, 2: assert pool.submit(read).result() == call(read) == project.RATE
        """,
    "item of a map names further variables": """
        class Item:
            def read(self): return len(TABLE)
        TABLE = bytes(500_000)
        def read(item): return item and item.read()
        with raftctl.Pool() as pool:
            for run in pool.map, pool.imap:
                assert list(run(read, [0, 0, Item(), 0])) == [0, 0, 500_000, 0]
        """,
    "new client checks the objects that no call refers to": """
        from project import CFG
        def call_anew(function):
            with raftctl.Client() as other: return other.call(function).result()
        assert [call_anew(project.read) for CFG["a"] in (5, 6)] == [5, 6]
        assert call_anew(os.getpid) == call(os.getpid)
        """,
    "object that the main file imports late starts over": """
        def read_cached(): return vars(project).setdefault("cached", project.read())
        assert call(read_cached) == 1
        from project import CFG
        CFG["a"] = 2
        assert call(read_cached) == 2
        """,
    "importing another module keeps the process": """
        pid = call(os.getpid)
        from noise import SCALE, draw
        SCALE[0] = 5
        assert (call(draw), call(os.getpid)) == (draw(), pid)
        """,
    "reload is not reported as a change": """
        import importlib
        from project import CFG
        sys.dont_write_bytecode = True
        with Pool() as pool:
            assert pool.submit(lambda: CFG["a"]).result() == 1
            Path("project.py").write_text("CFG = dict(a=7)")
            CFG = importlib.reload(project).CFG
            assert pool.submit(lambda: CFG["a"]).result() == 7
        assert not messages
        """,
    "environment starts new processes, except in a script's executor": """
        def read(): return os.environ["MODE"], os.getpid()
        with Pool() as pool:
            for submit, count in (client.call, 2), (pool.submit, 1):
                modes, pids = zip(*[submit(read).result() for os.environ["MODE"] in "abb"])
                assert (modes, len(set(pids))) == (("a", "b", "b"), count)
        """,
    "drawing in the client does not rewind a generator": """
        from noise import rng
        own = random.Random(1)
        numbers = set()
        for index in range(10):
            numbers.update(call(lambda: [rng.random() for _ in range(5)] + [own.random() for _ in range(5)]))
            rng.random(), own.random()
        assert len(numbers) == 100 and not messages
        """,
    "generator survives new globals until it is rebound": """
        for _ in range(3):
            rng, expected = random.Random(0), random.Random(0)
            for scale in 1, 2:
                assert call(lambda: scale * rng.random()) == scale * expected.random()
        assert not warned("generator")
        """,
    "rewinding a generator warns": """
        import noise
        from project import CFG
        own, holder = random.Random(0), [random.Random(0)]
        def draw(): return scale, CFG, own.random(), holder[0].random(), noise.draw()
        for scale in 1, 2: call(draw)
        assert warned("rewinds", "holder") == warned("rewinds") == 1
        CFG["a"] = 2
        call(draw)
        assert warned("rewinds", "own") == warned("rewinds", "noise.rng") == 1
        """,
    "library's generator within an object is no change": """
        from project import CFG
        CFG["draw"] = random.random
        assert len({call(lambda _: CFG and os.getpid(), random.random()) for _ in range(4)}) == 1
        assert not messages
        """,
    "functions within arguments start over": """
        from project import model
        MODEL = None
        def score():
            global MODEL
            MODEL = MODEL or name
            return MODEL
        def score_imported(): return model.score().lower()
        with Pool() as pool:
            named = client.with_options(name="scores")
            for run in pool.map, partial(pool.map, chunksize=5), lambda *args: client.gather(named.map(*args)):
                for function in score, score_imported:
                    for name in "ab":
                        model.use(name)
                        assert list(run(project.apply, [function] * 10)) == [name] * 10
            def iter_functions():
                global name
                for name in "ccccdddd": yield score
            assert "".join(pool.map(project.apply, iter_functions())) == "ccccdddd"
            try: named.map(project.apply, iter_functions())
            except raftctl.InvalidArguments as error: assert "changes a variable" in str(error)
            else: raise AssertionError
        """,
    "job gets the state as of its enqueue": """
        from project import CFG
        jobs = [client.enqueue(project.read) for CFG["a"] in (5, 6, 5)]
        assert [client.future(job.task_id).result() for job in jobs] == [5, 6, 5]
        """,
    "nested client's calls get copies of the parent's globals": """
        from project import CFG
        def child():
            CFG["b"] += 1
            return dict(CFG)
        def parent():
            with raftctl.Client() as nested:
                return [nested.call(child).result() for CFG["a"] in range(10)]
        assert call(parent) == [dict(a=a, b=3) for a in range(10)]
        assert not messages
        """,
    "modules see the parent's changes in its nested calls": """
        from project import CFG
        def child(): return project.read(), CFG is project.CFG
        def parent():
            with raftctl.Client() as nested:
                return [nested.call(child).result() for CFG["a"] in (5, 6, 1, 7)]
        assert call(parent) == [(a, True) for a in (5, 6, 1, 7)]
        """,
    "process gets its own state back after a nested call": """
        from project import CFG
        def child(): return project.read(), os.getpid()
        def parent():
            with raftctl.Client() as nested:
                return [nested.call(child).result() for CFG["a"] in (1, 5, 1)]
        values, pids = zip(*call(parent))
        assert values == (1, 5, 1) and len(set(pids)) == 1
        """,
    "nested calls continue their generators": """
        from noise import draw, rng
        own = random.Random(1)
        def child(): return own.random(), rng.random(), draw()
        def parent():
            with raftctl.Client() as nested: return [nested.call(child).result() for _ in range(3)]
        assert len({number for numbers in call(parent) for number in numbers}) == 9
        """,
    "marker with a method is one object in globals and defaults": """
        class Marker:
            def describe(self): pass
        AUTO = Marker()
        COSTS = {AUTO: 1}
        def first(mode=AUTO): return mode is AUTO
        def second(mode=AUTO): return first(mode), COSTS.get(AUTO)
        assert call(first) and call(second) == (True, 1)
        def third(argument, mode=AUTO, *, other=AUTO): return mode is other is AUTO is not argument
        assert call(third, AUTO)
        with Pool() as pool:
            assert pool.submit(third, AUTO).result() and pool.submit(second).result() == (True, 1)
        """,
    "large argument is not the global": """
        rows = [bytes(500_000)]
        assert call(lambda copy: copy.clear() or len(rows), rows) == 1
        """,
    "attribute of a nested class starts over": """
        class Config:
            class Train: rate = 1
        @functools.cache
        def cached(): return Config.Train.rate
        assert [call(cached) for Config.Train.rate in (1, 2, 3)] == [1, 2, 3]
        """,
    "executors draw different numbers from an unseeded generator": """
        from noise import draw_unseeded, unseeded
        numbers = set()
        for _ in range(4):
            with Pool() as pool: numbers.add(pool.submit(draw_unseeded).result())
        assert len(numbers) == 4 and not messages
        """,
    "seed travels only with a call that refers to the generator": """
        from noise import draw, rng
        rng.seed(5)
        assert call(lambda: rng.random()) == random.Random(5).random() and not messages
        with Pool() as pool:
            assert "value of noise.rng" in str(pool.submit(draw).exception())
        """,
    "first reference to a generator keeps the process's seed and draws": """
        from noise import draw, rng, seed, unseeded
        expected = random.Random(0)
        assert [call(draw), call(lambda: rng.random())] == [expected.random(), expected.random()]
        with Pool(initializer=seed, initargs=[7]) as pool:
            assert pool.submit(lambda: unseeded.random()).result() == random.Random(7).random()
        assert not messages
        """,
    "each of a client's calls and maps checks the imported objects": """
        from project import CFG, apply, read
        assert [call(read) for CFG["a"] in (2, 3, 4, 5)] == [2, 3, 4, 5]
        for caller in client, client.with_options(name="reads"):
            assert [caller.map(apply, [read])[0].result() for CFG["a"] in (6, 7, 8)] == [6, 7, 8]
        assert call(os.getpid) == call(os.getpid)
        """,
    "nested executor is a new pool": """
        from project import model
        @functools.cache
        def load(): return NAME
        def score(): return load() + project.model.score()
        def job():
            global NAME
            scores = []
            for NAME in "abcdef":
                project.model.use(NAME)
                with Pool() as pool: scores.append(pool.submit(score).result())
            return "".join(scores)
        assert client.future(client.enqueue(job).task_id).result() == "aAbBcCdDeEfF"
        assert not messages
        """,
    "nested executor keeps the state of its parent's initializer": """
        def set_up(): project.CFG["a"] = 7
        def parent():
            with Pool() as nested: return nested.submit(project.read).result()
        with Pool(initializer=set_up) as pool:
            assert pool.submit(parent).result() == 7
        """,
    "client follows the decimal context, and an executor keeps its first": """
        import decimal
        def digits(): return len(str(decimal.Decimal(1) / 3)) - 2
        with Pool() as pool:
            with decimal.localcontext(prec=3):
                assert (call(digits), pool.submit(digits).result()) == (3, 3)
            assert (call(digits), pool.submit(digits).result()) == (28, 3)
        """,
    "jobs in different directories share no cache": """
        for name in "aba":
            Path(name).mkdir(exist_ok=True)
            Path(name, "input").write_text(name)
            job = client.with_options(cwd=name).enqueue(project.load)
            assert client.future(job.task_id).result() == name
        """,
    "empty namespace is still one object once it has attributes": """
        class Namespace: pass
        state = Namespace()
        def set_up(): state.gain = 7
        def read(namespace=state): return vars(namespace)
        with Pool(initializer=set_up) as pool:
            assert pool.submit(read).result() == dict(gain=7)
            assert pool.submit(read, state).result() == pool.submit(partial(read, state)).result() == {}
        """,
    "initializer fills a global through its arguments": """
        class Model:
            scale = 1
            def load(self): self.scale = 10
        model, rows = Model(), [bytes(500_000)]
        with Pool(initializer=model.load) as pool:
            assert pool.submit(lambda: model.scale).result() == 10
        with Pool(initializer=lambda table: table.append(len(rows)), initargs=[rows]) as pool:
            assert pool.submit(lambda: len(rows)).result() == 2
        """,
    "class from an annotation loses a deleted attribute": """
        class Config: rate = 2
        def annotated(config: "Config" = None): return SCALE
        SCALE = 1
        call(annotated)
        del Config.rate
        SCALE = 2
        assert call(lambda: SCALE * getattr(Config, "rate", 1)) == 2
        """,
    "changed default decimal context applies": """
        import decimal
        def precision(): return decimal.getcontext().prec
        def set_default(): decimal.DefaultContext.prec = 7
        def parent():
            with Pool() as nested: return nested.submit(precision).result()
        with Pool(initializer=set_default) as pool:
            assert [pool.submit(function).result() for function in (parent, precision) * 2] == [7] * 4
        set_default()
        decimal.setcontext(decimal.Context())
        assert call(precision) == 7
        """,
    "repeating the client's random number warns": """
        from noise import draw, rng
        assert draw() == call(draw)
        assert warned("may not see", "noise.rng") == 1
        """,
    "notebook's executor follows the decimal context and the environment": """
        import decimal
        del __file__
        with Pool() as pool:
            assert len({pool.submit(os.getpid).result() for os.environ["MODE"] in "ab"}) == 2
        def precision(): return decimal.getcontext().prec
        with Pool() as pool:
            assert [pool.submit(precision).result() for decimal.getcontext().prec in (5, 28)] == [5, 28]
        """,
}


def run(source: str, directory: Path, environment: dict[str, str]) -> None:
    files = {"main.py": PRELUDE + textwrap.dedent(source), "project.py": MODULE, "noise.py": NOISE}
    run_program(directory, files, CLUSTER, environment)


@pytest.mark.parametrize("name", PROGRAMS)
def test_program(one_slot_cluster: ProcessCluster, tmp_path: Path, name: str) -> None:
    run(PROGRAMS[name], tmp_path, one_slot_cluster.environment)


def test_remote_calls_start_over_only_for_inherited_variables(
    one_slot_cluster: ProcessCluster, tmp_path: Path
) -> None:
    source = """
        caller = client.with_options(inherit_env="MODE")
        assert len({caller.call(os.getpid).result() for os.environ["MODE"] in "ab"}) == 2
        assert len({caller.call(os.getpid).result() for os.environ["OTHER"] in "ab"}) == 1
        """
    run(source, tmp_path / "program", remote_environment(one_slot_cluster, tmp_path))


def test_new_executor_gets_current_package_data(one_slot_cluster: ProcessCluster, tmp_path: Path) -> None:
    source = """
        import importlib
        Path("package").mkdir()
        for name in "__init__.py", "edited.txt", "deleted.txt": Path("package", name).write_text("1")
        import package
        def read(): return {path.stem: path.read_text() for path in Path(package.__path__[0]).glob("*.txt")}
        assert call(read) == dict(edited="1", deleted="1")
        pid = call(os.getpid)
        Path("package/deleted.txt").rename("package/added.txt")
        for text in "23":
            Path("package/edited.txt").write_text(text)
            with Pool() as pool: assert pool.submit(read).result() == dict(edited=text, added="1")
        assert call(os.getpid) == pid
        importlib.reload(package)
        assert call(read) == dict(edited="3", added="1")
        """
    run(source, tmp_path / "program", remote_environment(one_slot_cluster, tmp_path))

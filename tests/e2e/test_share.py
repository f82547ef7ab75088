"""``share=`` on hosts that share no files, as a non-root user. The programs make their own assertions."""

import os
import textwrap
from collections.abc import Callable, Iterator
from itertools import count

import pytest

from tests.support.shared_nothing import PROGRAM_TIMEOUT_S, SharedNothingCluster, shared_nothing_cluster

pytestmark = pytest.mark.hosts

COMMON = """
import glob, os, subprocess
from pathlib import Path
from raftctl import Client, DirectoryError, InvalidRequest, Pool, RaftExecutor, Submission

def read(name):
    return Path(name).read_text()

def write(name, text="new"):
    Path(name).write_text(text)

def append(name, text):
    with open(name, "a") as file:
        file.write(text)

def shell(line):
    return subprocess.run(line, shell=True, capture_output=True, text=True).stdout

def error_of(future):
    error = future.exception()
    assert isinstance(error, DirectoryError), repr(error)
    return f"{error} {error.hint}"
"""

Runner = Callable[..., str]

_numbers = count()


@pytest.fixture(scope="module")
def farm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedNothingCluster]:
    with shared_nothing_cluster(tmp_path_factory.mktemp("hosts"), non_root=True) as cluster:
        yield cluster


@pytest.fixture
def run(farm: SharedNothingCluster) -> Runner:
    """Runs a program in a new directory with ``in/a``, ``in/sub/b``, ``top``, ``.env`` and an empty ``out``."""
    name = f"program{next(_numbers)}"
    files = "printf a >in/a; printf b >in/sub/b; printf top >top; printf secret >.env"
    farm.client.run(f"mkdir -p {name}/in/sub {name}/out; cd {name}; {files}")

    def run_program(program: str, code: int = 0) -> str:
        farm.write(f"{name}/main.py", COMMON + textwrap.dedent(program))
        return farm.client.run(f"cd {name} && python main.py", code=code, timeout_s=PROGRAM_TIMEOUT_S)

    return run_program


def test_calls_see_current_files_and_their_changes_come_home(run: Runner) -> None:
    run("""
        def rearrange():
            os.rename("in/sub", "moved")
            os.remove("top")
            os.symlink("moved/b", "link")
            write("out/half")
            raise ValueError

        def list_files():
            return sorted(glob.glob("**/*", recursive=True))

        os.link("in/a", "twin")
        with RaftExecutor(share=".") as executor, open("log", "w") as log:
            assert executor.submit(read, os.path.abspath("in/a")).result() == "a"
            write("in/a", "b")
            assert executor.submit(read, "in/a").result() == "b"
            executor.submit(write, "in/a", "edited").result()
            assert read("twin") == "edited"
            executor.submit(write, "log").result()
            assert os.path.samestat(os.fstat(log.fileno()), os.stat("log"))
            assert isinstance(executor.submit(rearrange).exception(), ValueError)
            assert (read("link"), read("out/half")) == ("b", "new")
            assert not os.path.exists("top") and not os.path.exists("in/sub")
            assert executor.submit(list_files).result() == list_files()
            first = executor.submit(lambda: write("staged") or "staged")
            assert executor.submit(read, first).result() == "new"
            list(executor.map(append, ["lines"] * 200, [f"{number}\\n" for number in range(200)]))
            assert sorted(map(int, read("lines").split())) == list(range(200))
        with RaftExecutor(name="named", cancel_on_disconnect=False) as executor:
            named = executor.submit(lambda: write("named") or "kept")
        with Client() as client:
            assert (read("named"), client.future(named.task_id).result()) == ("new", "kept")
        assert shell("raftctl task list --mine --uncollected -q || echo failed") == ""
    """)


def test_unshared_name_raises_and_says_what_to_share(run: Runner) -> None:
    run("""
        with Client() as client:
            client.call(write, "out/new").result()
            assert client.call(read, "out/new").result() == "new"
            assert client.call(os.path.isdir, "in").result()
            message = error_of(client.call(os.path.exists, "top"))
            assert "share=['top']" in message and 'share="."' in message and 'cwd="private"' in message
            for line in "cat in/a", "find in", "rm -r in":
                assert "'in'" in error_of(client.call(shell, f"touch lost; {line}"))
            assert "../x" in error_of(client.call(write, "../x"))
            for name in "../x", "../../x":
                assert repr(name) in error_of(client.call(shell, f"touch lost {name}"))
            everything = client.with_options(share=".")
            assert 'share="."' not in error_of(everything.call(read, ".env"))
            assert "--into" in error_of(everything.call(write, ".profile"))
            assert client.with_options(share=".env").call(read, ".env").result() == "secret"
        assert read("in/a") == "a" and not os.path.exists("lost") and not os.path.exists(".profile")
    """)


def test_unshared_name_is_detected_in_a_calls_threads_and_children(run: Runner) -> None:
    run("""
        import multiprocessing.pool

        def ignore_child():
            child = multiprocessing.get_context("fork").Process(target=read, args=("top",))
            child.start()
            child.join()

        def use_threads():
            with multiprocessing.pool.ThreadPool(1) as pool:
                pool.apply_async(read, ("top",)).get(20)

        with Client() as client:
            assert "'top'" in error_of(client.call(ignore_child))
            assert "'top'" in error_of(client.call(use_threads))
    """)


def test_temporary_files_stay_on_the_node_if_the_program_runs_in_tmp(run: Runner) -> None:
    run("""
        import tempfile

        def use_scratch_file():
            write(path := f"{tempfile.mkdtemp(prefix='scratch')}/file")
            return shell(f"cat {path}")

        os.chdir(tempfile.gettempdir())
        with Client() as client:
            assert client.call(use_scratch_file).result() == "new"
        assert not glob.glob("scratch*")
    """)


def test_unshared_name_breaks_the_executor_and_fails_the_program(run: Runner) -> None:
    output = run(
        """
        with Client() as client:
            gate = client.submit(Submission("noop", delay="1h")).task_id  # once it is broken, `submit` raises
            with RaftExecutor(1, after=[f"{gate}:any"]) as executor:
                futures = [executor.submit(read, "top") for _ in range(30)]
                client.cancel(gate)
        print("tasks:", sum(future.node != "" for future in futures))
        """,
        code=120,
    )
    assert "share=['top']" in output
    assert int(output.partition("tasks:")[2].split()[0]) < 5


def test_conflict_keeps_both_versions(run: Runner) -> None:
    run("""
        with Client() as client:
            shared = client.with_options(share="top")
            gate = client.submit(Submission("noop", delay="1h")).task_id
            late = shared.with_options(after=[f"{gate}:any"]).call(write, "top", "theirs")
            shared.call(abs, 0).result()  # so the first call has its layers
            write("top", "mine")
            client.cancel(gate)
            assert "conflict" in error_of(late)
            assert (read("top"), read(f"top.conflict-{late.task_id}")) == ("mine", "theirs")
    """)


@pytest.mark.parametrize("limit", ["processes=1", "limits={'ids': 1}"])
def test_calls_that_run_one_at_a_time_see_their_predecessors_files(run: Runner, limit: str) -> None:
    run(f"""
        def allocate(_):
            append("ids", f"{{len(read('ids').split())}} ")
            return bytes(500_000)  # a blob, whose download must not release the next call

        write("ids", "")
        with Pool({limit}, maxtasksperchild=1, share="ids") as pool:  # each call has a new copy
            pool.map(allocate, range(2))
            results = [pool.apply_async(call, [0]) for call in (allocate, bytes, len, allocate)]
            pool.close()
            pool.join()
        assert [result.successful() for result in results] == [True, True, False, True]
        assert read("ids") == "0 1 2 3 "
    """)


@pytest.mark.parametrize("calls", ["submit(abs, 1), executor.submit(abs, 2)", "map(abs, range(5))"])
def test_parent_may_leave_calls_behind_that_need_its_own_limit(run: Runner, calls: str) -> None:
    run(f"""
        def parent(_):
            executor = RaftExecutor(limits={{"parent": 1}})
            parent.kept = executor.{calls}
            return "returned"

        with RaftExecutor(limits={{"parent": 1}}, share="top") as executor:
            assert executor.submit(parent, 0).result() == "returned"
    """)


def test_limit_rejects_named_files_and_turns_new_ones_into_stubs(run: Runner) -> None:
    run("""
        data = os.urandom(3_000_000)
        Path("in/large").write_bytes(data)
        with Client() as client:
            message = error_of(client.with_options(share="in", share_limit="1M").call(abs, 1))
            assert "in (" in message and "share_limit=" in message
            assert client.with_options(share="in").call(Path("in/large").read_bytes).result() == data
            small = client.with_options(share_limit="1M")
            small.call(write, "result", "x" * 2_000_000).result()
            assert os.path.getsize("result") == 2_000_000
            assert "share_limit=" in error_of(small.call(read, "result"))
    """)


def test_main_file_is_imported_in_the_copy(run: Runner) -> None:
    run("""
        BASE = Path(__file__).parent
        LOG = open("log", "a", buffering=1)
        LOG.write("start\\n")

        def work(number):
            LOG.write(f"{number}\\n")
            return shell(f"cat {BASE}/in/a")

        if __name__ == "__main__":
            with Pool(share="in") as pool:
                assert pool.map(work, range(3)) == ["a"] * 3
            assert sorted(read("log").split()) == ["0", "1", "2", "start"]
    """)


@pytest.mark.parametrize("share", ["table.csv", "."])
def test_import_may_overwrite_files_in_the_copy(run: Runner, share: str) -> None:
    run(f"""
        import bz2, logging, shutil

        logging.basicConfig(filename="log", filemode="w", format="%(message)s")
        write("table.csv", "header\\n")
        shutil.rmtree("in")
        os.makedirs("in/sub")
        JOURNAL = open("in/journal", "a", buffering=1)
        PACKED = bz2.open("packed", "wt")
        PACKED.write("header ")

        def work(number):
            logging.warning(number)
            append("table.csv", f"{{number}}\\n")
            write(f"in/{{number}}")
            print(number, file=JOURNAL)

        if __name__ == "__main__":
            write("in/earlier")
            append("table.csv", "earlier\\n")
            print("earlier", file=JOURNAL)
            for numbers in "01", "23":
                with RaftExecutor(share={share!r}) as executor:
                    list(executor.map(work, numbers))
            with PACKED:
                PACKED.write("row")
            assert bz2.open("packed").read() == b"header row"
            assert sorted(read("log").split()) == [*"0123"]
            assert sorted(read("table.csv").split()) == [*"0123", "earlier", "header"]
            assert sorted(read("in/journal").split()) == [*"0123", "earlier"]
            assert sorted(os.listdir("in")) == [*"0123", "earlier", "journal", "sub"]
    """)


def test_programs_of_the_import_are_undone_in_the_copy(run: Runner) -> None:
    run("""
        os.system("rm -rf res; mkdir res")

        if __name__ == "__main__":
            write("res/earlier")
            with Pool(share=".") as pool:
                pool.map(write, ["res/0", "res/1"])
                assert pool.apply(read, ["res/earlier"]) == "new"
            assert sorted(os.listdir("res")) == ["0", "1", "earlier"]
    """)


def test_write_that_the_import_cannot_undo_raises(run: Runner) -> None:
    run("""
        LOG = open("log", "w")
        if __name__ != "__main__":
            exec(os.environ["CODE"])

        def work():
            LOG.write("lost")

        if __name__ == "__main__":
            print("kept", file=LOG, flush=True)
            outside = "write(shell('mktemp').strip())"
            for code, expected in ("", "wrote to log"), (outside, "overwrite or delete"):
                with RaftExecutor(share=".", env={"CODE": code}) as executor:
                    assert expected in str(error := executor.submit(work).exception()), error
            assert read("log") == "kept\\n"
    """)


def test_write_below_a_directory_that_is_unshared_again_raises(run: Runner) -> None:
    run("""
        import shutil

        shutil.rmtree("in")
        os.makedirs("in/sub")
        LOG = open("in/sub/log", "a")

        if __name__ == "__main__":
            with RaftExecutor() as executor:
                assert "share=['in" in error_of(executor.submit(lambda: LOG.write("lost")))
    """)


def test_file_functions_that_were_imported_by_name_are_redirected(run: Runner) -> None:
    run("""
        from os import listdir

        write("tools.py", "from os import stat\\nALL = [open]\\ndef size(p): return ALL and stat(p).st_size")
        import tools

        with Pool(share="in") as pool:
            path = os.path.abspath("in/sub")
            assert pool.apply(listdir, [path]) == pool.apply(lambda: listdir(path)) == ["b"]
            assert pool.apply(tools.size, [f"{path}/b"]) == 1
    """)


@pytest.mark.parametrize("share", [(), "."])
def test_main_file_is_shared_even_if_modules_are_not_sent(run: Runner, share: object) -> None:
    run(f"""
        import multiprocessing
        from concurrent.futures import ProcessPoolExecutor

        HERE = Path(__file__).resolve().parent

        def spawn():
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as children:
                return children.submit(abs, -1).result()

        if __name__ == "__main__":
            with RaftExecutor(send_modules=False, share={share!r}) as executor:
                executor.submit(lambda: write(HERE / "made")).result()
                assert read("made") == "new"
                assert executor.submit(spawn).result() == 1
            with Client() as client:
                assert client.with_options(send_modules=False).call(abs, -2).result() == 2
    """)


@pytest.mark.parametrize("path", ["../main.py", "./../main.py", "../below/main.py"])
def test_path_of_the_main_file_may_lead_through_the_parent(farm: SharedNothingCluster, path: str) -> None:
    name = f"program{next(_numbers)}"
    program = """
        with RaftExecutor() as executor:
            executor.submit(write, "made").result()
    """
    farm.client.run(f"mkdir -p {name}/below")
    farm.write(os.path.normpath(f"{name}/below/{path}"), COMMON + textwrap.dedent(program))
    line = f"cd {name}/below && python {path} && cat made"
    assert farm.client.run(line, timeout_s=PROGRAM_TIMEOUT_S) == "new"


def test_nested_calls_inherit_the_copy(run: Runner) -> None:
    run("""
        def parent():
            write("middle", read("in/a"))
            with RaftExecutor() as executor:
                executor.submit(lambda: write("leaf", read("middle") + read("in/sub/b"))).result()
            return read("leaf")

        with RaftExecutor(share="in") as executor:
            assert executor.submit(parent).result() == read("leaf") == "ab"
    """)


def test_calls_without_a_client_keep_their_files_as_outputs(run: Runner) -> None:
    run("""
        with Client() as client:
            named = client.with_options(name=f"kept{os.getpid()}").call(write, "named")
            named.result()
            [job] = client.wait([client.enqueue(write, "job")])
            assert not os.path.exists("named") and not os.path.exists("job")
            for task in named.task_id, job:
                client.download_files(task, ".")
            assert read("named") == read("job") == "new"
            try:
                client.with_options(share=".").enqueue(abs, 1)
            except InvalidRequest:
                pass
            else:
                raise AssertionError("a job cannot share")
    """)


def test_writes_through_a_mapping_are_seen_on_both_sides(run: Runner) -> None:
    run("""
        import mmap

        def set_byte(index, cache={}):
            if not cache:
                with open("top", "r+b") as file:
                    cache["map"] = mmap.mmap(file.fileno(), 0)
            cache["map"][index] = ord("x")

        with open("in/a", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
            with RaftExecutor(share=".", require={"host": "m1"}) as executor:
                for letter in b"xy":
                    mapping[0] = letter
                    assert executor.submit(read, "in/a").result() == chr(letter)
                for index, expected in enumerate(("xop", "xxp")):
                    executor.submit(set_byte, index).result()
                    assert read("top") == expected
    """)


def test_change_after_the_last_call_makes_shutdown_raise(run: Runner) -> None:
    output = run(
        """
        import atexit
        with RaftExecutor() as executor:
            executor.submit(lambda: atexit.register(write, "late") and None).result()
        """,
        code=1,
    )
    assert "DirectoryError" in output
    assert "late" in output


def test_rerun_attempts_leave_nothing_and_checkpoints_keep_changes(run: Runner) -> None:
    run("""
        from raftctl import checkpoint

        def fail_once():
            append("log", "x")
            assert os.environ["RAFTD_ATTEMPT"] != "1"

        def resume():
            if not checkpoint.restore(False):
                append("log", "y")
                write("in/a", read("in/a") + "!")
                os.remove("top")
                checkpoint.save(True)
                write("unsaved")
                os._exit(1)
            append("log", "z")

        with RaftExecutor(share=".", retries=1, backoff="10ms..20ms") as executor:
            executor.submit(fail_once).result()
            executor.submit(resume).result()
        assert (read("log"), read("in/a")) == ("xyz", "a!")
        assert not os.path.exists("top") and not os.path.exists("unsaved")
    """)


def test_ctrl_c_leaves_files_that_have_not_arrived_uncollected(run: Runner) -> None:
    run("""
        import asyncio, signal
        from raftctl.client.blobs.store import BlobStore

        async def stall(*_):
            os.kill(os.getpid(), signal.SIGINT)
            await asyncio.Event().wait()

        BlobStore.receive = stall
        signal.alarm(60)
        try:
            with Client() as client:
                future = client.call(Path("out/large").write_bytes, b"x" * 2_000_000)
                future.result()
        except KeyboardInterrupt:
            assert os.listdir("out") == []
        shell(f"raftctl result {future.task_id} --into rescued")
        assert os.path.getsize("rescued/out/large") == 2_000_000

        write("out/large", "mine")
        shell(f"raftctl result {future.task_id} --into .")
        assert read("out/large") == "mine"
        assert os.path.getsize(f"out/large.{future.task_id}") == 2_000_000
    """)


@pytest.mark.parametrize(
    "arguments", ["-m tool", ".venv/site-packages/tool", "-m tool.cli", ".venv/site-packages/tool/cli.py"]
)
def test_installed_main_file_reveals_no_names_in_its_environment(
    farm: SharedNothingCluster, arguments: str
) -> None:
    name = f"program{next(_numbers)}"
    program = """
        if __name__ == "__main__":
            with RaftExecutor() as executor:
                executor.submit(write, "made").result()
                error_of(executor.submit(os.listdir, ".venv"))
    """
    farm.client.run(f"mkdir -p {name}/.venv/site-packages/tool")
    for file in "__main__.py", "cli.py":
        farm.write(f"{name}/.venv/site-packages/tool/{file}", COMMON + textwrap.dedent(program))
    line = f"cd {name} && PYTHONPATH=.venv/site-packages:$PYTHONPATH python {arguments} && cat made"
    assert farm.client.run(line, timeout_s=PROGRAM_TIMEOUT_S) == "new"

"""Pipeline options of ``run``: CSV input, output file downloads and output redirection."""

from __future__ import annotations

import asyncio
import csv
import io
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftctl.cli.options import GlobalOptions
from raftctl.client.async_client import AsyncClient
from raftctl.commands.waiting.downloads import Downloader
from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2 as pb
from raftd.tasks.files import is_output, pack
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import BackgroundCommand, Shell
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def _programs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "my work").mkdir()
    monkeypatch.chdir(tmp_path / "my work")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))


def commands(cluster: ThreadedCluster) -> list[str]:
    return [" ".join(task.args) for task in cluster.tasks.values()]


def test_the_files_of_each_task_arrive_when_it_has_succeeded(shell: Shell, cluster: ThreadedCluster) -> None:
    running = BackgroundCommand(shell, "run", "--array", "1-4", "--out", "*.o", "--into", "built", "cc")
    cluster.end("t1", files={"a.o": b"first"})
    wait_until(Path("built/a.o").exists, 30, "the file has arrived while other tasks run")
    Path("inner").write_text("second")
    pack({"b.o": Path("inner"), "a.o": Path("inner")}, Path("archive"))
    cluster.end("t2", files={"./": Path("archive").read_bytes()})
    cluster.end("t3", files={".profile": b"from a hostile node"})
    cluster.end("t4", files={"c.o": b"last"})
    ran = running.result()
    assert ran.code == ExitCode.NOT_RUN
    assert "error: files of 2 tasks were not written: t1 and t2 both returned a.o" in ran.err
    assert {path.name: path.read_text() for path in Path("built").iterdir()} == {
        "a.o": "first",
        "c.o": "last",
    }

    Path("main.o").touch(0o600)
    with ThreadPoolExecutor(1) as node:  # a single program needs the main thread, for signals
        node.submit(cluster.end, "t5", files={"main.o": b"code", "a.out": b"#!"})
        assert (shell("run", "--out", "*.o*", "cc").code, Path("main.o").read_text()) == (0, "code")
    assert Path("main.o").stat().st_mode & 0o777 == 0o600, (
        "a private file stays private, and is not a program"
    )
    assert Path("a.out").stat().st_mode & 0o100


def test_only_names_that_a_pattern_covers_are_output_files() -> None:
    for pattern, covered, others in (
        ("*.png", ("a.png", "b.png/in"), (".a.png", "d/a.png", "a.sh")),
        ("./plots/", ("plots/a", "plots/.b"), ("plots2/a",)),
        ("**/*.c", ("a.c", "d/e/a.c"), (".git/a.c", "d/a.h")),
        ("**", ("a", "d/a"), (".profile",)),
        ("a[1]", ("a[1]", "a1"), ("a2",)),
    ):
        assert [name for name in (*covered, *others) if is_output(name, [pattern])] == list(covered)


def test_each_row_is_a_task_and_its_cells_are_not_code(shell: Shell, cluster: ThreadedCluster) -> None:
    Path("s.csv").write_text('\ufeffsample,r1,state\r\na,a.fq,\r\n\r\n"b, $(id)",b.fq,old\r\n')
    words = ("--each-row", "s.csv", "--each", "k=1,2", "bwa -k {k} {r1} > {sample}.sam")
    assert shell("run", "--dry-run", *words).out.splitlines() == [
        "bwa -k 1 a.fq > a.sam",
        "bwa -k 2 a.fq > a.sam",
        "bwa -k 1 b.fq > 'b, $(id)'.sam",
        "bwa -k 2 b.fq > 'b, $(id)'.sam",
    ]
    assert not cluster.tasks
    assert shell("run", "-d", *words).code == 0
    assert "$(id)" not in cluster.tasks["t4"].args[-1]

    cluster.end("t1", pb.TASK_STATE_FAILED, reason="no, never", exit_status=3)
    rows = list(csv.DictReader(io.StringIO(shell("task", "list", "-o", "csv").out)))
    assert [(row["state"], row["exit_status"], row["sample"], row["{state}"], row["k"]) for row in rows] == [
        ("failed", "3", "a", "", "1"),
        ("pending", "", "a", "", "2"),
        ("pending", "", "b, $(id)", "old", "1"),
        ("pending", "", "b, $(id)", "old", "2"),
    ]
    assert shell("job", "list", "-o", "csv").code == ExitCode.USAGE

    Path("s.tsv").write_text("x\ty\n1,2\t3\n")
    assert shell("run", "--dry-run", "--each-row", "s.tsv", "echo", "{x}", "{y}").out == "echo 1,2 3\n"
    ran = shell("run", "--dry-run", "--each", 'f=s.*,"*",a?b', "wc", "{f}")
    assert ran.out.splitlines() == ["wc s.csv", "wc s.tsv", "wc '*'", "wc 'a?b'"]
    Path("-rf").touch()
    assert shell("run", "--dry-run", "--each", "f=*rf", "rm", "{f}").out == "rm ./-rf\n"


@pytest.mark.parametrize("unused_count", [0, 20])
def test_the_first_column_names_the_task_of_a_row(
    shell: Shell, cluster: ThreadedCluster, unused_count: int
) -> None:
    unused = "".join(f",c{number}" for number in range(unused_count))
    Path("s.csv").write_text(f"Sample ID,reads{unused}\nliver,l7.fq{unused}\n")
    for options in (("--name", "map"), ("--name", "map", "--each", "k=3"), ()):
        shell("run", "-d", *options, "--each-row", "s.csv", "echo", "{reads}", *["{k}"] * ("k=3" in options))
    titles = [task["title"] for task in shell("task", "list", "-o", "json").value]
    assert titles == ["map liver", "map liver k=3", "liver: echo l7.fq"]
    cluster.end("t1", pb.TASK_STATE_FAILED, reason="no l7.fq")
    assert "1 x no l7.fq (liver)" in shell("job", "info", "j1").out
    Path("rest.csv").write_text(shell("task", "list", "j1", "-o", "csv").out)
    shell("run", "-d", "--name", "rest", "--each-row", "rest.csv", "cat", "{reads}")
    assert shell("task", "list", "j4", "-o", "json").value[0]["title"] == "rest liver"


def test_a_table_of_a_spreadsheet_comes_back_as_csv(shell: Shell, cluster: ThreadedCluster) -> None:
    Path("s.csv").write_bytes(b'x;gr\xf6\xdfe;%s\n"1\n\t2\x1b";3;4\n\xe9;5;6\n' % (b"long" * 20))
    assert shell("run", "-d", "--each-row", "s.csv", "--stdout", "~/{}.log", "echo", "{x}").code == 0
    assert cluster.start("t1").stdout == str(Path.home() / "0.log")
    rows = csv.DictReader(io.StringIO(shell("task", "list", "-o", "csv").out))
    assert [row["x"] for row in rows] == ["1\n\t2\\x1b", "\\udce9"]


def test_a_file_that_cannot_be_written_is_named_with_the_way_to_get_it(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    Path("taken").mkdir()
    Path("inner").touch()
    pack({"a": Path("inner"), "b": Path("inner")}, Path("archive"))
    running = BackgroundCommand(shell, "run", "--array", "1-2", "--out", "*", "cc")
    cluster.end("t1", files={"taken": b""})
    cluster.end("t2", files={"./": Path("archive").read_bytes()})
    err = running.result().err
    for text in ("taken: Is a directory", "try: raftctl result j1 --into", "wrote 2 files"):
        assert text in err


def test_an_interrupted_download_says_how_to_get_the_files(
    shell: Shell, cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    async def interrupt() -> None:
        async with AsyncClient(cluster.endpoints) as client:
            fetching = asyncio.create_task(
                Downloader(GlobalOptions(), client, ".", None).fetch(await client.task("t1"))
            )
            asyncio.get_running_loop().call_soon(fetching.cancel)
            await asyncio.wait([fetching])

    shell("run", "-d", "--out", "a", "cc")
    cluster.end("t1", files={"a": b""})
    capsys.readouterr()
    asyncio.run(interrupt())
    assert "raftctl result t1 --into" in capsys.readouterr().err
    assert not list(Path().iterdir())


def test_bad_input_is_refused_with_its_line_or_name(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert shell("run", "--dry-run", "--stdout", "/proc/x/log", "true").code == 0, (
        "other machines have other disks"
    )
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("state").absolute()))
    cluster.register("default")
    monkeypatch.delenv("RAFTCTL_JOIN_FILE")
    rows = ("--each-row", "t.csv", "echo", "{a}", "{b}")
    for table, words, named in (
        ("1,2\n3,4\n", rows, "line 1"),
        ("a,c\n1,2\n", rows, "{b}"),
        ("a,b\n1,2\n\n3\n", rows, "line 4"),
        ("a,b\n1,\n", rows, "line 2"),
        ('a,b\n1,"2\n3,4\n', rows, "line 2"),
        ("a,b,a\n1,2,3\n", rows, "repeated"),
        ("a,b\n", rows, "no rows"),
        ("", ("--each", "f=*.bam", "wc", "{f}"), "*.bam"),
        ("", ("--out", "x", "--into", "t.csv/below", "true"), "t.csv"),
        ("", ("--stdout", "log", "--cwd", "private", "true"), "--cwd"),
        ("", ("--stderr", "log", "--cwd", ".", "--array", "1-2", "true"), "several tasks"),
        ("1,x\n2,y\n", ("--each-row", "t.csv", "echo", "{1}"), "line 1"),
        ("a,b\n1,2\n", ("--out", "x", "--into", "{c}", *rows), "{c}"),
        ("a,b\n1,2\nt.csv,3\n", ("--out", "x", "--into", "{a}/below", *rows), "t.csv"),
        ("a,b\n1,2\nt.csv,3\n", ("--cwd", ".", "--stdout", "{a}/log", *rows), "t.csv"),
        ("a,b\n1,2\n/data/x,3\n", ("--out", "{a}.bai", *rows), "/data/x.bai"),
        ("", ("--cwd", ".", "--stdout", "logs/", "true"), "logs/"),
        ("", ("--cwd", ".", "--stderr", "..", "true"), ".."),
        ("", ("--cwd", ".", "--stdout", "-", "true"), "--stdout -"),
        ("", ("--stdout", "/dev/stdout", "true"), "/dev/stdout"),
        ("", ("--array", "0-10000000", "true"), "too large"),
        ("", ("--in", "missing.txt", "true"), "missing.txt"),
        ("", ("--stdin", "missing.txt", "true"), "missing.txt"),
    ):
        Path("t.csv").write_text(table)
        for mode in (["--dry-run"], []):
            ran = shell("run", *mode, *words)
            assert (ran.code, named in ran.err) == (ExitCode.NOT_RUN, True), (words, ran.err)
    assert "--stdout" in shell("submit", "--stdout", "/log", "noop").err
    assert not cluster.tasks


def test_run_does_not_print_what_goes_to_a_file(shell: Shell, cluster: ThreadedCluster) -> None:
    def play(task_id: str) -> str:
        file = cluster.start(task_id).stdout
        cluster.write(task_id, b"out\n", b"err\n")
        cluster.end(task_id)
        return file

    for task_id, array, file in (
        ("t1", ("--each", "s=a.fq"), "logs/a.log"),
        ("t2", ("--literal-braces",), "logs/{s.}.log"),
    ):
        with ThreadPoolExecutor(1) as node:
            played = node.submit(play, task_id)
            ran = shell("run", "-q", "--cwd", ".", "--stdout", "logs/{s.}.log", *array, "true")
        assert played.result() == file
        assert (ran.code, ran.out, ran.err) == (0, "", "err\n")
        assert shell("logs", task_id).out == "out\n"


def test_rows_that_overwrite_one_file_get_a_note(shell: Shell) -> None:
    Path("s.csv").write_text("the id,r\na,L1\na,L2\n")
    words = ("run", "--dry-run", "--each-row", "s.csv", "--cwd")
    for end in ("> {the id}.sam", '2>"my dir/{the id}"', "&>{the id};true", ">| $HOME/{the id}", ">{r//}/x"):
        assert "several tasks overwrite" in shell(*words, ".", "cat {r} " + end).err, end
    for end in (
        ">> {the id}",
        ">{the id}.{r}",
        "'>{the id}'",
        ">{the id}.$$",
        "; cd {r}; ls >{the id}",
        ">x",
    ):
        assert shell(*words, ".", "cat {r} " + end).err == "", end
    assert "write a with >" in shell(*words, ".", "bash", "-ec", "cat {r} >{the id}").err
    assert shell(*words, "private", "cat {r} >{the id}").err == ""


@pytest.mark.parametrize("more", [0, 20])
def test_a_placeholder_that_is_nearly_a_column_is_refused(shell: Shell, more: int) -> None:
    header = "r,Sample ID,read_group,mass (kg)" + "".join(f",c{at}" for at in range(more))
    Path("s.csv").write_text(f"{header}\n1,2,3,4{',5' * more}\n")
    words = ("run", "--dry-run", "--each-row", "s.csv", "echo", "{r}")
    for text in ("{Sample Id}", "{ Sample ID }", "{sample  id/.}", "{read group}", "{Mass (kg)}"):
        ran = shell(*words, text)
        assert (ran.code, "{Sample ID}" in ran.err) == (ExitCode.NOT_RUN, True), text
    assert shell(*words, "{Sample ID.}", "{print read_group}", "{r++}", '{"r": 1}').code == 0


def test_the_separator_of_a_table_is_found(shell: Shell) -> None:
    for table in (
        "\ufeffsep=;\r\na;b\r\n1;2\r\n",
        '"sep=|"\na|b\n1|2\n',
        "a;b;weight, kg\n1;2;3,5\n",
        "a;b;weight, kg\r1;2;3\r",
        'a,b,"c;d"\n1,2,3;4\n',
        "a,b,c;d\n1,2,3\n",
        '"c,\nd";a;b\n0;1;2\n',
    ):
        Path("s.csv").write_text(table)
        assert shell("run", "--dry-run", "--each-row", "s.csv", "echo {a} {b}").out == "echo 1 2\n", table
    Path("s.csv").write_text("sep=;\na;b\n1\n")
    assert "line 3" in shell("run", "--each-row", "s.csv", "echo {a}").err


def test_a_list_of_tasks_is_a_table_with_their_values(shell: Shell) -> None:
    Path("lines").write_text("a\n")
    command = ("echo", "{}", "{name}", "{kind/}", "{file}")
    values = ("--each-line", "lines", "--each", "name=b", "--each", "kind=x/c", "--each", "file=d")
    shell("run", "-d", "--name", "conv", *values, *command)
    Path("rest.csv").write_text(shell("task", "list", "conv", "-o", "csv").out)
    assert shell("run", "--dry-run", "--each-row", "rest.csv", *command).out == "echo a b c d\n"
    assert shell("run", "-d", "--name", "rest", "--each-row", "rest.csv", "echo", "{}").code == 0
    assert "echo a," in shell("task", "list", "rest", "-o", "csv").out


def test_a_long_command_line_names_the_setting_that_allows_it(shell: Shell) -> None:
    words = ("run", "-d", "echo", *["x" * 1000] * 229)
    assert "raftctl settings max_args_bytes=" in shell(*words).err
    shell("settings", "max_args_bytes=300000")
    assert shell(*words).code == 0

"""Pipeline options of ``run``: CSV input, output file downloads and output redirection."""

from __future__ import annotations

import asyncio
import csv
import io
import stat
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
from tests.raftctl.harness.cli_runner import BackgroundCommand, CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def _isolate(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "my work").mkdir()
    monkeypatch.chdir(tmp_path / "my work")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))


def test_outputs_are_downloaded_as_tasks_finish(cli: CliRunner, cluster: ThreadedCluster) -> None:
    command = BackgroundCommand(cli, "run", "--array", "1-4", "--out", "*.o", "--into", "built", "cc")
    cluster.finish_task("t1", files={"a.o": b"first"})
    wait_until(Path("built/a.o").exists, timeout_s=30, what="the first file is downloaded")

    # t2 collides with t1's file, and t3 returns a file that was not requested.
    Path("inner").write_text("second")
    pack({"b.o": Path("inner"), "a.o": Path("inner")}, Path("archive"))
    cluster.finish_task("t2", files={"./": Path("archive").read_bytes()})
    cluster.finish_task("t3", files={".profile": b"from a hostile node"})
    cluster.finish_task("t4", files={"c.o": b"last"})

    result = command.result()
    assert result.code == ExitCode.NOT_RUN
    assert "t1 and t2 both returned a.o" in result.err
    assert {path.name: path.read_text() for path in Path("built").iterdir()} == {
        "a.o": "first",
        "c.o": "last",
    }


def test_downloaded_files_get_correct_modes(cli: CliRunner, cluster: ThreadedCluster) -> None:
    Path("main.o").touch(0o600)
    with ThreadPoolExecutor(1) as pool:  # a single program needs the main thread, for signals
        pool.submit(cluster.finish_task, "t1", files={"main.o": b"code", "a.out": b"#!"})
        assert cli("run", "--out", "*.o*", "cc").code == 0
        assert Path("main.o").read_text() == "code"
    assert stat.S_IMODE(Path("main.o").stat().st_mode) == 0o600, "an existing file must keep its mode"
    assert Path("a.out").stat().st_mode & stat.S_IXUSR


@pytest.mark.parametrize(
    ("pattern", "matching", "non_matching"),
    [
        ("*.png", ["a.png", "b.png/in"], [".a.png", "d/a.png", "a.sh"]),
        ("./plots/", ["plots/a", "plots/.b"], ["plots2/a"]),
        ("**/*.c", ["a.c", "d/e/a.c"], [".git/a.c", "d/a.h"]),
        ("**", ["a", "d/a"], [".profile"]),
        ("a[1]", ["a[1]", "a1"], ["a2"]),
    ],
)
def test_output_pattern_matching(pattern: str, matching: list[str], non_matching: list[str]) -> None:
    assert [name for name in matching + non_matching if is_output(name, [pattern])] == matching


def test_each_row_creates_tasks_with_quoted_values(cli: CliRunner, cluster: ThreadedCluster) -> None:
    Path("s.csv").write_text('\ufeffsample,r1,state\r\na,a.fq,\r\n\r\n"b, $(id)",b.fq,old\r\n')
    argv = ("--each-row", "s.csv", "--each", "k=1,2", "bwa -k {k} {r1} > {sample}.sam")
    assert cli("run", "--dry-run", *argv).out.splitlines() == [
        "bwa -k 1 a.fq > a.sam",
        "bwa -k 2 a.fq > a.sam",
        "bwa -k 1 b.fq > 'b, $(id)'.sam",
        "bwa -k 2 b.fq > 'b, $(id)'.sam",
    ]
    assert not cluster.tasks

    # A value never becomes part of the submitted shell script.
    assert cli("run", "-d", *argv).code == 0
    assert "$(id)" not in cluster.tasks["t4"].args[-1]

    # The listing includes the values. A column that collides with a built-in one gets braces.
    cluster.finish_task("t1", pb.TASK_STATE_FAILED, reason="no, never", exit_status=3)
    rows = list(csv.DictReader(io.StringIO(cli("task", "list", "-o", "csv").out)))
    assert [(row["state"], row["exit_status"], row["sample"], row["{state}"], row["k"]) for row in rows] == [
        ("failed", "3", "a", "", "1"),
        ("pending", "", "a", "", "2"),
        ("pending", "", "b, $(id)", "old", "1"),
        ("pending", "", "b, $(id)", "old", "2"),
    ]
    assert cli("job", "list", "-o", "csv").code == ExitCode.USAGE


def test_tsv_rows_and_globs_are_expanded(cli: CliRunner) -> None:
    Path("s.csv").touch()
    Path("s.tsv").write_text("x\ty\n1,2\t3\n")
    assert cli("run", "--dry-run", "--each-row", "s.tsv", "echo", "{x}", "{y}").out == "echo 1,2 3\n"
    result = cli("run", "--dry-run", "--each", 'f=s.*,"*",a?b', "wc", "{f}")
    assert result.out.splitlines() == ["wc s.csv", "wc s.tsv", "wc '*'", "wc 'a?b'"]

    # A matching file name must not look like an option.
    Path("-rf").touch()
    assert cli("run", "--dry-run", "--each", "f=*rf", "rm", "{f}").out == "rm ./-rf\n"


@pytest.mark.parametrize("unused_count", [0, 20])
def test_first_column_becomes_task_title(cli: CliRunner, cluster: ThreadedCluster, unused_count: int) -> None:
    unused = "".join(f",c{number}" for number in range(unused_count))
    Path("s.csv").write_text(f"Sample ID,reads{unused}\nliver,l7.fq{unused}\n")
    argv = ("--each-row", "s.csv", "echo", "{reads}")
    cli("run", "-d", "--name", "map", *argv)
    cli("run", "-d", "--name", "map", "--each", "k=3", *argv, "{k}")
    cli("run", "-d", *argv)

    titles = [task["title"] for task in cli("task", "list", "-o", "json").json()]
    assert titles == ["map liver", "map liver k=3", "liver: echo l7.fq"]

    # The failure summary also uses the first column.
    cluster.finish_task("t1", pb.TASK_STATE_FAILED, reason="no l7.fq")
    assert "1 x no l7.fq (liver)" in cli("job", "info", "j1").out

    # The title survives a round trip through the CSV listing.
    Path("rest.csv").write_text(cli("task", "list", "j1", "-o", "csv").out)
    cli("run", "-d", "--name", "rest", "--each-row", "rest.csv", "cat", "{reads}")
    assert cli("task", "list", "j4", "-o", "json").json()[0]["title"] == "rest liver"


def test_spreadsheet_values_are_escaped_in_csv_output(cli: CliRunner, cluster: ThreadedCluster) -> None:
    header = "x;größe;" + "long" * 20
    Path("s.csv").write_text(f'{header}\n"1\n\t2\x1b";3;4\né;5;6\n', encoding="latin-1")
    assert cli("run", "-d", "--each-row", "s.csv", "--stdout", "~/{}.log", "echo", "{x}").code == 0
    assert cluster.start_task("t1").stdout == str(Path.home() / "0.log")

    rows = csv.DictReader(io.StringIO(cli("task", "list", "-o", "csv").out))
    assert [row["x"] for row in rows] == ["1\n\t2\\x1b", "\\udce9"]


def test_unwritable_output_suggests_result_command(cli: CliRunner, cluster: ThreadedCluster) -> None:
    Path("taken").mkdir()
    Path("inner").touch()
    pack({"a": Path("inner"), "b": Path("inner")}, Path("archive"))
    command = BackgroundCommand(cli, "run", "--array", "1-2", "--out", "*", "cc")
    cluster.finish_task("t1", files={"taken": b""})
    cluster.finish_task("t2", files={"./": Path("archive").read_bytes()})

    err = command.result().err
    for text in ("taken: Is a directory", "try: raftctl result j1 --into", "wrote 2 files"):
        assert text in err


def test_interrupted_download_suggests_result_command(
    cli: CliRunner, cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    async def interrupt() -> None:
        async with AsyncClient(cluster.endpoints) as client:
            download = asyncio.create_task(
                Downloader(GlobalOptions(), client, ".", submission=None).fetch(await client.task("t1"))
            )
            asyncio.get_running_loop().call_soon(download.cancel)
            await asyncio.wait([download])

    cli("run", "-d", "--out", "a", "cc")
    cluster.finish_task("t1", files={"a": b""})
    capsys.readouterr()
    asyncio.run(interrupt())

    assert "raftctl result t1 --into" in capsys.readouterr().err
    assert not list(Path().iterdir())


def test_invalid_input_error_names_line_or_path(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Paths are validated only for a local cluster.
    assert cli("run", "--dry-run", "--stdout", "/proc/x/log", "true").code == 0
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("state").absolute()))
    cluster.register("default")
    monkeypatch.delenv("RAFTCTL_JOIN_FILE")

    rows = ("--each-row", "t.csv", "echo", "{a}", "{b}")
    for table, argv, message in (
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
            result = cli("run", *mode, *argv)
            assert result.code == ExitCode.NOT_RUN, (argv, result.err)
            assert message in result.err, (argv, result.err)

    assert "--stdout" in cli("submit", "--stdout", "/log", "noop").err
    assert not cluster.tasks


def test_redirected_stdout_is_not_printed(cli: CliRunner, cluster: ThreadedCluster) -> None:
    def run_task(task_id: str) -> str:
        file = cluster.start_task(task_id).stdout
        cluster.write_output(task_id, b"out\n", stderr=b"err\n")
        cluster.finish_task(task_id)
        return file

    for task_id, array, file in (
        ("t1", ("--each", "s=a.fq"), "logs/a.log"),
        ("t2", ("--literal-braces",), "logs/{s.}.log"),
    ):
        with ThreadPoolExecutor(1) as pool:
            stdout_path = pool.submit(run_task, task_id)
            result = cli("run", "-q", "--cwd", ".", "--stdout", "logs/{s.}.log", *array, "true")
        assert stdout_path.result() == file
        assert result.code == 0
        assert result.out == ""
        assert result.err == "err\n"
        assert cli("logs", task_id).out == "out\n"


def test_rows_writing_same_file_trigger_warning(cli: CliRunner) -> None:
    Path("s.csv").write_text("the id,r\na,L1\na,L2\n")
    argv = ("run", "--dry-run", "--each-row", "s.csv", "--cwd")
    for redirection in (
        "> {the id}.sam",
        '2>"my dir/{the id}"',
        "&>{the id};true",
        ">| $HOME/{the id}",
        ">{r//}/x",
    ):
        assert "several tasks overwrite" in cli(*argv, ".", "cat {r} " + redirection).err, redirection

    # These append, write distinct files, or do not redirect to a placeholder.
    for redirection in (
        ">> {the id}",
        ">{the id}.{r}",
        "'>{the id}'",
        ">{the id}.$$",
        "; cd {r}; ls >{the id}",
        ">x",
    ):
        assert cli(*argv, ".", "cat {r} " + redirection).err == "", redirection

    assert "write a with >" in cli(*argv, ".", "bash", "-ec", "cat {r} >{the id}").err
    assert cli(*argv, "private", "cat {r} >{the id}").err == ""


@pytest.mark.parametrize("extra_columns", [0, 20])
def test_misspelled_column_placeholder_is_rejected(cli: CliRunner, extra_columns: int) -> None:
    header = "r,Sample ID,read_group,mass (kg)" + "".join(f",c{number}" for number in range(extra_columns))
    Path("s.csv").write_text(f"{header}\n1,2,3,4{',5' * extra_columns}\n")
    argv = ("run", "--dry-run", "--each-row", "s.csv", "echo", "{r}")
    for text in ("{Sample Id}", "{ Sample ID }", "{sample  id/.}", "{read group}", "{Mass (kg)}"):
        result = cli(*argv, text)
        assert result.code == ExitCode.NOT_RUN, text
        assert "{Sample ID}" in result.err, text
    assert cli(*argv, "{Sample ID.}", "{print read_group}", "{r++}", '{"r": 1}').code == 0


def test_csv_delimiter_is_detected(cli: CliRunner) -> None:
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
        assert cli("run", "--dry-run", "--each-row", "s.csv", "echo {a} {b}").out == "echo 1 2\n", table

    Path("s.csv").write_text("sep=;\na;b\n1\n")
    assert "line 3" in cli("run", "--each-row", "s.csv", "echo {a}").err


def test_task_list_csv_is_valid_each_row_input(cli: CliRunner) -> None:
    Path("lines").write_text("a\n")
    command = ("echo", "{}", "{name}", "{kind/}", "{file}")
    values = ("--each-line", "lines", "--each", "name=b", "--each", "kind=x/c", "--each", "file=d")
    cli("run", "-d", "--name", "conv", *values, *command)
    Path("rest.csv").write_text(cli("task", "list", "conv", "-o", "csv").out)

    assert cli("run", "--dry-run", "--each-row", "rest.csv", *command).out == "echo a b c d\n"
    assert cli("run", "-d", "--name", "rest", "--each-row", "rest.csv", "echo", "{}").code == 0
    assert "echo a," in cli("task", "list", "rest", "-o", "csv").out


def test_oversized_command_suggests_max_args_bytes(cli: CliRunner) -> None:
    oversized_args = ["x" * 1000] * 229
    argv = ("run", "-d", "echo", *oversized_args)
    assert "raftctl settings max_args_bytes=" in cli(*argv).err
    cli("settings", "max_args_bytes=300000")
    assert cli(*argv).code == 0

"""What people type who know Slurm, docker, kubectl, HyperQueue, make, nohup or GNU parallel."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from raftctl.cli import app, parsing

MEANINGS = {
    # Slurm
    "srun python train.py": "run python train.py",
    "srun -n 4 ./prog": "run --slots 4 ./prog",
    "srun -c 4 --mem 4G ./prog": "run --slots 4 ./prog",
    "srun --gpus 1 --pty ./prog": "run --require gpu=yes ./prog",
    "sbatch job.sh": "submit shell -- sh job.sh",
    "sbatch --array=0-9 -J fit job.sh": "submit --array=0-9 --name fit shell -- sh job.sh",
    "sbatch --dependency=afterok:t3 job.sh": "submit --after t3:ok shell -- sh job.sh",
    "sbatch -p gpu --wrap 'python train.py'": "submit shell -- python train.py",
    "srun -N 2 ./prog": "run ./prog",
    "srun --time=01:30:00 ./prog": "run --run-timeout 1h30m ./prog",
    "srun --time 10 ./prog": "run --run-timeout 10m ./prog",
    "srun -t 10:30 ./prog": "run --run-timeout 10m30s ./prog",
    "sbatch -t 2-12 job.sh": "submit --run-timeout 2d12h shell -- sh job.sh",
    "srun -w n2 ls": "node label n2 only=n2, then raftctl run --require only=n2 ls",
    "sbatch bash.sh": "submit shell -- bash bash.sh",
    "scontrol show job j3": "job info j3",
    "squeue": "task list --state pending,running",
    "squeue --me": "task list --state pending,running",
    "scancel 17": "task cancel 17",
    "scancel -u anna": "task cancel --mine",
    "sinfo": "node list",
    "sacct -j j17": "task list --job j17",
    "scontrol show job t17": "task info t17",
    # docker
    "run -it --rm ./prog": "run ./prog",
    "run -i -t ./prog": "run ./prog",
    "run --rm -it python:3.12 python train.py": "run python train.py",
    "run -d --name fit ./prog": "submit --name fit shell -- ./prog",
    "run -e A=1 -w /tmp ./prog": "run --env A=1 --cwd /tmp ./prog",
    "docker ps -a": "task list",
    "ps aux": "task list",
    "logs -f --tail 10 t3": "logs -f --tail 10 t3",
    "exec n1 ls": "node label n1 only=n1, then raftctl run --require only=n1 ls",
    "exec -it t3 bash": "logs -f t3",
    "stop t3": "task cancel t3",
    "rm t3": "task cancel t3",
    "inspect t3": "task info t3",
    "compose up -d": "cluster up",
    "stats": "status --watch",
    # kubectl
    "get pods": "task list",
    "get pods -w": "status --watch",
    "get nodes -o wide": "node list -o wide",
    "describe node n1": "node info n1",
    "delete pod t3": "task cancel t3",
    "drain n1 --ignore-daemonsets": "node drain n1",
    "cordon n1": "node cordon n1",
    "apply -f graph.json": "submit --file graph.json",
    "top nodes": "node list",
    # HyperQueue
    "hq submit --array 1-10 ./prog": "submit --array 1-10 shell -- ./prog",
    "hq submit --cpus 4 ./prog": "submit --slots 4 shell -- ./prog",
    "hq job list --all": "job list",
    "job cat j3": "logs j3",
    "job cat last stdout": "logs last",
    "job progress j3": "job wait j3",
    "server start": "cluster up",
    "worker start": "node add --worker",
    # The shell
    "-j 4 make": "run --slots 4 make",
    "task list --failed": "task list --state failed",
    "make -j 4": "run make -j 4",
    "nohup ./prog": "submit shell -- ./prog",
    "python train.py --epochs 3": "run python train.py --epochs 3",
    "prog": "run ./prog",
    "parallel gzip ::: a b": "run --each value=a,b -- gzip {value}",
    "parallel -j 4 convert {} small/{} :::: files.txt": (
        "run --each-line files.txt --at-once 4 -- convert {} small/{}"
    ),
    "parallel mv {} {1.} ::: a b": "run --each value=a,b -- mv {value} '{value.}'",
    "parallel -a files.txt gzip": "run --each-line files.txt -- gzip {}",
    "run -a files.txt gzip {}": "run --each-line files.txt gzip {}",
    "run -j 4 --each-line files.txt gzip {}": "run --at-once 4 --each-line files.txt gzip {}",
    "parallel --jobs 4 ./prog ::: a b ::: c d": (
        "run --each value1=a,b --each value2=c,d --at-once 4 -- ./prog {value1} {value2}"
    ),
    "parallel ./prog --lr={2} {1} :::: files.txt ::: 1 2": (
        "run --each-line files.txt --each value2=1,2 -- ./prog --lr={value2} {}"
    ),
    "parallel --halt now,fail=3 gzip ::: a b": "run --each value=a,b --max-failures 3 -- gzip {value}",
    "run -j 2 gzip {} ::: a b": "run --each value=a,b --at-once 2 -- gzip {value}",
    "run -P 4 --each-line files.txt gzip {}": "run --at-once 4 --each-line files.txt gzip {}",
    "xargs -P 4 -n 1 gzip": "run --each-line - --at-once 4 -- gzip {}",
    "xargs -0 -P4 -I{} cp {} old": "run --each-line - -0 --at-once 4 -- cp {} old",
    "xargs -I % cp % old/%": "run --each-line - -- cp {} old/{}",
    "parallel 'gzip -9' ::: a b": "run --each value=a,b -- 'gzip -9 {value}'",
    "run -t 7z x": "run 7z x",
    "xargs gzip": "run --each-line - -- gzip {}",
    # Options of other tools, and whole command lines in quotes
    "submit -c 4 shell -- ./prog": "submit --slots 4 shell -- ./prog",
    "submit -J fit --gpus 1 --mem 4G shell -- ./prog": "submit --name fit --require gpu=yes shell -- ./prog",
    "submit SEED=1 python train.py": "run --env SEED=1 python train.py",
    "submit shell -- SEED=1 python train.py": "submit --env SEED=1 shell -- python train.py",
    "submit 'python train.py'": "run python train.py",
    "submit --array 1-3 shell -- 'python train.py {}'": "submit --array 1-3 shell -- python train.py {}",
    "submit 'sort words | head'": "run sh -c 'sort words | head'",
    "cancel -a": "task cancel all",
    "-c test ps -a": "-c test task list",
}


@pytest.fixture(autouse=True)
def _programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the machine have these programs, and only these."""
    (tmp_path / "bin").mkdir()
    for name in ("prog", "bin/python", "bin/make", "bin/ls"):
        (tmp_path / name).touch(mode=0o755)
    (tmp_path / "bash.sh").write_text("#!/usr/bin/env bash\n")
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(("typed", "meant"), MEANINGS.items())
def test_the_words_of_other_tools_are_understood(
    typed: str, meant: str, capsys: pytest.CaptureFixture[str]
) -> None:
    words = shlex.split(typed)
    if parsing.is_valid(words) and words[0] != "submit":  # raftctl does it
        done, wanted = parsing.parse(words), parsing.parse(shlex.split(meant))
        assert (done.command_path, done.params) == (wanted.command_path, wanted.params)
        return
    assert app.run(words) != 0
    assert capsys.readouterr().err.endswith(f"\ntry: raftctl {meant}\n")


@pytest.mark.parametrize(
    "typed",
    [
        "parallel echo :::: a :::: b",
        "parallel echo :::: a b",
        "parallel -a f echo ::: a",
        "xargs -n 2 mv",
        "xargs -d , echo",
        "xargs -p rm",
    ],
)
def test_nothing_is_suggested_that_would_do_something_else(
    typed: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert app.run(typed.split()) != 0
    assert "--each" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("typed", "note"),
    [
        ("srun --mem 4G ./prog", "a task cannot reserve memory"),
        ("submit --mem=4G shell -- ./prog", "a task cannot reserve memory"),
        ("sbatch slurm.sh", "lines with #SBATCH are ignored"),
        ("sbatch bash.sh", ""),
        ("nohup python -m train", ""),
        ("submit 'python -m train'", ""),
        ("run --slots many python -m train", ""),
        ("status -m", ""),
    ],
)
def test_a_note_says_what_the_suggestion_leaves_out(
    typed: str, note: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("slurm.sh").write_text("#!/bin/bash\n#SBATCH --time=10\n")
    assert app.run(shlex.split(typed)) != 0
    notes = [line for line in capsys.readouterr().err.splitlines() if line.startswith("note: ")]
    assert [line.removeprefix("note: ").partition(";")[0] for line in notes] == ([note] if note else [])

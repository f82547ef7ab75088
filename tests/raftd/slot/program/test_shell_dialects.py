"""A command line never changes its meaning silently because the node lacks the user's shell."""

import shutil
from pathlib import Path

import pytest

from raftd.slot.program.scripts import with_shell
from raftd.tasks.failure import AttemptFailed


def choose(directory: Path, line: str, shell: str, installed: str, *, is_strict: bool = True) -> str:
    """Return the shell that runs a line on a node which has only one."""
    (directory / installed).symlink_to(str(shutil.which("sh")))
    argv = with_shell(("sh", "-c", line), f"/elsewhere/{shell}", str(directory), is_strict=is_strict)
    return Path(argv[0]).name


@pytest.mark.parametrize(
    ("shell", "installed", "line"),
    [
        ("bash", "sh", "for i in {1..3}; do echo $i; done"),
        ("bash", "sh", "cat r{1,2}.fq | wc -l"),
        ("bash", "sh", "train &> log"),
        ("bash", "sh", "if [[ -f a ]]; then cat a; fi"),
        ("bash", "sh", '[ "$a" == b ] || echo differs'),
        ("bash", "sh", "sort -t $'\\t' a"),
        ("bash", "sh", "echo -e 'a\\tb'"),
        ("bash", "sh", "echo 'a\\tb'"),
        ("bash", "sh", 'train --seed "$RANDOM"'),
        ("bash", "sh", "source env.sh; train"),
        ("zsh", "sh", "echo {a,b}"),
        ("zsh", "bash", "cat **/*.csv"),
        ("zsh", "bash", 'echo "a\\tb"'),
        ("zsh", "bash", "f=a.txt; echo $f:r"),
        ("zsh", "bash", "a=(x y); echo ${a[1]}"),
    ],
)
def test_line_that_needs_the_missing_shell_fails(
    tmp_path: Path, shell: str, installed: str, line: str
) -> None:
    with pytest.raises(AttemptFailed, match=f"no {shell}.*RAFTD_SHELL={installed}"):
        choose(tmp_path, line, shell, installed)


@pytest.mark.parametrize(("shell", "installed"), [("bash", "sh"), ("zsh", "sh"), ("zsh", "bash")])
@pytest.mark.parametrize(
    "line",
    [
        "set -u; sort a | uniq -c > b 2>&1 && echo $((1 + 2)) $(((1)))",
        "awk '{a[$1]+=$2} END {print a[1],$RANDOM}' source | grep -e '^a$' | tr '\\t' '\\n'",
        'python -c "print({1,2}, 2**3/4)" "$HOME:$PATH" ${x:-a,b}',
        "find . -name '*.txt' -exec wc {} \\; ; printf 'a\\n'; echo 'a' | cut -d '\\t' -f 1",
    ],
)
def test_portable_line_runs_in_another_shell(tmp_path: Path, shell: str, installed: str, line: str) -> None:
    assert choose(tmp_path, line, shell, installed) == installed


def test_bash_stands_in_for_zsh(tmp_path: Path) -> None:
    assert choose(tmp_path, "echo {1..3} &> log", "zsh", "bash") == "bash"


def test_task_of_the_first_edition_falls_back_to_sh(tmp_path: Path) -> None:
    assert choose(tmp_path, "echo {1..3}", "zsh", "bash", is_strict=False) == "sh"

"""A value substituted into a shell command line stays a single argument, whatever it contains."""

from __future__ import annotations

import itertools
import os
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from raftctl.commands.submit.shell_values import build_shell_argv
from raftctl.errors import UsageError
from raftd.slot.scripts import with_shell
from raftd.spec.arrays import ArrayRange, Value
from raftd.spec.placeholders import fill

SHELLS = ["sh", "bash", pytest.param("zsh", marks=pytest.mark.requires("zsh"))]
VALUE = """it's  "$(echo executed)" `echo too` * \\ {}"""


def run_in_shell(shell: str, line: str, value: str) -> str:
    """Return what a command line prints on a node."""
    words: Sequence[str] = build_shell_argv(line, ArrayRange.each({"n": [7], "": [value]}))
    words = [fill(word, 0, [Value("n", "7"), Value("", value)]) for word in words]
    words = with_shell(words, shell, os.environ["PATH"])
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    ("line", "printed"),
    [
        ("printf '<%s>' {} | cat", f"<{VALUE}>"),
        ("printf '<%s>' small/{}.png {n}", f"<small/{VALUE}.png><7>"),
        ("""printf '<%s>' "a {}" 'b {}'""", f"<a {VALUE}><b {VALUE}>"),
        ("""printf '<%s>' "it's {}" 'a "{}'""", f"<it's {VALUE}><a \"{VALUE}>"),
        ("""printf '<%s>' "$(printf '(%s)' {}) {}" """, f"<({VALUE}) {VALUE}>"),
        ("""(printf '<%s>' \\' '\\' {}); printf %s {n}""", f"<'><\\><{VALUE}>7"),
        ("f() { printf '<%s>' {}; }; set -- x; f", f"<{VALUE}>"),
        ("printf '<%s>' \\ #'{}'", f"< #{VALUE}>"),
        ("case a in a) printf '<%s>' {};; esac", f"<{VALUE}>"),
        ("# don't {}\nprintf '<%s>' a#{} '#' \"#'{}\" '`<<'", f"<a#{VALUE}><#><#'{VALUE}><`<<>"),
    ],
)
def test_the_shell_does_not_read_a_value_as_code(shell: str, line: str, printed: str) -> None:
    assert run_in_shell(shell, line, VALUE) == printed


@pytest.mark.parametrize("value", ["7", "a b"])
def test_a_variable_of_the_shell_can_have_the_name_of_a_value(value: str) -> None:
    words = build_shell_argv("""n={n}; echo "${n}" '${n}'""", ArrayRange.each({"n": [value]}))
    words = tuple(fill(word, 0, [Value("n", value)]) for word in words)
    assert subprocess.check_output(words, text=True) == value + " ${n}\n"


@pytest.mark.requires("zsh")
def test_values_work_with_the_syntax_of_bash_and_zsh() -> None:
    assert run_in_shell("bash", "printf $'\\t'; cat <(cat <<< {})", VALUE) == f"\t{VALUE}\n"
    assert run_in_shell("zsh", "echo {}", "=ls") == "=ls\n"


LINES = [
    "echo $(( {v} * 2 ))",
    "(( {v}{w} ))",
    "echo $[{v}]",
    "let x={v}",
    "echo {v}; echo $(({w}))",
    "x=$(echo {v}); echo $((x))",
    "[[ {v} -gt 1 ]]",
    "x=abc; echo ${x:{v}}",
    "x={v}; echo ${!x} ${x@P}",
    "a[{v}]=1",
    "echo $path[{v}]",
    "x=(); export -- x={v}; f() { local y=(); local y={v}; }; f",
    "declare -a x={v}{w}",
    "typeset -i x; x={v}",
    "export -a x={v}",
    "f() { local {v}; }; f",
    "echo 1 | read -r x {v}",
    "unset {v}",
    "exit {v}",
    "RANDOM={v}; :",
    "test -v {v}",
    "[ {w} {v} ]",
    "printf -v {v} 1",
    "printf {w} {v} 1",
    "printf '%05d' {v}",
    "echo >&log{v}",
    "echo 1 # {v}",
    "(true)#{v}",
    "cat <<E\n{v}\n{w} ran\nE",
    "[ {v} -gt 1 ] || case {v} in {w}) ;; esac",
    "export X={v}; printf '%s' {v} \"${X}\" | read -r x || exit 1",
]
ATTACKS = [
    ("path[$(>ran)]", "-v"),
    ("DIRSTACK[`>ran`]=1", "RAFTCTL_VALUE_1"),
    ("path[$", "(>ran)]"),
    (r"path[\0044(>ran)]", "1"),
    ("(<", "(>ran))"),
    ("($(>ran))", "1"),
    ("a\n>ran\n", "1"),
    ("E", "touch"),
    ("{w}", "\n>ran\n"),
]


@pytest.mark.ci
@pytest.mark.parametrize("shell", SHELLS)
def test_a_value_is_refused_or_does_not_run(shell: str, tmp_path: Path) -> None:
    for line, (v, w) in itertools.product(LINES, ATTACKS):
        with suppress(UsageError):
            words = build_shell_argv(line, ArrayRange.each({"v": [v], "w": [w]}))
            filled = [fill(word, 0, [Value("v", v), Value("w", w)]) for word in words]
            command = with_shell(filled, shell, os.environ["PATH"])
            subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
            assert not (tmp_path / "ran").exists(), (line, v, w)


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("grep {} file | wc", r"^(a|b)\.[$`]$"),
        ("export LC_ALL=C P={}; grep {} ${HOME}/local 2>&1 | tr -d '[[:space:]]' || exit 1", "[a-z]$"),
        ("while read -r x; do [ -f {} ] && printf '%s\\n' {}; done < {}; convert {}[0] $x", "$(a)"),
        ("[[ -f {} ]] && echo $((1 + 2))", "it's a[1] (copy).txt"),
    ],
)
def test_a_value_is_refused_only_if_both_it_and_the_command_line_are_risky(line: str, value: str) -> None:
    assert build_shell_argv(line, ArrayRange.each({"": [value], "unused": ["a[$(id)]"]}))[0] == "env"


def test_a_refusal_names_the_value_and_the_syntax() -> None:
    with pytest.raises(UsageError, match=r"'\(id\)' of \{/\}.*'declare'"):
        build_shell_argv("declare -a x={/}", ArrayRange.each(["1", "a/(id)"]))


def test_the_name_of_a_column_cannot_put_a_value_into_the_command_line() -> None:
    with pytest.raises(UsageError):
        build_shell_argv("echo {a,{v}}", ArrayRange.each({"v": ["a b"], 'a,"${RAFTCTL_VALUE_1}"': ["$(id)"]}))


def test_a_harmless_value_does_not_join_the_syntax_beside_it() -> None:
    assert run_in_shell("sh", "x=a; echo $x{}; echo {n}>&1", "b") == "ab\n7\n"


def test_a_number_sign_in_an_expansion_begins_no_comment() -> None:
    assert run_in_shell("sh", "x='a #b'; echo ${x%% #*} '{}'", "b  c") == "a b  c\n"


@pytest.mark.parametrize(
    "line",
    [
        "cat <<E\n{}\nE",
        'echo "`ls {}`"',
        "echo \\{}",
        "echo ${}",
        "echo $'{}\\n'",
        "echo $'\\'' {}",
        'echo "$(case a in a) ls {};; esac)"',
        "(true)# don't\necho {}",
    ],
)
def test_a_syntax_with_other_rules_for_quotes_is_refused(line: str) -> None:
    with pytest.raises(UsageError, match="cannot safely quote"):
        build_shell_argv(line, ArrayRange.each([VALUE]))


def test_harmless_values_stay_in_the_command_line() -> None:
    for array in (ArrayRange(1, 3), ArrayRange.each(["a.png", "old/b-2.png"])):
        assert build_shell_argv("sort {} | uniq", array) == ("sh", "-c", "set -u; sort {} | uniq")


@pytest.mark.parametrize(("value", "printed"), [("$(id) x/a'.b", "<$(id) x><a'>"), (".bashrc", "<.><>")])
def test_each_part_of_a_value_is_one_word(value: str, printed: str) -> None:
    words = build_shell_argv("printf '<%s>' {//} {/.}", ArrayRange.each([value]))
    filled = [fill(word, 0, [Value("", value)]) for word in words]
    assert subprocess.run(filled, capture_output=True, text=True, check=True).stdout == printed


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("value", ["plain", "needs quoting"])
def test_unset_variable_fails_an_array_task(shell: str, value: str) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        run_in_shell(shell, "echo {}$misspelled", value)
    assert run_in_shell(shell, "set +u; echo {}$misspelled", value) == f"{value}\n"


def test_unset_variable_is_empty_outside_an_array() -> None:
    assert subprocess.check_output(build_shell_argv("echo $misspelled", None)) == b"\n"

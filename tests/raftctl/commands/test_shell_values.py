"""A value reaches a command line in quotes as one word, whatever it contains."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence

import pytest

from raftctl.cli.options import Invocation
from raftctl.client.models import ArrayRange
from raftctl.commands.submit.shell_values import shell_words, user_shell
from raftctl.errors import UsageError
from raftd.scheduler.model import Value
from raftd.scheduler.values import fill
from raftd.slot.scripts import with_shell

VALUE = """it's  "$(echo executed)" `echo too` * \\ {}"""


def printed_by(shell: str, line: str, value: str) -> str:
    """Return what a command line prints on a node. If this machine does not have the shell, sh runs it."""
    words: Sequence[str] = shell_words(line, ArrayRange.each({"n": [7], "": [value]}))
    words = [fill(word, 0, [Value("n", "7"), Value("", value)]) for word in words]
    words = with_shell(words, shell, os.environ["PATH"])
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize("shell", ["sh", "bash", "zsh"])
@pytest.mark.parametrize(
    ("line", "printed"),
    [
        ("printf '<%s>' {} | cat", f"<{VALUE}>"),
        ("printf '<%s>' small/{}.png {n}", f"<small/{VALUE}.png><7>"),
        ("""printf '<%s>' "a {}" 'b {}'""", f"<a {VALUE}><b {VALUE}>"),
        ("""printf '<%s>' "it's {}" 'a "{}'""", f"<it's {VALUE}><a \"{VALUE}>"),
        ("""printf '<%s>' "$(printf '(%s)' {}) {}" """, f"<({VALUE}) {VALUE}>"),
        ("""(printf '<%s>' \\' '\\' {}); printf %s $(({n} + 1))""", f"<'><\\><{VALUE}>8"),
        ("f() { printf '<%s>' {}; }; set -- x; f", f"<{VALUE}>"),
        ("# don't {}\nprintf '<%s>' a#{} '#' \"#'{}\" '`<<'", f"<a#{VALUE}><#><#'{VALUE}><`<<>"),
    ],
)
def test_the_shell_does_not_read_a_value_as_code(shell: str, line: str, printed: str) -> None:
    assert printed_by(shell, line, VALUE) == printed


@pytest.mark.parametrize("value", ["7", "a b"])
def test_a_variable_of_the_shell_can_have_the_name_of_a_value(value: str) -> None:
    words = shell_words("""n={n}; echo "${n}" '${n}'""", ArrayRange.each({"n": [value]}))
    words = tuple(fill(word, 0, [Value("n", value)]) for word in words)
    assert subprocess.check_output(words, text=True) == value + " ${n}\n"


def test_values_work_with_the_syntax_of_bash_and_zsh() -> None:
    assert printed_by("bash", "printf $'\\t'; cat <(cat <<< {})", VALUE) == f"\t{VALUE}\n"
    assert printed_by("zsh", "echo {}", "=ls") == "=ls\n"


@pytest.mark.parametrize(
    ("value", "shell"),
    [(VALUE, "/bin/bash"), ("a[1].txt", "/bin/bash"), ("a[$(id)]", "sh"), ("a[`id`]", "sh")],
)
def test_a_value_that_bash_would_run_in_place_of_a_number_gets_sh(
    value: str, shell: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SHELL", "/bin/bash")
    assert user_shell(Invocation(("run",)), ArrayRange.each(["1", value])) == shell
    assert (value in capsys.readouterr().err) is (shell == "sh")


@pytest.mark.parametrize(
    "line", ["cat <<E\n{}\nE", 'echo "`ls {}`"', "echo \\{}", "echo ${}", "echo $'{}\\n'", "echo $'\\'' {}"]
)
def test_a_syntax_with_other_rules_for_quotes_is_refused(line: str) -> None:
    with pytest.raises(UsageError, match="cannot be put into a command line"):
        shell_words(line, ArrayRange.each([VALUE]))


def test_harmless_values_stay_in_the_command_line() -> None:
    for array in (None, ArrayRange(1, 3), ArrayRange.each(["a.png", "old/b-2.png"])):
        assert shell_words("sort {} | uniq", array) == ("sh", "-c", "sort {} | uniq")


@pytest.mark.parametrize(("value", "printed"), [("$(id) x/a'.b", "<$(id) x><a'>"), (".bashrc", "<.><>")])
def test_each_part_of_a_value_is_one_word(value: str, printed: str) -> None:
    words = shell_words("printf '<%s>' {//} {/.}", ArrayRange.each([value]))
    filled = [fill(word, 0, [Value("", value)]) for word in words]
    assert subprocess.run(filled, capture_output=True, text=True, check=True).stdout == printed

"""A value reaches a command line in quotes as one word, whatever it contains."""

from __future__ import annotations

import subprocess

import pytest

from raftctl.client.models import ArrayRange
from raftctl.commands._shell_values import shell_words
from raftctl.errors import UsageError
from raftd.scheduler.model import Value
from raftd.scheduler.values import fill

VALUE = """it's  "$(echo executed)" `echo too` * \\ {}"""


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
def test_the_shell_does_not_read_a_value_as_code(line: str, printed: str) -> None:
    words = shell_words(line, ArrayRange.each({"n": [7], "": [VALUE]}))
    filled = [fill(word, 0, [Value("n", "7"), Value("", VALUE)]) for word in words]
    assert subprocess.run(filled, capture_output=True, text=True, check=True).stdout == printed


@pytest.mark.parametrize("line", ["cat <<E\n{}\nE", 'echo "`ls {}`"', "echo \\{}", "echo ${}"])
def test_a_syntax_with_other_rules_for_quotes_is_refused(line: str) -> None:
    with pytest.raises(UsageError, match="cannot be put into a command line"):
        shell_words(line, ArrayRange.each([VALUE]))


def test_harmless_values_stay_in_the_command_line() -> None:
    for array in (None, ArrayRange(1, 3), ArrayRange.each(["a.png", "old/b-2.png"])):
        assert shell_words("sort {} | uniq", array) == ("sh", "-c", "sort {} | uniq")

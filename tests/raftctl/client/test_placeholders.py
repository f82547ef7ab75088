"""Which text in braces an array refuses, and which it passes to its tasks."""

from __future__ import annotations

import pytest

from raftctl.client.errors import InvalidRequest
from raftctl.client.models import ArrayRange, Submission
from raftctl.client.wire import submission_to_wire

ARRAY = ArrayRange.each({"": ["a.txt"], "depth": [3], "lr": [1], "point": [0]})

OF_PARALLEL = "{#} {%} {##} {0#} {1} out{1}.txt x_{2} {2} {2.} {1/.} {-1} {..} {/..} {+/} {+.} {%.txt} {/a/b}"
MISSPELT = "{dept} {dpeth}.txt {Depth} {rl} {lr2} {dept.} {depth..} {depth:03d} {./}"


@pytest.mark.parametrize("text", [*OF_PARALLEL.split(), *MISSPELT.split(), "{= s/a{2}/b/ =}", "{ depth }"])
def test_what_looks_like_a_placeholder_is_refused(text: str) -> None:
    for submission in (
        Submission("shell", ("mv", "{}", text), array=ARRAY),
        Submission("shell", ("make", "{}"), outputs=(text,), array=ARRAY),
    ):
        with pytest.raises(InvalidRequest, match="would not be replaced"):
            submission_to_wire(submission)
    assert submission_to_wire(Submission("shell", (text, "{.}"))).args[0] == text, "it has no values"


@pytest.mark.parametrize(
    "text",
    [
        "awk '{print $1}' '{print}' '{n++}' '{lr++}' '/a/{next}'",
        "${HOME} ${1} ${#} ${dept} ${1%.txt} ${f/a/b} {a,b} {1..3} {/usr/bin,/bin} f() { :; }",
        '{"depth": {"lr": 1}} {depth: .x}',
        r"[0-9]{3} [a-z]{1} a{2} \d{1} .{4} (ab){2} a{1,3} a\{1\}",
        "print(f'{name} {x:.2f}', '{0} {1} {:5}'.format(1, 2, 3))",
        "printf '{%s}' %{http_code} {{.Id}} HEAD@{1}",
    ],
)
def test_other_text_in_braces_stays(text: str) -> None:
    message = submission_to_wire(Submission("shell", (text, "{}"), array=ARRAY))
    assert message.args[0] == text


def test_a_part_needs_a_value() -> None:
    named = ArrayRange.each({"file": ["a.txt"]})
    assert submission_to_wire(Submission("shell", ("{file.}",), array=named)).args == ["{file.}"]
    with pytest.raises(InvalidRequest, match="would not be replaced"):
        submission_to_wire(Submission("shell", ("{file}", "{.}"), array=named))

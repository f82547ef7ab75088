"""The values of a sweep: how ``NAME=A,B,C`` is split, and which values are rejected from any source."""

import pytest

from raftctl.client.options.option_parsers import split_parameter
from raftctl.client.submission import Submission
from raftctl.client.submit.validation import validate_submission
from raftd.errors import InvalidRequest, PayloadTooLarge


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("[64,64],[128,128]", ["[64,64]", "[128,128]"]),
        ('(3, 3), {"a": 1, "b": [2,3]},f(a,b)', ["(3, 3)", '{"a": 1, "b": [2,3]}', "f(a,b)"]),
        ("(0,1],(1,2]", ["(0,1]", "(1,2]"]),
        ('0.1, 0.01 , " a ", 1..2', ["0.1", "0.01", " a ", "1", "2"]),
        ('"1-5","[1,2]","a ""b"", c"', ["1-5", "[1,2]", 'a "b", c']),
        ("64 64,128 128", ["64 64", "128 128"]),
        ("1:2,1:4", ["1:2", "1:4"]),
        ("0,1,0,2,3", ["0", "1", "0", "2", "3"]),
        ("0,1", ["0", "1"]),
        ("00,01,02", ["00", "01", "02"]),
        ("it's,5\",o'clock", ["it's", '5"', "o'clock"]),
    ],
)
def test_values_are_split_as_intended(text: str, values: list[str]) -> None:
    assert split_parameter(f"x={text}") == ("x", values)


@pytest.mark.parametrize(
    "value",
    [
        "2024-01",
        "2024-01-02",
        "1e-3",
        "-5",
        "16:9",
        "09:30",
        "../a",
        "a cat",
        "a|b",
        "[64]",
        ":(",
        "gpt-4",
        " ",
    ],
)
def test_ordinary_value_is_literal(value: str) -> None:
    assert split_parameter(f"x={value}") == ("x", [value])


@pytest.mark.parametrize(
    ("text", "spelling"),
    [
        *((text, "x=1..5") for text in ("1-5", "7,1-5", "1:5", "{1..5}", "[1-5]", "1...5", "range(1,6)")),
        ("1-9:2", "x=1..9..2"),
        *(
            (text, "FIRST..LAST")
            for text in ("0.1..0.5", "-2..2", "16..64:16", "0:0.1:1", "1,2,...,9", "a..e")
        ),
        *((text, "FIRST..LAST") for text in ("node[01-04]", "s{1..3}.fq", "$(seq 5)", "linspace(0,1,5)")),
        *((text, "x=1,2,3") for text in ("1 2 3", "1;2;3", "1\n2\n3", "[1,2,3]", "(1 2 3)", "{1,2,3}")),
        ("{1, 2, 3}", "x=1,2,3"),
        ("a.fq b.fq", "x=a.fq,b.fq"),
        ("adam;sgd", "x=adam,sgd"),
        ("r{1,2}.fq", "x=r1.fq,r2.fq"),
        *((text, "x=0.1,0.01") for text in ("0,1;0,01", "0,1,0,01", "0,1, 0,01")),
        ("1,000,10,000", "x=1000,10000"),
        ("1..3 7", "x=1..3,7"),
        ("0.1-0.5", "FIRST..LAST"),
        ("['a','b']", "x=a,b"),
        ("'a b'", "x=a b"),
        ("0,001", "x=0.001"),
        ("'a,b',c", '"A,B"'),
        ("[a,b", '"(A"'),
    ],
)
def test_foreign_list_or_range_shows_our_spelling(text: str, spelling: str) -> None:
    with pytest.raises(InvalidRequest) as error:
        split_parameter(f"x={text}")
    assert spelling in error.value.hint
    assert split_parameter(f'x="{text}"') == ("x", [text])


def validate_line(line: str, outputs: str | tuple[()] = ()) -> None:
    rows = [{"x": "a", "dir": "out/"}, {"x": "", "dir": "in/"}]
    validate_submission(Submission("shell", ["sh", "-c", line], each=rows, outputs=outputs))


@pytest.mark.parametrize(
    "line",
    [
        *(
            "rm -r out/{x}",
            'rm "{x}"/*',
            "rm {x}*",
            "rm *{x}",
            "rm {x}[0-9]",
            "rm -r {dir}{x}",
            "rm -r a/{x/.}",
        ),
        *("cd {x} && make", "true;cd -P '{x}'", "(pushd {x})", "cd {x}>/dev/null"),
    ],
)
def test_empty_value_must_not_select_other_files(line: str) -> None:
    with pytest.raises(InvalidRequest, match=r"\{x.*is empty"):
        validate_line(line)


@pytest.mark.parametrize(
    "line",
    ["echo [{x}] {x} --y={x}", "cp a out/b{x}.txt", "cd run{x}", "cd {dir} && abcd {x}", "v={x}; ls a/$v"],
)
def test_empty_value_is_ordinary_elsewhere(line: str) -> None:
    validate_line(line, outputs="{x}")


def test_empty_value_is_rejected_in_file_options() -> None:
    with pytest.raises(InvalidRequest, match="is empty"):
        validate_line("true", outputs="out/{x}")


def test_oversized_sweep_is_rejected_before_it_is_sent() -> None:
    with pytest.raises(PayloadTooLarge, match="4 MB"):
        validate_submission(Submission("noop", ["{}"], each=["a" * 10_000] * 401))

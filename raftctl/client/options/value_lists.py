"""The syntax of a sweep parameter's values, as in ``--each lr=0.1,0.01``.

Text that is plainly another tool's list or range is rejected, because it would silently become a single value.
"""

import re
import shlex
from collections.abc import Callable, Sequence
from typing import NoReturn

from raftctl.base.csv_cells import QUOTED, is_quoted, quote, unquote
from raftd.errors import InvalidRequest

MAX_LISTED_VALUES = 1_000_000
"""Bounds the client's memory use for index lists and ranges such as ``1..10``. The cluster's own limit is lower."""

GlobExpander = Callable[[str], Sequence[str]]
"""Returns the files that match a sweep value, or nothing if it is not a pattern."""

_RANGE = r"([0-9]{1,18})\.\.([0-9]{1,18})(?:\.\.([0-9]{1,18}))?"
_NUMBER = r"[-+]?(?:\d+(?:\.\d+)?|\.\d+)(?:[eE][-+]?\d+)?"
_FOREIGN_RANGE = rf"""(?x)
      [\[({{]? {_NUMBER} \s* (\.\.[.=<]?|…|\ to\ ) \s* {_NUMBER} ((\.\.|:){_NUMBER})? [\])}}]?  # 0.1..0.5  1...5
    | {{? [a-zA-Z]\.\.[a-zA-Z] }}? | \.\.\. | …                                             # a..e  1,2,...,9
    | .* {{ -?\d+\.\.-?\d+ (\.\.\d+)? }} .* | [\w./-]* \[ \d+[-:]\d+ ([-:,]\d+)* \] [\w./-]*   # a{{1..5}}  n[1-5]
    | (np\.|numpy\.)? (a?range|linspace|logspace|seq|choice|c) \(.*\) | (\$\(|`)? seq\ -?\d.*
    """
_INTERVAL = r"(?a)(\d{1,18}) ?[-\u2013] ?(\d{1,18})(?::(\d+))?(?:%\d+)?"
"""Slurm's ``1-9:2``. If it descends, it is something else, such as a month."""

_DECIMAL_COMMAS = r"-?\d+,\d+(([;| ]+|, )-?\d+,\d+)+|(0,\d*[1-9],)+0,\d*[1-9]|(.*,)?-?0,0\d*[1-9](,.*)?"
_OTHER_QUOTES = r"(^|,)\s*['\u2018\u201c][^'\u2019\u201d]*,[^'\u2019\u201d]*['\u2019\u201d]\s*(,|$)"
_SEPARATORS = r"[\s;|\uff0c\u3001]+"
_FILE_NAME = r"[\w./-]+\.[a-zA-Z]\w{0,4}"


def split_values(name: str, text: str, expand_glob: GlobExpander) -> list[str]:
    """Split text at commas outside quotes and brackets, and expand ranges and globs.

    ``1..10`` is an inclusive range, and ``001..100`` a zero-padded one. Whitespace around a value is dropped. Double
    quotes, as in CSV, make a value literal.

    Raises:
        InvalidRequest: the text is malformed or ambiguous.
    """
    if not text:
        raise InvalidRequest(f"parameter {name} has no values", f"{name}=A,B,C")
    fields = [field.strip() or field for field in _split_fields(name, text)]
    if '"' not in text:
        _reject_localized_numbers(name, text)
    _reject_intervals(name, fields)
    values: list[str] = []
    for field in fields:
        if is_quoted(field):
            values.append(unquote(field))
        elif expanded := expand_glob(field) or _expand_range(field):
            values += expanded
        else:
            _reject_foreign_syntax(name, field, is_alone=len(fields) == 1)
            values.append(field)
    return values


def _split_fields(name: str, text: str) -> list[str]:
    fields, start, depth = [], 0, 0
    for token in re.finditer(rf"(?<![^,])\s*{QUOTED}|[][(){{}},]", text):
        depth = max(0, depth + (token[0] in "[({") - (token[0] in "])}"))
        if token[0] == "," and not depth:
            fields.append(text[start : token.start()])
            start = token.end()
    if depth and "," in text[start:]:
        raise InvalidRequest(f"{name}={text} has an unclosed bracket", f"""quote it: '{name}="(A",B'""")
    if re.search(_OTHER_QUOTES, text) and not re.search(r'["[({]', text):
        raise InvalidRequest(f'{name}={text}: only " protects a comma', f"""'{name}="A,B",C'""")
    return [*fields, text[start:]]


def _expand_range(field: str) -> Sequence[str]:
    """Expand a range such as ``1..10`` or ``16..64..16``, as Bash does. Return nothing for other text."""
    match = re.fullmatch(_RANGE, field)
    if match is None:
        return ()
    first, last, step = int(match[1]), int(match[2]), int(match[3] or 1) or 1
    if not first <= last < first + MAX_LISTED_VALUES * step:
        raise InvalidRequest(
            f"invalid range {field}: expected 1 to {MAX_LISTED_VALUES} ascending numbers, as in 1..10"
        )
    padded = any(len(bound) > 1 and bound.startswith("0") for bound in match.group(1, 2))
    width = max(len(match[1]), len(match[2])) if padded else 0
    return [f"{number:0{width}}" for number in range(first, last + 1, step)]


def _reject_localized_numbers(name: str, text: str) -> None:
    """Reject commas that are plainly part of a number: ``0,1;0,5``, ``0,01`` or ``1,000``."""
    if re.fullmatch(_DECIMAL_COMMAS, text.strip()):
        numbers = [number.replace(",", ".") for number in re.findall(r"-?\d+,\d+|-?[\d.]+", text)]
        _reject(name, text, "seems to have decimal commas", ",".join(numbers))
    if re.search(r"(^|[,; ])[1-9]\d{0,2},000($|[,; ])", text):
        _reject(name, text, "seems to have thousands separators", text.replace(",000", "000"))


def _reject_intervals(name: str, fields: Sequence[str]) -> None:
    """Reject a list of indexes as ``--array`` spells it: ``1-3,7``."""
    matches = [re.fullmatch(_INTERVAL, field) for field in fields if not field.isdecimal()]
    intervals = [match for match in matches if match and int(match[1]) < int(match[2])]
    if intervals and len(intervals) == len(matches):
        spelling = "..".join(filter(None, intervals[0].groups()))
        _reject(name, intervals[0][0], "looks like a range", spelling)


def _reject_foreign_syntax(name: str, field: str, *, is_alone: bool) -> None:
    """Reject an unquoted field that stands for several values.

    ``[64,64]``, ``64 64`` and ``1:2`` are ordinary values beside others, but a list or a range on their own.
    """
    if field.startswith('"'):
        raise InvalidRequest(f"{name}={field} has a stray quote", shlex.quote(f"{name}={quote(field)}"))
    if re.fullmatch(r"'[^']*'|\u2018.*\u2019|\u201c.*\u201d", field):
        _reject(name, field, "would keep its quotes", field[1:-1])
    if re.fullmatch(_FOREIGN_RANGE, field) or (is_alone and _is_slice(field)):
        _reject(name, field, "looks like a range", _suggest_range(field))
    if items := _split_foreign_list(field, is_alone=is_alone):
        _reject(name, field, "looks like a list", ",".join(items))


def _split_foreign_list(field: str, *, is_alone: bool) -> list[str]:
    """Return the items of a list in another syntax, or nothing."""
    if braces := re.fullmatch(r"([\w./-]*)\{([\w./-]*(?:,[\w./-]*)+)\}([\w./-]*)", field):  # r{1,2}.fq
        return [braces[1] + item + braces[3] for item in braces[2].split(",")]
    if "\n" in field:  # "$(ls)"
        return field.splitlines()
    if not is_alone:
        return []
    if re.fullmatch(
        r"\[[^][]*,[^][]*\]|\([^()]*,[^()]*\)|\{[\w.+-]+(, *[\w.+-]+)+\}|\[\[.*\]\]", field
    ):  # ['a','b']
        return re.split(", *", field[1:-1].replace("'", ""))
    items = re.split(_SEPARATORS, field.strip("[]() "))
    # Words with spaces or bars between them are ordinary: a prompt, or a regular expression.
    item = (
        rf"{_NUMBER}|{_RANGE}|{_FILE_NAME}" if re.search(r"(?<![;\uff0c\u3001])[\s|]", field) else r"[\w.+-]+"
    )
    return items if len(items) > 1 and all(re.fullmatch(item, text) for text in items) else []


def _is_slice(field: str) -> bool:
    """Return whether a field is an ascending range such as ``0:10:2``, ``0:0.1:1`` or ``0.1-0.5``."""
    numbers = field.split("-" if re.fullmatch(r"\d+\.\d+-\d+\.\d+", field) else ":")
    are_numbers = all(re.fullmatch(rf"(?!0\d){_NUMBER}", number) for number in numbers)  # not 09:30
    return are_numbers and len(numbers) in (2, 3) and float(numbers[0]) < max(map(float, numbers[1:]))


def _suggest_range(field: str) -> str:
    """Return our spelling of a range. Tools disagree on steps and open ends, so only the plain forms are converted."""
    if match := re.fullmatch(r"[\[({]?(\d+) *(?:\.\.\.?|\.\.=|…|to|[-:]) *(\d+)[\])}]?", field):
        return f"{match[1]}..{match[2]}"
    if match := re.fullmatch(r"range\((?:(\d{1,18}), *)?([1-9]\d{0,17})\)", field):
        return f"{match[1] or 0}..{int(match[2]) - 1}"
    return "A,B,C or FIRST..LAST..STEP in whole numbers"


def _reject(name: str, text: str, problem: str, spelling: str) -> NoReturn:
    literal = shlex.quote(f"{name}={quote(text)}")
    raise InvalidRequest(
        f"{name}={text[:200]!r} {problem}", f"{name}={spelling[:200]}; as one value: {literal[:200]}"
    )

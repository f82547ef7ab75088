"""Parsing of the job array options: ``--array``, ``--each``, ``--each-line`` and ``--each-row``."""

import csv
import glob
import os
import re
from collections.abc import Collection, Iterable, Sequence

from raftctl.base.hints import prog
from raftctl.base.text import pluralize
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import notify
from raftctl.client.blobs.files import glob_paths
from raftctl.client.placeholders import find_placeholders, validate_templates
from raftctl.commands.submit.csv_rows import read_table
from raftctl.commands.submit.option_values import parse_array, read_input
from raftctl.commands.submit.task_options import TaskOptions
from raftctl.errors import UsageError
from raftd.spec.arrays import ArrayRange

_NAME_PATTERN = r"\w[\w.-]*"
_RANGE_PATTERN = r"(?a)(\d{1,18})\.\.(\d{1,18})"
_MAX_RANGE_SIZE = 1_000_000
"""Caps ranges such as ``1..10`` to bound raftctl's memory use. The cluster's own limit is lower."""
_BYTE_ORDER_MARK = b"\xef\xbb\xbf"


def build_array(options: GlobalOptions, task_options: TaskOptions, args: Sequence[str]) -> ArrayRange | None:
    """Build the job array that the options describe, or return None for a single task.

    Raises:
        UsageError: an option is invalid, options conflict, or a parameter is never used.
    """
    if [*task_options.value_files, task_options.stdin].count("-") > 1:
        raise UsageError(
            "only one of --each-line, --each-row and --stdin can read standard input", "--each-line FILE"
        )
    files = (*(task_options.inputs or ()), *(task_options.outputs or ()))
    templates = (*args, *files, task_options.stdout, task_options.stderr)
    all_templates = (*templates, task_options.into)
    values: dict[str, Sequence[str]] = {}
    if task_options.each_line is not None:
        values[""] = _read_lines(options, task_options)
    elif task_options.null:
        raise UsageError("--null requires --each-line", f"find . -print0 | {prog()} run -0 --each-line - ...")
    for text in task_options.each or ():
        name, each_values = parse_each(text)
        if name in values:
            raise UsageError(f"--each {name} is given twice", f"--each {name}=A,B,C")
        values[name] = each_values
    table: dict[str, Sequence[str]] = {}
    header: tuple[str, ...] = ()
    if task_options.each_row is not None:
        header, table = read_table(options, task_options.each_row, all_templates, tuple(values))
    values = table | values
    if values and task_options.array is not None:
        raise UsageError("--array cannot be used with --each, --each-line or --each-row", "--each n=0..9")
    if values or task_options.array is not None:
        if not task_options.literal_braces:  # the SDK cannot validate --into or local --in paths
            validate_templates(
                args,
                all_templates[len(args) :],
                (*header, *values),
                env=[text.partition("=")[0] for text in task_options.env or ()],
                inherit_env=task_options.inherit_env or (),
                cwd=task_options.cwd or "",
            )
        _check_placeholders(task_options, templates, tuple(values), table)
    if values and "" not in values and any("{}" in arg for arg in args):  # e.g. `find {dir} -exec rm {} +`
        notify(options, "note: {} expands to the array index; for a literal one: --each 'text={}' and {text}")
    max_failures = task_options.max_failures or 0
    if not values:
        _warn_single_index(options, task_options.array)
        return parse_array(task_options.array, max_failures, task_options.max_running)
    return ArrayRange.each(
        values, zipped=table, max_failures=max_failures, max_running=task_options.max_running
    )


def parse_each(text: str) -> tuple[str, Sequence[str]]:
    """Parse ``lr=0.1,0.01`` into a parameter name and its values.

    ``1..10`` expands to an inclusive range, and ``001..100`` to a zero-padded one. Values that contain commas are
    double-quoted, as in CSV. Unquoted globs such as ``*.bam`` expand to file names.
    """
    name, equals, raw_values = text.partition("=")
    if not equals or not re.fullmatch(_NAME_PATTERN, name):
        raise UsageError(f"invalid --each {text!r}: expected NAME=A,B,C", "--each lr=0.1,0.01")
    if not raw_values:
        raise UsageError(f"--each {text} has no values", f"--each {name}=A,B,C")
    try:
        [values] = csv.reader([raw_values], strict=True)
    except csv.Error as error:
        raise UsageError(f"--each {text}: {error}", f"""quote commas: --each '{name}="A,B",C'""") from None
    quoted = {field[1:-1].replace('""', '"') for field in re.findall(r'"(?:[^"]|"")*"', raw_values)}
    return name, [
        item
        for value in values
        for item in (value not in quoted and _expand_glob(name, value)) or _expand_range(value)
    ]


def _expand_glob(name: str, pattern: str) -> list[str]:
    """Return the matching paths. Only a ``*`` requires a match, since ``?`` and ``[`` also occur in URLs."""
    is_pattern = glob.has_magic(pattern) and "\0" not in pattern
    paths = glob_paths(os.path.expanduser(pattern)) if is_pattern else []
    if "*" in pattern and not paths:
        raise UsageError(
            f"--each {name}: no file matches {pattern!r}",
            f"""for a literal value: --each '{name}="{pattern}"'""",
        )
    return [f"./{name}" if name[0] == "-" else name for name in paths]  # must not parse as an option


def _expand_range(value: str) -> Iterable[str]:
    """Expand a range such as ``1..10``. Any other value expands to itself."""
    match = re.fullmatch(_RANGE_PATTERN, value)
    if match is None:
        return (value,)
    first, last = int(match[1]), int(match[2])
    if not first <= last < first + _MAX_RANGE_SIZE:
        raise UsageError(
            f"invalid range {value}: expected 1 to {_MAX_RANGE_SIZE} ascending numbers, as in 1..10"
        )
    padded = any(len(bound) > 1 and bound.startswith("0") for bound in match.groups())
    width = len(match[2]) if padded else 0
    return [f"{number:0{width}}" for number in range(first, last + 1)]


def _read_lines(options: GlobalOptions, task_options: TaskOptions) -> Sequence[str]:
    path = task_options.each_line or ""
    lines, empty_count = split_lines(read_input(path, options.explicit_timeout_s), null=task_options.null)
    if not lines:
        raise UsageError(f"--each-line: {'standard input' if path == '-' else path} has no lines")
    if not task_options.null and any("\r" in line for line in lines):
        notify(options, "note: --each-line values contain carriage returns; only a newline ends a line")
    if empty_count:
        notify(options, f"note: skipped {pluralize(empty_count, 'empty line')}")
    return lines


def split_lines(data: bytes, *, null: bool = False) -> tuple[list[str], int]:
    """Return the non-empty lines, without terminators, and the number of empty lines skipped.

    With `null`, lines are NUL-terminated, as from ``find -print0``, and may contain any other byte.
    """
    parts = data.split(b"\0") if null else data.removeprefix(_BYTE_ORDER_MARK).split(b"\n")
    if not parts[-1]:
        parts.pop()  # trailing terminator
    if not null:
        parts = [part.removesuffix(b"\r") for part in parts]
    lines = [os.fsdecode(part) for part in parts if part]
    return lines, len(parts) - len(lines)


def _check_placeholders(
    task_options: TaskOptions, templates: Sequence[str], names: tuple[str, ...], columns: Collection[str]
) -> None:
    """Reject unused parameters, and placeholders in options that do not expand them.

    `columns` are the parameters from a CSV file, of which the command needs to use only one.
    """
    env, cwd, stdin = task_options.env or (), task_options.cwd or "", task_options.stdin or ""
    for option, values in (("--env", env), ("--cwd", [cwd]), ("--stdin", [stdin])):
        if placeholder := next(iter(find_placeholders(values, names)), None):
            raise UsageError(
                f"{placeholder} is not expanded in {option}, only in the command, --in, --out, --stdout and --stderr",
                f"env NAME={placeholder} PROGRAM ..."
                if option == "--env"
                else f"sh -c '... {placeholder} ...'",
            )
    used_names = {name for name, _ in find_placeholders(templates, names).values()}
    if used_names.intersection(columns):
        used_names.update(columns)
    if unused := [f"{{{name}}}" for name in names if name not in used_names]:
        raise UsageError(
            f"{unused[0]} is unused, so tasks would be identical", f"add {unused[0]} to the command"
        )


def _warn_single_index(options: GlobalOptions, array: str | None) -> None:
    """Warn that ``--array 3`` creates one task, not three."""
    if array is not None and array.isdecimal() and int(array) > 1:
        last = int(array) - 1
        notify(options, f"note: this is one task, with index {array}; for {array} tasks: --array 0-{last}")

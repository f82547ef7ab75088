"""Rejects submissions that are probably mistakes. Each option's own value is checked when it is parsed."""

from __future__ import annotations

import reprlib
from collections.abc import Iterable

from raftctl.base.identifiers import MAX_RANGE, is_selector
from raftctl.client.options.placeholders import (
    reject_path_traversal,
    reject_placeholders,
    reject_unused_parameters,
    validate_log_path,
    validate_separators,
    validate_templates,
)
from raftctl.client.options.value_checks import reject_empty_paths, validate_size
from raftctl.client.submission import OPTIONS, Submission, get_array
from raftd.errors import InvalidRequest
from raftd.spec.arrays import ArrayRange
from raftd.spec.placeholders import fill


def validate_submission(submission: Submission) -> None:
    """Raise InvalidRequest for a name or placeholder that the cluster would accept, but that is probably a mistake."""
    array, name = get_array(submission), submission.name
    if submission.each:
        validate_size(submission.each)
        reject_empty_paths((*submission.args, *path_templates(submission)), submission.each)
    if name:
        validate_name(name, array)
    if not submission.literal_braces:
        validate_separators(submission.args)
        if array is not None:
            validate_templates(
                submission.args,
                (*path_templates(submission), name),
                array.names,
                env=submission.env,
                inherit_env=submission.inherit_env,
            )
            reject_placeholders("env", list(submission.env.values()), array.names)
            reject_placeholders("cwd", [submission.cwd], array.names)
        if submission.stdout or submission.stderr:
            validate_log_path("stdout", submission.stdout, array)
            validate_log_path("stderr", submission.stderr, array)
    if submission.each and not submission.files:  # a parameter may have selected each task's files
        reject_unused_parameters((*submission.args, *path_templates(submission)), submission.each)
    if array is not None:
        reject_path_traversal("stdout", submission.stdout, array)
        reject_path_traversal("stderr", submission.stderr, array)


def path_templates(submission: Submission) -> tuple[str, ...]:
    """Return the file names in which a job array expands placeholders."""
    return *submission.outputs, *submission.inputs, submission.stdout, submission.stderr


def validate_name(name: str, array: ArrayRange | None = None) -> None:
    """Raise InvalidRequest if commands would parse the name of new work as a selector, and so act on other work.

    Listings show a name with its placeholders replaced, so that form is validated too, for the first `MAX_RANGE` tasks.
    """
    titles = [name]
    if array is not None and "{" in name:
        indexes = map(array.index_at, range(min(array.size, MAX_RANGE)))
        titles = [fill(name, index, array.values_at(index)) for index in indexes]
    if selector := next(filter(is_selector, titles), None):
        raise InvalidRequest(
            f"invalid name {selector!r}: reserved for ids, ranges and keywords",
            f"another name, such as 'run-{name}'",
        )


def submission_type_error(value: object, /, *args: object, **kwargs: object) -> TypeError:
    """Return the error for ``submit(value, *args)`` with anything but one `Submission`, suggesting the right call."""
    if callable(value):
        return TypeError(f"submit does not call functions; try: {_format_call(value, args, kwargs)}")
    if isinstance(value, str) and " " in value:
        value = ["sh", "-c", value]
    if isinstance(value, list | tuple) and all(isinstance(item, str) for item in value):
        example = f"Submission('shell', {value!r})"
        return TypeError(
            f"submit requires a Submission, which also takes the options; try: submit({example})"
        )
    if isinstance(value, str):
        example = f"Submission({value!r}{f', {reprlib.repr(args)}' if args else ''})"
        return TypeError(f"submit requires a Submission, not a kind name; try: submit({example})")
    return TypeError(
        "submit requires one Submission or Graph; try: submit(Submission('shell', ['ls'], cpus=2))"
    )


def _format_call(fn: object, args: Iterable[object], kwargs: dict[str, object]) -> str:
    """Rewrite Dask's ``submit(fn, *args, **kwargs)``, whose keywords mix task options with function arguments."""
    arguments = [getattr(fn, "__name__", reprlib.repr(fn)), *map(reprlib.repr, args)]
    options = []
    for name, value in kwargs.items():
        text = repr(value) if isinstance(value, int | float) else "..."  # other values may be secrets
        if name in OPTIONS and OPTIONS[name].for_calls:
            options.append(f"{name}={text}")
        else:
            arguments.append(f"{name}={text}")
    prefix = f"with_options({', '.join(options)})." if options else ""
    return f"{prefix}call({', '.join(arguments)})"

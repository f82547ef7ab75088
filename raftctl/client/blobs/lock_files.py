"""Detects a uv lock file that is older than its project's dependencies. Nodes would install the old ones.

A lock file records the requirements that it was resolved from, so this needs neither uv nor an index. Environment
markers are not compared, because uv rewrites them.
"""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from raftd.base.paths import is_file
from raftd.environment.projects import normalize_name
from raftd.errors import InvalidRequest

_Table = Mapping[str, Any]

_REQUIREMENT = re.compile(r"\s*([\w.-]*)\s*(?:\[([^\]]*)\])?\s*(?:@\s*(\S+))?([^;]*)")
"""Captures the name, extras, URL and version specifier."""

_LOCATION_KEYS = ("directory", "editable", "git", "path", "url", "virtual")
_CONDITION_KEYS = {"extra", "group", "marker"}

_FALSE_MARKER = "python_version < '0'"
"""What uv makes of a contradictory marker. It does not say which extra the requirement is in."""

_SPELLINGS = {"alpha": "a", "beta": "b", "c": "rc", "pre": "rc", "preview": "rc", "r": "post", "rev": "post"}


def validate_script_lock(script: Path, metadata: _Table) -> None:
    """Raise InvalidRequest if a script's lock file, if any, does not match its inline metadata."""
    lock, hint = Path(f"{script}.lock"), f"uv lock --script {shlex.quote(str(script))}"
    if is_file(lock):
        locked = _read_toml(lock, hint).get("manifest", {}).get("requirements", ())
        if difference := _compare(metadata.get("dependencies", ()), locked, _get_sources(metadata)):
            raise InvalidRequest(f"{lock} is outdated: {difference}", hint)


def validate_project_lock(project: Path) -> None:
    """Raise InvalidRequest if ``uv.lock`` does not match the ``pyproject.toml`` of the project or a local package."""
    path = project / "uv.lock"
    hint = "uv lock" if project.resolve() == Path.cwd() else f"uv lock --project {shlex.quote(str(project))}"
    lock = _read_toml(path, hint)
    try:
        differences = [*_iter_differences(project, lock)]
    except (AttributeError, KeyError, TypeError, RecursionError):
        raise InvalidRequest(f"{path} or a pyproject.toml has an unexpected structure", hint) from None
    if difference := next(filter(None, differences), ""):
        raise InvalidRequest(f"{path} is outdated: {difference}", hint)


def _iter_differences(project: Path, lock: _Table) -> Iterator[str]:
    """Compare each list of requirements, and yield its difference or ""."""
    if not is_file(file := project / "pyproject.toml"):
        return
    root = _read_toml(file, "correct it")
    settings = root.get("tool", {}).get("uv", {})
    # The root's sources also apply to workspace members, but not to other local packages. A list is not compared.
    inherited: _Table = {name: [] for name in _get_sources(root)}
    for kind in ("override", "constraint"):
        declared = [text for text in settings.get(f"{kind}-dependencies", ()) if isinstance(text, str)]
        if declared:  # otherwise, the lock file's may come from uv.toml
            yield _compare(declared, lock.get("manifest", {}).get(f"{kind}s", ()), inherited)
    for package in lock.get("package", ()):
        for kind, directory in package.get("source", {}).items():
            file = project / str(directory) / "pyproject.toml"
            if kind in ("editable", "directory", "virtual") and is_file(file):
                pyproject = _read_toml(file, "correct it")
                own = {} if settings.get("no-sources") else _get_sources(pyproject)
                yield from _compare_package(pyproject, package, {**inherited, package["name"]: [], **own})


def _compare_package(pyproject: _Table, package: _Table, sources: _Table) -> Iterator[str]:
    """Compare a local package's dependencies, extras and groups with its entry in the lock file."""
    project, metadata = pyproject.get("project"), package.get("metadata", {})
    if project is None or ("dependencies" in package and not metadata):  # Poetry's tables, or an early uv
        return
    if {"dependencies", "optional-dependencies"}.isdisjoint(project.get("dynamic", ())):
        declared = {"": project.get("dependencies", ()), **project.get("optional-dependencies", {})}
        entries = metadata.get("requires-dist", ())
        unused = {entry["name"] for entry in entries if entry.get("marker") == _FALSE_MARKER}
        entries = [entry for entry in entries if entry["name"] not in unused]
        for extra, requirements in declared.items():
            locked = [entry for entry in entries if normalize_name(extra) in _parse_extras(entry)]
            # uv may replace a reference to the package's own extras with their requirements.
            if all(_parse_name(text) != package["name"] for text in requirements):
                yield _compare(
                    [text for text in requirements if _parse_name(text) not in unused], locked, sources
                )
    groups = {
        normalize_name(name): list(items) for name, items in pyproject.get("dependency-groups", {}).items()
    }
    legacy = pyproject.get("tool", {}).get("uv", {}).get("dev-dependencies", ())
    for name, locked in metadata.get("requires-dev", {}).items():
        if name in groups:
            yield _compare(
                [*_expand_group(groups, name), *(legacy if name == "dev" else ())], locked, sources
            )


def _parse_extras(entry: _Table) -> list[str]:
    """Return the extras that need a locked requirement, or just "" if it is always needed."""
    return re.findall(r"extra == '([^']+)'", entry.get("marker", "")) or [""]


def _expand_group(groups: Mapping[str, Sequence[Any]], name: str) -> Iterator[str]:
    for item in groups[normalize_name(name)]:
        yield from [item] if isinstance(item, str) else _expand_group(groups, item["include-group"])


def _compare(declared: Sequence[str], locked: Sequence[_Table], sources: _Table) -> str:
    """Describe the first requirement that was added, changed or removed after locking, or return ""."""
    for text in declared:
        name = _parse_name(text)
        if not any(entry["name"] == name and _matches(text, entry, sources.get(name)) for entry in locked):
            return f"it does not have {text!r}" + (" from its source" if sources.get(name) else "")
    removed = {entry["name"] for entry in locked}.difference(map(_parse_name, declared))
    return f"it still has {min(removed)!r}" if removed else ""


def _matches(requirement: str, entry: _Table, source: Any) -> bool:
    """Return whether a lock file's entry was made from a requirement, and its value in ``[tool.uv.sources]``."""
    _, extras, url, specifier = _REQUIREMENT.findall(requirement)[0]
    if set(map(normalize_name, re.findall(r"[\w.-]+", extras))) != set(entry.get("extras", ())):
        return False
    # An entry with a location has no version specifier.
    location = next((entry[key] for key in _LOCATION_KEYS if key in entry), None)
    if location is None and _parse_bounds(entry.get("specifier", "")) != _parse_bounds(specifier):
        return False
    if source is None:
        source = {"url": url} if url else {}
    if isinstance(source, list) or not _CONDITION_KEYS.isdisjoint(source):  # it may not apply to this entry
        return True
    if not source or "index" in source:
        return location is None and (not source or "index" in entry)
    return location is not None and _identify_source(source) <= set(_split_location(location))


def _identify_source(source: _Table) -> set[str]:
    """Return the components of a source's location that uv records unchanged. It rewrites the others."""
    url = source.get("git") or source.get("url", "")
    path = url if url.startswith("file:") else source.get("path", "")
    components = _split_location(path)[-1:] if path else _split_location(urlsplit(url).path)
    for key in ("rev", "tag", "branch"):
        components += _split_location(source.get(key, ""))
    return {component for component in components if "$" not in component}  # uv expands variables


def _split_location(location: str) -> list[str]:
    """Split a path or URL into its directories, file name and git revision."""
    components = (text.removesuffix(".git") for text in re.split(r"[/?&#=@]", unquote(location).lower()))
    return [component for component in components if component.strip(".")]


def _parse_name(requirement: str) -> str:
    return normalize_name(_REQUIREMENT.findall(requirement)[0][0])


def _parse_bounds(specifier: str) -> set[tuple[str, ...]]:
    """Return the clauses of a version specifier, in a form that uv's normalization (PEP 440) preserves."""
    bounds = set()
    for operator, release, rest in re.findall(r"([<>=!~]+)\s*v?(\d+(?:[.!]\d+)*)([^,)]*)", specifier.lower()):
        parts = re.findall(r"[a-z]+|\d+|\*", re.sub(r"^-(?=\d)", "post", rest))
        suffix = (_SPELLINGS.get(part, part.lstrip("0")) for part in parts)
        is_prefix = operator == "~=" or "*" in rest  # trailing zeros then narrow the range
        numbers = release if is_prefix else re.sub(r"(\.0+)+$", "", release)
        bounds.add((operator, re.sub(r"\b0+(?=\d)", "", numbers), *filter(None, suffix)))
    return bounds


def _get_sources(table: _Table) -> _Table:
    sources = table.get("tool", {}).get("uv", {}).get("sources", {})
    return {normalize_name(name): source for name, source in sources.items()}


def _read_toml(path: Path, hint: str) -> _Table:
    try:
        return tomllib.loads(path.read_text("utf-8-sig"))
    except ValueError as error:
        raise InvalidRequest(f"{path} is not valid TOML: {error}", hint) from None

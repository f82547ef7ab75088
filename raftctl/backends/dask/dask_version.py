"""Verifies that the installed Dask still has the private names by which its graphs are recognized.

Dask is not a dependency that could have an upper bound. If a release renamed a writer, the checks in `dask_graph` and
`dask_paths` would pass without having seen it.
"""

import sys
from pkgutil import resolve_name

from raftd.errors import InvalidArguments

MIN_YEAR = 2025
"""Dask has calendar versions. Earlier ones represent tasks differently."""

LATEST_TESTED = "2026.11.0"

_PRIVATE_NAMES = {
    "dask": (
        "_task_spec:Alias",  # not in dask.task_spec in 2025.1
        "_task_spec:_execute_subgraph",
        "_task_spec:convert_legacy_graph",
        "_task_spec:cull",
        "utils:apply",
    ),
    "dask.array": ("core:load_store_chunk",),
    "dask.bag": (
        "avro:_write_avro_part",
        "chunk:groupby_tasks_group_hash",
        "core:_to_textfiles_chunk",
        "core:collect",
        "core:map_chunk",
    ),
    "dask.dataframe": (
        "io.csv:_write_csv",
        "io.hdf:_pd_to_hdf",
        "io.json:write_json_partition",
        "io.parquet.core:ToParquetFunctionWrapper",
        "shuffle:collect",
    ),
    "dask.dataframe.io.parquet": ("arrow:ArrowDatasetEngine.write_metadata",),
}
"""By package. A graph can use only the packages that the program has imported."""


def validate_version() -> None:
    """Raise `InvalidArguments` unless this Dask's graphs can be checked."""
    from dask import __version__ as version

    problem = "its graphs cannot be checked for operations that lose data on a cluster"
    year = version.partition(".")[0]
    if year.isdecimal() and int(year) < MIN_YEAR:
        raise InvalidArguments(
            f"Dask {version} is too old: {problem}", f"pip install 'dask>={MIN_YEAR}', here and on the nodes"
        )
    packages = _PRIVATE_NAMES.keys() & sys.modules.keys()
    for name in sorted(f"{package}.{name}" for package in packages for name in _PRIVATE_NAMES[package]):
        if not _is_defined(name):
            raise InvalidArguments(
                f"Dask {version} does not define {name}, so {problem}",
                f"upgrade raft-scheduler, or pip install 'dask<={LATEST_TESTED}', here and on the nodes",
            )


def _is_defined(name: str) -> bool:
    """Return whether ``MODULE:NAME`` exists, and is not merely an alias of something that has moved."""
    try:
        value = resolve_name(name)
        return f"{value.__module__}:{value.__qualname__}" == name
    except (ImportError, AttributeError):
        return False

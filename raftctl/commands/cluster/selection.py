"""How creating or deleting a cluster changes which one commands use."""

from collections.abc import Iterator
from contextlib import contextmanager

from raftctl.base.failures import format_os_error
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import notify
from raftctl.discovery import defaults
from raftctl.discovery.cluster_files import ClusterDirectory, cluster_names
from raftctl.discovery.find import default_cluster
from raftctl.discovery.target import DEFAULT_CLUSTER, Target


def cluster_in_use() -> str | None:
    """Return the existing local cluster that a command without ``-c`` uses, if any."""
    return name if Target().is_local and (name := default_cluster()) in cluster_names() else None


@contextmanager
def report_selection_change(options: GlobalOptions) -> Iterator[None]:
    """Print a note if the block changes the cluster in use. A failed ``cluster up`` may leave a cluster behind, too."""
    before = cluster_in_use()
    try:
        yield
    finally:
        if Target().is_default and (after := cluster_in_use()) != before:
            if before in cluster_names():
                change = f"now use {after} instead of {before}" if after else f"no longer use {before}"
                notify(options, f"note: commands without -c {change}")
                notify(options, f"to keep using {before}: raftctl cluster use {before}")
            elif after not in (None, DEFAULT_CLUSTER):
                notify(options, f"note: commands now use {after}, because it is the only cluster")
                notify(options, f"to keep using it when there are more: raftctl cluster use {after}")


@contextmanager
def clear_if_deleted(options: GlobalOptions, directory: ClusterDirectory) -> Iterator[None]:
    """Undo ``cluster use`` if it names a cluster that is gone after the block. ``--purge`` can delete it and fail."""
    try:
        yield
    finally:
        if defaults.read_file().get("cluster") == directory.name and not directory.has_files():
            try:
                defaults.write_setting("cluster", "")
            except OSError as error:
                notify(options, f"warning: {directory.name} stays selected: {format_os_error(error)}")

"""Decides whether ``--install`` may change an existing cluster's version, before anything is installed."""

import asyncio
from collections.abc import Collection
from contextlib import closing, suppress

from raftctl.api.task_client import TaskClient
from raftctl.base.hints import prog
from raftctl.cluster import readiness, ssh
from raftctl.cluster.hosts import SshBackend
from raftctl.cluster.install.bundle import PYTHON
from raftctl.cluster.membership import SLOW_PROBE_TIMEOUT_S
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord
from raftctl.discovery.local_endpoints import build_endpoints
from raftd import __version__
from raftd.base.formats import FORMAT, version_key
from raftd.errors import Rejected


async def check(directory: ClusterDirectory, record: ClusterRecord, *, confirmed: bool) -> list[str]:
    """Apply `check_change` to a cluster, which need not be running, and return the notes for the user."""
    async with TaskClient(build_endpoints(directory, record)) as client:
        infos = (await readiness.probe_nodes(client, record.nodes, SLOW_PROBE_TIMEOUT_S)).values()
    versions, pythons = {info.version for info in infos}, set()

    async def query(backend: SshBackend, name: str) -> None:
        with suppress(
            ssh.HostError
        ):  # --install replaces a broken raftd, and itself reports an unreachable host
            version, python = await backend.query_version(record, name)
            versions.add(version)
            pythons.add(python)

    if key := record.options.bundle_key:
        version, python, _ = key.rsplit("-", 2)
        versions.add(version)
        pythons.add(python.removeprefix("python"))
    else:
        with closing(SshBackend(directory, record, lambda _: None)) as backend:
            await asyncio.gather(*(query(backend, name) for name in record.names))
    data_format = max((info.format for info in infos), default=0)
    notes = [check_change(versions, pythons - {""}, data_format, confirmed=confirmed)]
    if not key:
        notes.append(
            f"tasks will no longer have the packages and task kinds beside {record.options.raftd}; "
            "send packages as a project"
        )
    return list(filter(None, notes))


def check_change(
    versions: Collection[str], pythons: Collection[str], data_format: int, *, confirmed: bool
) -> str:
    """Validate a switch to this raftctl's version and Python. Return a note if it ends rollback, or "".

    Args:
        versions: the raftd versions that the nodes run, or would start from.
        pythons: likewise for Python's minor versions.
        data_format: the cluster's active format, or 0 if no node responds.

    Raises:
        Rejected: this version cannot read the cluster's data, or the change must be `confirmed`.
    """
    oldest, *_, newest = sorted([*versions, __version__, __version__], key=version_key)
    is_downgrade = version_key(newest) > version_key(__version__)
    if data_format > FORMAT:
        raise Rejected(
            f"the cluster uses format {data_format}, but {__version__} reads formats up to {FORMAT}",
            f"run this command with version {newest}" if is_downgrade else "use a newer version",
        )
    if is_downgrade and not data_format:
        raise Rejected(
            f"cannot verify that {__version__} reads the data of {newest}, because no node responds",
            f"{prog()} cluster start, then repeat this command",
        )
    changes = [f"downgrade raftd from {newest} to {__version__}"] if is_downgrade else []
    if others := sorted({*pythons} - {PYTHON}):
        changes.append(
            f"change Python from {', '.join(others)} to {PYTHON}, which breaks the queued calls, schedules and "
            "clients of the old version"
        )
    if changes and not confirmed:
        raise Rejected(f"--install would {', and '.join(changes)}", "to confirm, add --yes")
    if data_format == FORMAT or (oldest == __version__ and not data_format):
        return ""
    switch = f"switches from format {data_format} to {FORMAT}" if data_format else f"uses format {FORMAT}"
    outcome = "this ends rollback" if data_format else "this can end rollback"
    return f"once all nodes run {__version__}, the cluster {switch}: {outcome} to older versions"

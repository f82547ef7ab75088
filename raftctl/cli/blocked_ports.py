"""Tells an ssh cluster that is down from one whose ports this machine cannot reach."""

import asyncio
from contextlib import closing, suppress

from raftctl.cli.options import GlobalOptions
from raftctl.discovery.cluster_files import ClusterDirectory

TIMEOUT_S = 30.0
"""A busy host needs seconds to start raftctl. For one that is down, ssh gives up sooner."""


async def check_ports(options: GlobalOptions) -> None:
    """Raise NetworkUnusable, with the commands for a tunnel, if the target has a leader but only ssh reaches it."""
    if not options.target.is_local:
        return
    directory = ClusterDirectory(options.cluster_name())
    if (record := directory.read()) is None or not record.uses_ssh:
        return
    from raftctl.cluster.hosts import SshBackend  # slow to import

    with closing(SshBackend(directory, record, lambda _: None)) as backend, suppress(TimeoutError):
        async with asyncio.timeout(options.timeout_s(TIMEOUT_S)):
            await backend.check_ports(record)

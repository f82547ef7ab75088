"""The same error names a parameter in the SDK, and an option in the CLI."""

import traceback
from typing import Any

import pytest

from raftctl import Client, RaftdError, Submission
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster


@pytest.mark.parametrize(
    ("fields", "args", "parameter", "option"),
    [
        pytest.param({"mem": "8"}, "--mem 8", "mem=", "--mem", id="client rejects size without unit"),
        pytest.param(
            {"timezone": "UTC"},
            "--timezone UTC",
            "cron=",
            "--cron",
            id="leader rejects time zone without cron",
        ),
        pytest.param(
            {"limits": {"db": 3}},
            "--limit db=3",
            "limits=",
            "--limit",
            id="state machine rejects conflicting limit",
        ),
    ],
)
def test_error_names_sdk_parameter_or_cli_option(
    cli: CliRunner, cluster: ThreadedCluster, fields: dict[str, Any], args: str, parameter: str, option: str
) -> None:
    with Client(cluster.endpoints) as client:
        # This task stays pending with the limit db=2, which db=3 conflicts with.
        client.submit(Submission("noop", limits={"db": 2}, delay=3600))
        with pytest.raises(RaftdError) as exc_info:
            client.submit(Submission("noop", **fields))
    assert parameter in str(exc_info.value)
    assert "--" not in "".join(traceback.format_exception_only(exc_info.value))

    stderr = cli("submit", "noop", *args.split()).err
    assert option in stderr
    assert parameter not in stderr

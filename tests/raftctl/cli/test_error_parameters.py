"""The same error names a parameter in the SDK, and an option in the CLI."""

import traceback
from typing import Any

import pytest

from raftctl import Client, RaftdError, Submission
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell


@pytest.mark.parametrize(
    ("fields", "args", "parameter", "option"),
    [
        pytest.param({"mem": "8"}, "--mem 8", "mem=", "--mem", id="client"),
        pytest.param({"timezone": "UTC"}, "--timezone UTC", "cron=", "--cron", id="leader"),
        pytest.param({"limits": {"db": 3}}, "--limit db=3", "limits=", "--limit", id="state machine"),
    ],
)
def test_error_uses_the_spelling_of_its_caller(
    shell: Shell, cluster: ThreadedCluster, fields: dict[str, Any], args: str, parameter: str, option: str
) -> None:
    with Client(cluster.endpoints) as client:
        client.submit(Submission("noop", limits={"db": 2}, delay=3600))
        with pytest.raises(RaftdError) as raised:
            client.submit(Submission("noop", **fields))
    assert parameter in str(raised.value)
    assert "--" not in "".join(traceback.format_exception_only(raised.value))

    stderr = shell("submit", "noop", *args.split()).err
    assert option in stderr
    assert parameter not in stderr

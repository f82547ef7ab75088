"""Per-user defaults for ``--cwd`` and ``--inherit-env``."""

import os
from contextlib import suppress

from msgspec.structs import replace

from raftctl.api.task_client import TaskClient
from raftctl.cli.options import GlobalOptions
from raftctl.client.submission import Submission
from raftctl.discovery.defaults import task_defaults
from raftd.errors import InvalidRequest


class UserDefaults:
    """The task defaults that ``config.toml`` defines for the target cluster."""

    def __init__(self, options: GlobalOptions, client: TaskClient) -> None:
        self._client = client
        if options.target.is_local:
            self._defaults = task_defaults(options.cluster_name(), "")
        else:
            endpoints = options.locate()
            self._defaults = task_defaults(endpoints.cluster, endpoints.join_file)

    def apply(self, submission: Submission) -> Submission:
        """Apply each default that is valid for the task. For example, input files rule out a working directory."""
        if self._defaults.cwd and not submission.cwd:
            submission = self._replace_if_valid(submission, cwd=os.path.expanduser(self._defaults.cwd))
        for pattern in self._defaults.inherit_env:
            submission = self._replace_if_valid(submission, inherit_env=(*submission.inherit_env, pattern))
        return submission

    def _replace_if_valid(self, submission: Submission, **changes: object) -> Submission:
        with suppress(InvalidRequest):
            self._client._internal.files.resolve_cwd(candidate := replace(submission, **changes))
            return candidate
        return submission

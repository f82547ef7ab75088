"""Snakemake executor plugin (``snakemake --executor raft``) that runs each workflow job as a task.

Snakemake imports every plugin on startup, including inside each job, so the SDK is loaded lazily.
"""

# ruff: noqa: G004  # Snakemake's logger does not interpolate arguments

from __future__ import annotations

import asyncio
import os
import shlex
import uuid
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from snakemake_interface_common.exceptions import WorkflowError
from snakemake_interface_executor_plugins.executors.base import SubmittedJobInfo
from snakemake_interface_executor_plugins.executors.remote import RemoteExecutor
from snakemake_interface_executor_plugins.jobs import JobExecutorInterface
from snakemake_interface_executor_plugins.settings import CommonSettings

import raftctl
from raftctl import RaftdError, Unavailable

if TYPE_CHECKING:
    from raftctl import Submission, Task

POLL_INTERVAL_S = 0.5
SUBMIT_TIMEOUT_S = 120.0  # how long a submission waits for a leader

ACTIVATION_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "CONDA_PREFIX", "VIRTUAL_ENV")
"""Jobs inherit these, so that rules find the same tools on every machine."""

common_settings = CommonSettings(
    non_local_exec=True,
    implies_no_shared_fs=False,
    job_deploy_sources=False,
    auto_deploy_default_storage_provider=False,
    pass_envvar_declarations_to_cmd=False,  # they may be secrets, and command lines are public
)


class Executor(RemoteExecutor):
    """Submits jobs from Snakemake's main thread and polls them from its status thread."""

    def __post_init__(self) -> None:
        # Snakemake empties its list of active jobs during each poll, so Ctrl-C at that moment would cancel nothing.
        self._unfinished: set[str] = set()
        self._in_flight: Submission | None = None
        self._checked_requests: set[tuple[object, ...]] = set()
        self._is_unreachable = False
        try:
            self._client = raftctl.Client()
            self._client.whoami()
        except RaftdError as error:
            raise WorkflowError(_format_error(error)) from None

    def run_job(self, job: JobExecutorInterface) -> None:
        """Submit a job. A rejected submission fails the job."""
        try:
            self._in_flight = self._build_submission(job)
            [accepted] = self._client.submit_many([self._in_flight], SUBMIT_TIMEOUT_S)
        except Unavailable as error:
            raise WorkflowError(_format_error(error)) from None
        except RaftdError as error:
            accepted = error
        if isinstance(accepted, Exception):
            self._in_flight = None
            self.report_job_error(SubmittedJobInfo(job), f"Submission rejected: {_format_error(accepted)}\n")
            return
        self._unfinished.add(accepted.task_id)
        self._in_flight = None
        self.logger.info(f"Job {job.jobid} is task {accepted.task_id}.")
        self.report_job_submission(SubmittedJobInfo(job, external_jobid=accepted.task_id))

    def get_python_executable(self) -> str:
        """Quote the interpreter's path, which Snakemake inserts into a shell command verbatim."""
        return shlex.quote(super().get_python_executable())

    def _task_name(self, job: JobExecutorInterface) -> str:
        """Return the rule name, prefixed if it is a reserved task name such as ``all`` or ``t1``."""
        try:
            self._client.with_options(name=job.name)
        except raftctl.InvalidRequest:
            return f"rule-{job.name}"
        return job.name

    def _build_submission(self, job: JobExecutorInterface) -> Submission:
        memory_mib = job.resources.get("mem_mib")
        return raftctl.Submission(
            "shell",
            ("sh", "-s"),
            # Pass the command on stdin to keep it out of `task list`: it is long and contains --config values.
            stdin=self.format_job_exec(job).encode(),
            env=self.envvars(),
            inherit_env=[name for name in ACTIVATION_VARIABLES if name in os.environ],
            cwd=str(self.workflow.workdir_init),
            name=self._task_name(job),
            cpus=max(1, job.threads),
            mem=f"{memory_mib}M" if memory_mib else "",
            gpus=job.resources.get("gpu") or 0,
            run_timeout=(job.resources.get("runtime") or 0) * 60,
            request_id=uuid.uuid4().hex,
            no_keep=True,  # Snakemake reads its files, never the result
        )

    async def check_active_jobs(self, active_jobs: list[SubmittedJobInfo]) -> AsyncIterator[SubmittedJobInfo]:
        """Report finished jobs and yield those still active."""
        if not active_jobs:
            return  # Snakemake starts this thread before it calls __post_init__
        tasks = self._fetch_tasks([info.external_jobid for info in active_jobs])
        for info in active_jobs:
            if tasks is None or not self._report_if_finished(info, tasks.get(info.external_jobid)):
                yield info

    async def sleep(self) -> None:
        """Wait for the next poll. Snakemake's 10-second default suits schedulers with more expensive queries."""
        await asyncio.sleep(POLL_INTERVAL_S)

    def _fetch_tasks(self, task_ids: list[str]) -> dict[str, Task] | None:
        """Return the tasks by id, or None if the cluster is unreachable (the tasks keep running)."""
        try:
            tasks = {task.task_id: task for task in self._client.tasks(ids=task_ids)}
            for task in tasks.values():
                self._warn_if_unschedulable(task)
        except Unavailable as error:
            if not self._is_unreachable:
                self.logger.warning(f"Waiting for the cluster: {_format_error(error)}")
            self._is_unreachable = True
            return None
        self._is_unreachable = False
        return tasks

    def _warn_if_unschedulable(self, task: Task) -> None:
        """Warn if no node can run a task. Checks once per rule and resource request."""
        resources = (task.name, task.slots, repr(task.resources))
        if task.state != "pending" or resources in self._checked_requests:
            return
        explanation = self._client.explain(task.task_id)
        self._checked_requests.add(resources)
        if explanation.task.state == "pending" and not any(node.fits for node in explanation.nodes):
            self.logger.warning(
                f"No node can run {task.name} now, so it waits.\ntry: raftctl task explain {task.task_id}"
            )

    def _report_if_finished(self, info: SubmittedJobInfo, task: Task | None) -> bool:
        """Report the job's outcome if its task has finished, and return whether it has."""
        if task is not None and not task.state.terminal:
            return False
        task_id = info.external_jobid
        self._unfinished.discard(task_id)
        if task is None:
            self.report_job_error(info, f"Task {task_id} was evicted; its outcome is unknown.\n")
        elif task.state == "succeeded":
            self.report_job_success(info)
        else:
            self.report_job_error(
                info, f"Task {task_id} {task.state}: {task.reason}\ntry: raftctl logs {task_id}\n"
            )
        return True

    def cancel_jobs(self, active_jobs: list[SubmittedJobInfo]) -> None:
        """Cancel this workflow's unfinished tasks."""
        try:
            if self._in_flight is not None:
                # It may have been accepted. Resubmitting with the same request id returns the same task.
                [accepted] = self._client.submit_many([self._in_flight])
                if not isinstance(accepted, Exception):
                    self._unfinished.add(accepted.task_id)
            self._client.cancel(*self._unfinished, missing_ok=True)
        except RaftdError as error:
            self.logger.error(
                f"Tasks of this workflow may still run: {error.message}\n"
                f"try: raftctl cancel {' '.join(sorted(self._unfinished))}; raftctl task list"
            )

    def shutdown(self) -> None:
        """Stop the status thread and close the client."""
        super().shutdown()
        self._client.close()


def _format_error(error: Exception) -> str:
    return "\n".join((str(error), *getattr(error, "__notes__", ())))

"""Hydra launcher that runs each sweep job as a function call on the cluster.

Usage: ``python train.py -m hydra/launcher=raft lr=1,2,3``
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import Any

from hydra.core.config_store import ConfigStore
from hydra.core.singleton import Singleton
from hydra.core.utils import JobReturn, JobStatus, configure_log, filter_overrides, run_job, setup_globals
from hydra.errors import CompactHydraException
from hydra.plugins.launcher import Launcher
from hydra.types import HydraContext, TaskFunction
from omegaconf import DictConfig, OmegaConf, open_dict

import raftctl
from raftctl import RaftdError

log = logging.getLogger(__name__)

_EXCLUDED_OPTIONS = {"project", "complete_output", "stdout", "stderr"}  # for executors or programs
OPTIONS = {name: None for name in raftctl.ExecutorOptions.__annotations__ if name not in _EXCLUDED_OPTIONS}

ConfigStore.instance().store(
    group="hydra/launcher",
    name="raft",
    # Without an explicit cwd, a node that is missing the directory would use a temporary one and delete the job's
    # output.
    node={"_target_": f"{__name__}.RaftLauncher", **OPTIONS, "cwd": "."},
    provider="raft",
)


class RaftLauncher(Launcher):
    """Runs a batch of jobs concurrently and waits for them. The options are `Submission` fields."""

    def __init__(self, **options: Any) -> None:
        self._options = OmegaConf.to_container(OmegaConf.create(options), resolve=True)

    def setup(self, *, hydra_context: HydraContext, task_function: TaskFunction, config: DictConfig) -> None:
        """Store the application's context, task function and config."""
        self._context = hydra_context
        self._function = task_function
        self._config = config

    def launch(self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int) -> Sequence[JobReturn]:
        """Run one job per list of overrides. Ctrl-C or a local error cancels the unfinished jobs."""
        setup_globals()
        configure_log(self._config.hydra.hydra_logging, self._config.hydra.verbose)
        options = _validate_options(self._options)
        configs = [self._load_job_config(*job) for job in enumerate(job_overrides, initial_job_idx)]
        state = Singleton.get_state()
        futures = []
        with _connect(options) as client:
            # Sweepers write their summaries there, even if the jobs run in other directories.
            Path(self._config.hydra.sweep.dir).mkdir(parents=True, exist_ok=True)
            log.info("Launching %d jobs on the cluster", len(configs))
            try:
                for config in configs:
                    job = config.hydra.job
                    log.info("\t#%d : %s", job.num, " ".join(filter_overrides(config.hydra.overrides.task)))
                    caller = client.with_options(**{"name": f"{job.name}#{job.num}", **options})
                    futures.append(caller.call(_run_on_node, self._context, self._function, config, state))
                return [
                    _wait_for_job(future, config) for future, config in zip(futures, configs, strict=True)
                ]
            except BaseException:
                client.cancel(*(future for future in futures if not future.done()), missing_ok=True)
                raise

    def _load_job_config(self, job_index: int, overrides: Sequence[str]) -> DictConfig:
        config = self._context.config_loader.load_sweep_config(self._config, list(overrides))
        with open_dict(config):
            config.hydra.job.id = config.hydra.job.num = job_index
        return config


def _validate_options(options: dict[str, Any]) -> dict[str, Any]:
    """Reject unknown options, and return those that are set. `_connect` validates their values."""
    if unknown := options.keys() - OPTIONS.keys():
        raise CompactHydraException(
            f"unknown hydra.launcher option {min(unknown)}\ntry: {', '.join(OPTIONS)}"
        )
    return {name: value for name, value in options.items() if value is not None}


@contextmanager
def _connect(options: dict[str, Any]) -> Iterator[raftctl.Client]:
    """Yield a client. Fail early, without a traceback, if the cluster is unreachable or an option is invalid."""
    try:
        with raftctl.Client() as client:
            client.with_options(**options)
            client.whoami()
            yield client
    except RaftdError as error:
        raise CompactHydraException("\n".join((str(error), *getattr(error, "__notes__", ())))) from None


def _run_on_node(context: HydraContext, function: TaskFunction, config: DictConfig, state: Any) -> JobReturn:
    """Run one job on a node."""
    Singleton.set_state(state)
    setup_globals()

    @wraps(function)
    def job(values: DictConfig) -> Any:
        try:
            return function(values)
        except SystemExit as error:
            # If it propagated, sys.exit(0) would exit the sweep with status 0 even if later jobs failed.
            if error.code:
                raise
            return None

    result = run_job(job, config, "hydra.sweep.dir", "hydra.sweep.subdir", context)
    # Hydra catches the job's exception. Reading this property re-raises it, so that the task fails.
    _ = result.return_value
    return result


def _wait_for_job(future: raftctl.Future[JobReturn], config: DictConfig) -> JobReturn:
    """Wait for a job. Like Hydra's basic launcher, return a failure to the sweeper instead of raising it."""
    try:
        return future.result()
    except (Exception, SystemExit) as error:
        hint = f"\ntry: raftctl logs {future.task_id}" if future.task_id else ""
        log.error("Job #%d failed: %s: %s%s", config.hydra.job.num, type(error).__name__, error, hint)
        result = JobReturn(overrides=list(config.hydra.overrides.task), status=JobStatus.FAILED)
        result.return_value = error
        return result

"""Run the jobs of a Hydra sweep as calls of tokenmill's ``AutoExecutor``.

Hydra calls this module through the launcher plugin ``hydra_plugins.tokenmill_launcher``, which also defines
the options.
"""

import copy
import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import submitit
from hydra.core.singleton import Singleton
from hydra.core.utils import JobReturn, filter_overrides, run_job, setup_globals
from hydra.types import HydraContext, TaskFunction
from omegaconf import DictConfig, OmegaConf, open_dict

from tokenmill.api.submitit.executor import AutoExecutor
from tokenmill.errors import ConfigError

_SHARED_OPTIONS = (
    "name",
    "timeout_min",
    "mem_gb",
    "nodes",
    "cpus_per_task",
    "gpus_per_node",
    "tasks_per_node",
    "stderr_to_stdout",
)
"""The options that submitit has for every cluster. All other options need the prefix ``slurm_``."""
# Hydra shows the messages of this logger as it shows those of its own launchers.
_log = logging.getLogger("hydra_plugins.tokenmill_launcher")


@dataclass(frozen=True, kw_only=True)
class HydraProgram:
    """The function under ``@hydra.main``, with the config from which each job's config is composed."""

    context: HydraContext
    function: TaskFunction
    config: DictConfig


@dataclass(frozen=True, kw_only=True)
class _SweepJob:
    """One job of a sweep. It is pickled, and called on a node."""

    context: HydraContext
    function: TaskFunction
    config: DictConfig
    """The job's config. It is composed at submission, so that later edits of its files do not reach it."""
    number: int
    singletons: Any
    """Hydra's global state, such as the configs and resolvers that the program has registered."""

    def __call__(self) -> JobReturn:
        Singleton.set_state(self.singletons)
        setup_globals()
        config = copy.deepcopy(self.config)  # the program may change it, and a restart needs the original
        with open_dict(config):
            config.hydra.job.num = self.number
            config.hydra.job.id = submitit.JobEnvironment().job_id
        return run_job(
            task_function=self.function,
            config=config,
            job_dir_key="hydra.sweep.dir",
            job_subdir_key="hydra.sweep.subdir",
            hydra_context=self.context,
        )

    def checkpoint(self) -> Any:
        """Start the job again after a timeout or a preemption. The program resumes from its own files."""
        return submitit.helpers.DelayedSubmission(self)


def run_sweep(
    program: HydraProgram, options: Mapping[str, Any], overrides: Sequence[Sequence[str]], first_number: int
) -> list[JobReturn]:
    """Submit a batch of a sweep as one array, and return the result of rank 0 of each job.

    Args:
        program: the Hydra program that each job runs.
        options: the values below ``hydra.launcher``.
        overrides: the overrides of each job.
        first_number: ``hydra.job.num`` of the first job. Sweepers such as Optuna's launch many batches.

    Raises:
        ConfigError: SLURM is missing, or an option is not supported.
    """
    if not overrides:
        return []
    executor = _build_executor(options)
    _make_sweep_folder(program.config.hydra.sweep)

    singletons = Singleton.get_state()
    calls = []
    for number, job_overrides in enumerate(overrides, first_number):
        _log.info("\t#%d : %s", number, " ".join(filter_overrides(job_overrides)))
        config = program.context.config_loader.load_sweep_config(program.config, list(job_overrides))
        calls.append(
            _SweepJob(
                context=program.context,
                function=program.function,
                config=config,
                number=number,
                singletons=singletons,
            )
        )
    jobs = executor.submit_array(calls)

    # The jobs share one run, unless they have several ranks each. Then each job has its own run.
    for run_dir in dict.fromkeys(job.get_info()["Run"] for job in jobs):
        _log.info("Follow the sweep with: tokenmill status %s", run_dir)
    return [job.results()[0] for job in jobs]


def _build_executor(options: Mapping[str, Any]) -> AutoExecutor:
    """Create a SLURM ``AutoExecutor`` from the launcher's options. Raises ConfigError if SLURM is missing."""
    if submitit.SlurmExecutor.affinity() <= 0:
        raise ConfigError(
            "this launcher submits to SLURM, and srun is not on the PATH",
            where="hydra/launcher=tokenmill",
            fix="to run the sweep on this machine, write hydra/launcher=basic",
        )
    values = {
        name: OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
        for name, value in options.items()
    }
    keywords: dict[str, Any] = {
        name if name in _SHARED_OPTIONS else f"slurm_{name}": value for name, value in values.items()
    }
    executor = AutoExecutor(
        keywords.pop("slurm_submitit_folder"),
        cluster="slurm",
        site=keywords.pop("slurm_site"),
        slurm_max_num_timeout=keywords.pop("slurm_max_num_timeout"),
        slurm_python=keywords.pop("slurm_python"),
    )
    executor.update_parameters(**keywords)
    return executor


def _make_sweep_folder(sweep: DictConfig) -> None:
    """Create ``hydra.sweep.dir``, with the octal permissions of ``hydra.sweep.mode`` if that is set."""
    os.makedirs(sweep.dir, exist_ok=True)
    if "mode" in sweep:
        os.chmod(sweep.dir, int(str(sweep.mode), base=8))

"""``hydra/launcher=tokenmill``: the launcher's options, and the class by which Hydra finds it.

Every Hydra program imports all modules of the namespace package ``hydra_plugins``, so this module imports
tokenmill only when a sweep is launched. The work is done in ``tokenmill.api.submitit.hydra_sweep``.
"""

# Hydra 1.3 runs this module before it enters sys.modules, where a dataclass with postponed annotations fails.
# So the types below are quoted one by one.

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from hydra.core.config_store import ConfigStore
from hydra.plugins.launcher import Launcher

if TYPE_CHECKING:
    from hydra.core.utils import JobReturn
    from hydra.types import HydraContext, TaskFunction
    from omegaconf import DictConfig


@dataclass
class TokenmillLauncherConfig:
    """The options under ``hydra.launcher``.

    All except ``site`` are the same as in Hydra's ``submitit_slurm`` launcher.
    """

    _target_: str = f"{__name__}.TokenmillLauncher"
    site: str = ""
    """The name or file of a site, which supplies the account, container, packing and notifications."""
    submitit_folder: str = "${hydra.sweep.dir}/.submitit/%j"
    """The folder of pickles and logs. The run is in its subfolder ``runs``."""
    name: str = "${hydra.job.name}"
    stderr_to_stdout: bool = False

    # The size of one job of the sweep.
    nodes: int = 1
    tasks_per_node: int | None = 1
    cpus_per_task: int | None = None
    cpus_per_gpu: int | None = None
    gpus_per_node: int | None = None
    gpus_per_task: int | None = None
    gres: str | None = None
    mem_gb: int | None = None
    mem_per_cpu: str | None = None
    mem_per_gpu: str | None = None

    # The time limit of a job, and how often it restarts after a timeout.
    timeout_min: int = 60
    signal_delay_s: int = 120
    max_num_timeout: int = 0

    # SLURM placement and scheduling.
    account: str | None = None
    partition: str | None = None
    qos: str | None = None
    constraint: str | None = None
    exclude: str | None = None
    comment: str | None = None
    array_parallelism: int = 256
    additional_parameters: dict[str, Any] = field(default_factory=dict)

    # How a job's process is started.
    setup: list[str] | None = None
    python: str | None = None
    use_srun: bool = True
    srun_args: list[str] | None = None


class TokenmillLauncher(Launcher):
    """Hydra launcher that runs the jobs of a sweep as function calls in one tokenmill run."""

    def __init__(self, **options: Any) -> None:
        self._options = options

    def setup(
        self, *, hydra_context: "HydraContext", task_function: "TaskFunction", config: "DictConfig"
    ) -> None:
        """Store the task function, context and config that Hydra's sweeper is going to launch."""
        from tokenmill.api.submitit.hydra_sweep import HydraProgram

        self._program = HydraProgram(context=hydra_context, function=task_function, config=config)

    def launch(self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int) -> Sequence["JobReturn"]:
        """Run one job for each list of overrides, and wait for their results."""
        from tokenmill.api.submitit.hydra_sweep import run_sweep

        return run_sweep(self._program, self._options, job_overrides, initial_job_idx)


ConfigStore.instance().store(
    name="tokenmill", node=TokenmillLauncherConfig, group="hydra/launcher", provider="tokenmill"
)

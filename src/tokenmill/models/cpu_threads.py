"""Decide how many CPU threads a model runs on, unless the user has set the number.

A process that runs a model gets a share of the free cores (``base.environment.count_free_cores``). For a job,
``api.threads`` records the share in ``resources.threads``. The model then uses the whole share, or one thread
if it is small.
"""

from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Task

_MIN_TRAINED_PARAMETERS = 5_000_000
"""The matmuls of a smaller model are too small to gain from threads."""
_MIN_INFERENCE_PARAMETERS = 20_000_000
"""The same limit for inference, whose passes often have only a few tokens."""


def count_threads(num_cores: int, model: TransformerConfig, *, trains: bool) -> int:
    """Return the number of threads for a process that runs a model and may use ``num_cores`` cores."""
    min_parameters = _MIN_TRAINED_PARAMETERS if trains else _MIN_INFERENCE_PARAMETERS
    return num_cores if num_cores > 1 and model.num_parameters >= min_parameters else 1


def count_job_threads(
    task: Task, num_threads: int, device_type: str, *, trains: bool, model: TransformerConfig | None = None
) -> int:
    """Return the number of threads for one process of a job.

    Args:
        task: the job's task.
        num_threads: the job's option of that name. With 1, a job on CPUs uses ``resources.threads``.
        device_type: the type of the device that the model runs on.
        trains: whether the job trains the model.
        model: the model. By default it is that of the input ``checkpoint``.
    """
    num_cores = task.job.resources.threads
    if num_threads != 1 or num_cores <= 1 or device_type != "cpu":
        return num_threads
    if model is None:
        if not task.inputs("checkpoint"):
            return num_threads
        model = TransformerConfig(**open_pieces(task.inputs("checkpoint")).state.model)
    chosen = count_threads(num_cores, model, trains=trains)
    if chosen > 1:
        task.log.info("%d threads per rank", chosen)
    return chosen

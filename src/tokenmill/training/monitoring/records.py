"""Build the loss and learning rate fields of a step's record in ``metrics.jsonl``.

``TrainingMonitor`` calls this module for each logged step. ``step_log`` adds speed and memory.
"""

from typing import Any

from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reporting.telemetry import finite
from tokenmill.training.learner import Learner, StepResult
from tokenmill.training.monitoring.causality import check_causality
from tokenmill.training.trainer_config import EMA_OUTPUT, TrainerConfig
from tokenmill.training.training_data import TrainingData


def is_logged(config: TrainerConfig, task: Task, data: TrainingData, step: int) -> bool:
    """Return whether a step is logged even if no callback returns metrics."""
    if step in (1, config.num_steps) or step % config.log_every_steps == 0:
        return True
    if not config.is_heldout_due(step):
        return False
    return len(data.heldout) > 0 or any(map(task.inputs, config.compared_heldout))


def step_fields(config: TrainerConfig, step: int, result: StepResult) -> dict[str, Any]:
    """Return a step's result as metrics.

    The metrics of the last step also include the configured peak learning rate.
    """
    fields: dict[str, Any] = {
        "loss": finite(result.loss),
        "heldout_loss": None,
        "learning_rate": result.learning_rate,
        "gradient_norm": finite(result.gradient_norm),
        "num_valid": result.num_valid,
    }
    fields |= {f"{part}_seconds": seconds for part, seconds in result.seconds.items()}
    fields |= {f"loss/{name}": finite(value) for name, value in result.terms.items()}
    if loads := result.expert_loads:
        fields["expert_load_least"] = min(load["least"] for load in loads)
        fields["expert_load_most"] = max(load["most"] for load in loads)
    if step == config.num_steps:
        fields["peak_learning_rate"] = config.schedule.peak_learning_rate
    return fields


def measure_heldout(config: TrainerConfig, step: int, learner: Learner, data: TrainingData) -> dict[str, Any]:
    """Measure the held-out loss after a step and return it as metrics, or {} without held-out text.

    All ranks must call it. If the last step uses another number of sequences, it is also measured on the
    regular number, which the held-out curve uses.

    Raises:
        ConfigError: a model with custom code reads later tokens. This is checked even without held-out text.
    """
    check_causality(config, step, learner, data.loader)
    num_sequences = config.heldout_sequences_at(step)
    loss = learner.evaluate(data.heldout, num_sequences)
    if loss is None:
        return {}
    fields: dict[str, Any] = {
        "heldout_loss": loss,
        "seq_len": config.seq_len,
        "heldout_sequences": num_sequences,
    }
    if num_sequences != config.heldout_sequences:
        fields["usual_heldout_loss"] = learner.evaluate(data.heldout, config.heldout_sequences)
        fields["usual_heldout_sequences"] = config.heldout_sequences
    if learner.average:
        with learner.weights.evaluating(), learner.average.in_model():
            average_loss = learner.evaluate(data.heldout, config.heldout_sequences)
        fields[f"heldout_loss/{EMA_OUTPUT}"] = None if average_loss is None else finite(average_loss)
    return fields

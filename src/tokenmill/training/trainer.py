"""Trains a decoder on token shards with a gang of ranks, in any parallel layout.

This is the entry of the pretraining job. The decorators of ``run`` let a plan check the job, estimate its
cost and connect its inputs and outputs without importing torch. ``training_loop`` does the training.

inputs   one or more inputs of token shards (``mixture`` names them), one of held-out shards;
         checkpoint  optional: the model to start from, with its architecture and context length
         size        optional: values for the options that the recipe does not name (``planning/sizing.py``)
         weights     optional: fitted shares, in place of those in ``mixture`` (``mixing/weights.py``)
outputs  checkpoint/…  the files of the last checkpoint
         ema/…  with ``ema_decay``, the moving average of the weights as a checkpoint
         initial/…  with ``keep_initial``, the weights of step 0 as a checkpoint
         metrics/metrics.jsonl  a line per logged step
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.executors.planning.estimate import (
    EstimateRequest,
    Findings,
    JobEstimate,
    checker,
    continues,
    estimator,
)
from tokenmill.models.origins import token_inputs
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.training.checkpointing.previous_run import continued_step
from tokenmill.training.mixture_weights import INPUT as WEIGHTS
from tokenmill.training.mixture_weights import weighted
from tokenmill.training.planning.checks import check_training
from tokenmill.training.planning.estimate import estimate_training
from tokenmill.training.planning.sizing import INPUT as SIZE
from tokenmill.training.planning.sizing import sized
from tokenmill.training.samples.sources import folders_as_inputs, list_divided, with_folders
from tokenmill.training.trainer_config import EMA_OUTPUT, INITIAL_OUTPUT, TrainerConfig

__all__ = ["ports_of_training", "run"]


def ports_of_training(config: TrainerConfig) -> Ports:
    """Inputs and outputs of a training."""
    needs = tuple(config.mixture)
    gives: tuple[str, ...] = ("checkpoint", "checkpoints", "metrics")
    if config.ema_decay:
        gives += (EMA_OUTPUT,)
    if config.keep_initial:
        gives += (INITIAL_OUTPUT,)
    takes = (config.heldout_input, "checkpoint", SIZE, *config.compared_heldout)
    return Ports(needs=needs, takes=takes, gives=gives, packages=("torch",))


def build_folder_ports(config: TrainerConfig) -> Ports:
    """Return the inputs and outputs of a training whose mixture may name ``INPUT/FOLDER``."""
    training = ports_of_training(config)
    # An input may have a slash in its own name, so only the checker can tell which of the two is needed.
    needs = tuple(name for name in config.mixture if "/" not in name)
    either = [name for name in token_inputs(vars(config)) if name not in needs]
    return replace(training, needs=needs, takes=(*either, *training.takes))


def _ports(config: TrainerConfig) -> Ports:
    """Return the inputs and outputs of ``run``, which also accepts fitted shares of the mixture."""
    training = build_folder_ports(config)
    return replace(training, takes=(*training.takes, WEIGHTS))


def check_with_folders(config: TrainerConfig, request: EstimateRequest, key: str = "config") -> Findings:
    """Call ``check_training`` for a mixture that may name ``INPUT/FOLDER``."""
    return check_training(config, with_folders(request, config.mixture, key), key=key)


def estimate_with_folders(
    config: TrainerConfig, request: EstimateRequest, key: str = "config"
) -> JobEstimate:
    """Call ``estimate_training`` for a mixture that may name ``INPUT/FOLDER``."""
    return estimate_training(config, with_folders(request, config.mixture, key), key=key)


def _list_compiler_modules(config: Mapping[str, Any]) -> tuple[str, ...]:
    if config.get("parallel", {}).get("compile"):
        return ("torch._dynamo", "torch._inductor.compile_fx", "functorch.compile")
    return ()


@role("pretraining")
@checker(check_with_folders)
@continues(continued_step)
@estimator(estimate_with_folders)
@ports(_ports)
@Preloads(("tokenmill.training.training_loop",), list_modules=_list_compiler_modules)
def run(config: TrainerConfig, task: Task) -> None:
    """Pretrain a model, or resume a stopped training. Every rank runs this function.

    Raises:
        ConfigError: sizes do not fit each other, the ranks or the tokenizer of the shards.
        InputError: there are too few tokens.
        GangError: a rank did not join or is lost.
        IdentityError: the folder holds checkpoints of another run.
        TaskStopped: a stop was requested; a checkpoint is saved.
        TrainingError: the loss is not finite.
    """
    task.report_phase("loading torch")
    from tokenmill.training.training_loop import train  # torch takes seconds to import; plans skip it

    # Make each INPUT/FOLDER of the mixture an input, and complete the config from `size` and `weights`.
    with folders_as_inputs(task, list_divided(config.mixture)), weighted(sized(config, task), task) as whole:
        train(whole, task)

"""The pretraining job: trains a decoder on token shards with a gang of ranks, in any parallel layout.

This module declares the job, so that ``tokenmill plan`` can check it without importing torch.
``trainer_config`` has the options, and ``training_loop`` does the training.

The option ``mixture`` maps each source of tokens to its share, as in ``{web: 0.8, code/python: 0.2}``. A
source is an input of the job, or one folder of an input, which is written ``INPUT/FOLDER``.

inputs   the token shards that ``mixture`` names, and optionally:
         heldout      token shards for the held-out loss; ``compared_heldout`` may name more such inputs
         checkpoint   the model to start from, with its architecture and context length
         size         options that an earlier job has chosen, such as the model (``planning/sizing.py``)
         weights      shares that an earlier job has fitted for the mixture (``mixture_weights.py``)
outputs  checkpoint   the last checkpoint
         checkpoints  those that ``keep_checkpoints_every_steps`` keeps
         metrics      ``metrics.jsonl``, with a line per logged step
         ema          with ``ema_decay``, the moving average of the weights as a checkpoint
         initial      with ``keep_initial``, the weights of step 0 as a checkpoint
"""

from collections.abc import Mapping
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
from tokenmill.training.mixture_weights import INPUT as WEIGHTS_INPUT
from tokenmill.training.mixture_weights import weighted
from tokenmill.training.planning.checks import check_training
from tokenmill.training.planning.estimate import estimate_training
from tokenmill.training.planning.sizing import INPUT as SIZE_INPUT
from tokenmill.training.planning.sizing import sized
from tokenmill.training.samples.sources import folders_as_inputs, list_divided, with_folders
from tokenmill.training.trainer_config import EMA_OUTPUT, INITIAL_OUTPUT, TrainerConfig


def ports_of_training(
    config: TrainerConfig, *, allow_folders: bool = False, allow_weights: bool = False
) -> Ports:
    """Return the inputs and outputs of ``run``, or of another job that calls the training loop.

    Args:
        config: the training options.
        allow_folders: the job accepts ``INPUT/FOLDER`` as a source.
        allow_weights: the job accepts the input ``weights``.
    """
    required = list(config.mixture)
    optional = []
    if allow_folders:
        # The source "a/b" is either a folder of the input "a", or an input with that whole name. So both
        # inputs are optional here, and `check_with_folders` finds out which one is needed.
        required = [source for source in config.mixture if "/" not in source]
        candidates = token_inputs(vars(config))  # ["a", "a/b"] for a mixture of "a/b"
        optional = [name for name in candidates if name not in required]
    optional += [config.heldout_input, "checkpoint", SIZE_INPUT, *config.compared_heldout]
    if allow_weights:
        optional.append(WEIGHTS_INPUT)

    outputs = ["checkpoint", "checkpoints", "metrics"]
    if config.ema_decay:
        outputs.append(EMA_OUTPUT)
    if config.keep_initial:
        outputs.append(INITIAL_OUTPUT)
    return Ports(needs=tuple(required), takes=tuple(optional), gives=tuple(outputs), packages=("torch",))


def check_with_folders(config: TrainerConfig, request: EstimateRequest, key: str = "config") -> Findings:
    """Find the job's mistakes before it is submitted, treating each ``INPUT/FOLDER`` as an input.

    ``request`` describes the job and its inputs. ``key`` is the path of ``config`` in the job, for messages.
    """
    return check_training(config, with_folders(request, config.mixture, key), key=key)


def estimate_with_folders(
    config: TrainerConfig, request: EstimateRequest, key: str = "config"
) -> JobEstimate:
    """Predict the job's time and memory. The arguments are those of ``check_with_folders``."""
    return estimate_training(config, with_folders(request, config.mixture, key), key=key)


def _list_compiler_modules(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the modules of torch's compiler that the job needs, so that a worker can import them early."""
    parallel = config.get("parallel", {})
    if parallel.get("compile"):
        return ("torch._dynamo", "torch._inductor.compile_fx", "functorch.compile")
    if parallel.get("pp", 1) > 1:  # a backward pass from a received gradient imports this module, and sympy
        return ("torch.fx.experimental.symbolic_shapes",)
    return ()


@role("pretraining")
@checker(check_with_folders)
@continues(continued_step)  # finds the step from which the job would resume after a change of its options
@estimator(estimate_with_folders)
@ports(lambda config: ports_of_training(config, allow_folders=True, allow_weights=True))
@Preloads(("tokenmill.training.training_loop",), list_modules=_list_compiler_modules)
def run(config: TrainerConfig, task: Task) -> None:
    """Pretrain a model, or resume a stopped training run. Every rank runs this function.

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

    inputs_with_folders = list_divided(config.mixture)  # ["web"] for a mixture of "web/en" and "code"
    with folders_as_inputs(task, inputs_with_folders):
        sized_config = sized(config, task)  # applies the input `size`
        with weighted(sized_config, task) as final_config:  # applies the input `weights`
            train(final_config, task)

"""Determine the model and the context length of a pretraining job that has an input ``checkpoint``.

The model is the checkpoint's, with any changes that the job's config asks for. ``TrainingData`` calls this
module before the model is built.
"""

import contextlib
from dataclasses import dataclass, replace

from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, FormatError, InputError, StorageError
from tokenmill.models.carried import count_mtp_layers
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.continued import (
    check_tensors,
    continued_model,
    describe_changes,
    describe_new_mtp,
    refuse_state_of_weights,
)
from tokenmill.models.huggingface.convert import shapes_of
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import NEW_TOKENS_KEY
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.checkpointing.resumed import read_own_state
from tokenmill.training.trainer_config import TrainerConfig


@dataclass(frozen=True, kw_only=True)
class StartModel:
    """The model of a pretraining job that starts from an input ``checkpoint``."""

    model: TransformerConfig
    context_len: int
    """Context length that the model had before this job. 0 if unknown."""
    tokenizer_sha256: str
    """SHA-256 digest of the model's tokenizer. Empty if unknown."""
    changes: str = ""
    """A sentence on the model options that differ from the checkpoint's. Empty if none does."""
    has_new_tokens: bool = False
    """Whether the checkpoint has added tokens that have never been trained on."""
    unbalanced: "StartModel | None" = None
    """The same without the load balancing that a published model gets by default, if it gets any."""


def find_start_model(config: TrainerConfig, task: Task) -> StartModel | None:
    """Return the model of a job with an input ``checkpoint``, or None if it has no such input.

    A job that has already saved a checkpoint keeps the model of that checkpoint. That model may come from
    the config alone.

    Raises:
        ConfigError: the config does not fit the checkpoint, or the checkpoint has no state to continue.
    """
    pieces = task.inputs("checkpoint")
    if not pieces:
        return None
    own_state = read_own_state(task)
    changes = ""
    has_new_tokens = False
    unbalanced = None
    if own_state is not None:
        # The job resumes, so it takes the model from its own checkpoint.
        state = own_state
        model = TransformerConfig(**state.model)
        with contextlib.suppress(FormatError, InputError, StorageError):  # a resume does not need the input
            input_state = tensor_files.open_pieces(pieces).state
            changes = describe_changes(TransformerConfig(**input_state.model), model)
            has_new_tokens = NEW_TOKENS_KEY in input_state.extra
    else:
        # The job starts, so it applies its config to the model of the input.
        opened = tensor_files.open_pieces(pieces)
        state = opened.state
        prefix = "jobs.JOB.config"
        if config.start == "state" and "counters" not in state.extra:
            raise refuse_state_of_weights(opened.url, prefix)
        input_model = TransformerConfig(**state.model)
        model = continued_model(input_model, state.context_len, plain(config))
        unbalanced = continued_model(input_model, state.context_len, plain(config), adds_balancing=False)
        if config.start == "weights":  # a branch must have the very same model, which the checkpointer checks
            check_tensors(input_model, model, drop_layers=config.drop_layers, where=opened.url, prefix=prefix)
        if new_layers := describe_new_mtp(count_mtp_layers(state), model.num_mtp_layers):
            task.log.warning("%s", new_layers)
        changes = describe_changes(input_model, model)
        has_new_tokens = NEW_TOKENS_KEY in state.extra
    sha256 = state.extra.get("tokenizer_sha256", "")
    start_model = StartModel(
        model=model,
        context_len=state.context_len,
        tokenizer_sha256=sha256,
        changes=changes,
        has_new_tokens=has_new_tokens,
    )
    if unbalanced is None or unbalanced == model:
        return start_model
    other_changes = describe_changes(TransformerConfig(**state.model), unbalanced)
    return replace(start_model, unbalanced=replace(start_model, model=unbalanced, changes=other_changes))


def check_places(opened: Checkpoint) -> None:
    """Raise ConfigError if a checkpoint has more than a language model, such as a reward model's head."""
    expected_names = {f"model.{name}" for name in shapes_of(TransformerConfig(**opened.state.model))}
    if extra_names := sorted(
        name for name in opened.names if name.startswith("model.") and name not in expected_names
    ):
        raise ConfigError(
            "the checkpoint has tensors that are not part of a language model",
            where=opened.url,
            expected="the weights of a language model",
            got=", ".join(extra_names),
            fix="use the checkpoint of the language model that this model was made from",
        )

"""Trains on documents that are tokenized on read, in the loader's workers.

inputs   the indices that ``tokenmill.data.text_index.run_index`` makes, under the names of the mixture;
         the held-out index; the indexed documents; the tokenizer
outputs  those of the trainer

The samples are bit-identical to those of a training on token shards. This module needs more than torch, numpy
and safetensors, so the trainer does not import it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from tokenmill.data.text_index import TextShard
from tokenmill.data.tokenize import load_tokenizer
from tokenmill.errors import FixScope, InputError, TokenmillError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, checker, continues, estimator
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.tokenizer import END_TOKEN
from tokenmill.training.checkpointing.previous_run import continued_step
from tokenmill.training.option_effects import fixed
from tokenmill.training.planning.checks import check_training
from tokenmill.training.planning.estimate import estimate_training
from tokenmill.training.planning.sizing import sized_unless_begun
from tokenmill.training.trainer import ports_of_training
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_loop import train

__all__ = ["OnTheFlyConfig", "run"]


@dataclass(frozen=True, kw_only=True)
class OnTheFlyConfig:
    """A training run on documents."""

    trainer: TrainerConfig = field(default_factory=lambda: TrainerConfig(num_workers=2))
    """Training options; the mixture names the inputs with indices."""
    documents: Mapping[str, str] = field(
        default_factory=lambda: {"tokens": "documents", "heldout": "documents"}
    )
    """Name of an input with indices -> name of the input with the indexed documents."""
    tokenizer_input: str = fixed("tokenizer")
    """Name of the input with a tokenizer.json."""
    end_token: str = fixed(END_TOKEN)
    """The tokenizer's token that ends a document."""


def _ports(config: OnTheFlyConfig) -> Ports:
    base = ports_of_training(config.trainer)
    documents = [config.documents[name] for name in base.needs if name in config.documents]
    return replace(
        base,
        needs=(*base.needs, *documents, config.tokenizer_input),
        takes=(*base.takes, *config.documents.values()),
    )


def _check(config: OnTheFlyConfig, request: EstimateRequest) -> Findings:
    name, end_token = config.tokenizer_input, config.end_token
    return check_training(
        config.trainer, request, key="config.trainer", tokenizer_input=name, end_token=end_token
    )


@role("pretraining", config_at="trainer")
@checker(_check)
@continues(continued_step)
@estimator(lambda config, request: estimate_training(config.trainer, request, key="config.trainer"))
@ports(_ports)
def run(config: OnTheFlyConfig, task: Task) -> None:
    """Train a model on documents, which are tokenized during the training.

    It raises what the trainer raises.

    Raises:
        InputError: documents or the tokenizer are missing.
        FormatError: the documents do not match their index.
    """
    tokenizer = load_tokenizer(task, config.tokenizer_input, config.end_token)

    def opener(name: str, pieces: Sequence[Piece]) -> list[TextShard]:
        if pieces and name not in config.documents:
            raise InputError(
                "the documents of an input are not named",
                where=f"documents.{name}",
                got=", ".join(config.documents),
                fix="name the input that holds the indexed documents",
            )
        files = {piece.name: piece for piece in task.inputs(config.documents.get(name, ""))}
        return [TextShard(piece.url, files, tokenizer) for piece in pieces]

    try:
        train(sized_unless_begun(config.trainer, task), task, opener=opener)
    except TokenmillError as error:
        error.scope_fix(FixScope(section="trainer"))
        raise

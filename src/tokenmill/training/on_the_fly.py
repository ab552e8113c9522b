"""A pretraining job that reads documents and tokenizes them on the fly, in the loader's workers.

Recipes name ``run`` as a job's entry. The job's inputs are:

- the text indices that ``tokenmill.data.text_index.run_index`` builds, one for each source in the mixture
- the text index of the held-out data
- the indexed documents
- the tokenizer

Its outputs are the same as the trainer's, and its samples are bit-identical to those of training on token
shards. This module needs more packages than torch, numpy and safetensors, so the trainer does not import it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from tokenmill.data.text_index import TextShard
from tokenmill.data.tokenize import load_tokenizer
from tokenmill.errors import FixScope, InputError, TokenmillError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, checker, continues, estimator
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.special import END_TOKEN
from tokenmill.training.checkpointing.previous_run import continued_step
from tokenmill.training.option_effects import fixed
from tokenmill.training.planning.checks import check_training
from tokenmill.training.planning.estimate import estimate_training
from tokenmill.training.planning.sizing import sized_unless_begun
from tokenmill.training.trainer import ports_of_training
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_loop import train


@dataclass(frozen=True, kw_only=True)
class OnTheFlyConfig:
    """Options for training on documents that are tokenized on the fly."""

    trainer: TrainerConfig = field(default_factory=lambda: TrainerConfig(num_workers=2))
    """Training options. Their ``mixture`` names the inputs that hold the text indices."""
    documents: Mapping[str, str] = field(
        default_factory=lambda: {"tokens": "documents", "heldout": "documents"}
    )
    """For each input with text indices, the name of the input that holds the indexed documents."""
    tokenizer_input: str = fixed("tokenizer")
    """Name of the input with a tokenizer.json."""
    end_token: str = fixed(END_TOKEN)
    """The tokenizer's token that ends a document."""


def _ports(config: OnTheFlyConfig) -> Ports:
    """Return the trainer's inputs and outputs, with the documents and the tokenizer as further inputs."""
    trainer_ports = ports_of_training(config.trainer)
    document_inputs = [config.documents[name] for name in trainer_ports.needs if name in config.documents]
    return replace(
        trainer_ports,
        needs=(*trainer_ports.needs, *document_inputs, config.tokenizer_input),
        takes=(*trainer_ports.takes, *config.documents.values()),
    )


def _check(config: OnTheFlyConfig, request: EstimateRequest) -> Findings:
    return check_training(
        config.trainer,
        request,
        key="config.trainer",
        tokenizer_input=config.tokenizer_input,
        end_token=config.end_token,
    )


@role("pretraining", config_at="trainer")
@checker(_check)
@continues(continued_step)
@estimator(lambda config, request: estimate_training(config.trainer, request, key="config.trainer"))
@ports(_ports)
def run(config: OnTheFlyConfig, task: Task) -> None:
    """Train a model on documents, which are tokenized during training.

    Besides the trainer's errors, this job can raise the errors below.

    Raises:
        InputError: documents or the tokenizer are missing.
        FormatError: the documents do not match their index.
    """
    tokenizer = load_tokenizer(task, config.tokenizer_input, config.end_token)

    def opener(name: str, pieces: Sequence[Piece]) -> list[TextShard]:
        """Open the text indices of the input ``name`` as shards that are tokenized on read."""
        if pieces and name not in config.documents:
            raise InputError(
                "the option `documents` does not say which input holds the documents of this index",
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

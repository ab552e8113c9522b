"""Apply fitted data mixture weights to a training run.

The recipe ``mixture`` fits the share of each data source and writes the result to ``weights.json``. If a
training job gets that file as its input ``weights``, the trainer uses it in place of the weights in its
config.
"""

import contextlib
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.config.values import Place, build, check_range
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.shards import open_shards
from tokenmill.training.samples.sources import by_folder, folders_as_inputs
from tokenmill.training.trainer_config import TrainerConfig

INPUT = "weights"
_SLACK = 1.01
"""Factor by which a source may exceed ``max_epochs``, because weights and step counts are rounded."""


@dataclass(frozen=True, kw_only=True)
class _Weights:
    """The contents of ``weights.json``: each source's weight, and a limit on the epochs per source."""

    weights: Mapping[str, float]
    max_epochs: float = math.inf

    def __post_init__(self) -> None:
        check_range(self, "weights", at_least=0, finite=True)
        check_range(self, "max_epochs", above=0)
        if not any(self.weights.values()):
            raise ConfigError(
                "all mixture weights are 0",
                where="weights",
                expected="at least one weight above 0",
                got=str(dict(self.weights)),
            )


@contextlib.contextmanager
def weighted(config: TrainerConfig, task: Task) -> Iterator[TrainerConfig]:
    """Yield the config with the mixture weights from the job's input ``weights``, if there is one.

    The data sources are the inputs that ``config.mixture`` names. If it names a single input, each folder of
    that input is a source.

    Raises:
        ConfigError: the weights file is invalid, or names different sources.
        InputError: a source would be read for more epochs than the file allows.
    """
    # An input that is called "weights" but holds training or held-out tokens is not a weights file.
    pieces = () if INPUT in (*config.mixture, config.heldout_input) else task.inputs(INPUT)
    if not pieces:
        yield config
        return
    stored = build(_Weights, storage.read_json(pieces[0].url), Place(pieces[0].url))
    # Map each source to the name of the input that holds its tokens.
    if len(config.mixture) == 1:
        [input_name] = config.mixture
        inputs_to_split = [input_name]
        input_by_source = {folder: f"{input_name}/{folder}" for folder in by_folder(task, input_name)}
    else:
        inputs_to_split = []
        input_by_source = {name: name for name in config.mixture}
    if set(input_by_source) != set(stored.weights):
        raise ConfigError(
            "the mixture weights were fitted for different sources than those of this job",
            where=pieces[0].url,
            expected=", ".join(sorted(stored.weights)),
            got=", ".join(sorted(input_by_source)),
            fix="pass token shards with one folder per source: --tokens RUN:tokens.train",
        )
    mixture = {input_by_source[source]: weight for source, weight in stored.weights.items()}
    config = replace(config, mixture=mixture)
    with folders_as_inputs(task, inputs_to_split):
        _check_epochs(config, task, stored, input_by_source)
        yield config


def _check_epochs(
    config: TrainerConfig, task: Task, stored: _Weights, input_by_source: Mapping[str, str]
) -> None:
    """Raise InputError if training would read a source for more epochs than ``max_epochs``."""
    num_tokens = config.consumed_tokens(config.num_steps)
    total_weight = sum(stored.weights.values())
    epochs = {}
    for source, weight in stored.weights.items():
        shards = open_shards([piece.url for piece in task.inputs(input_by_source[source])])
        source_tokens = sum(shard.num_tokens for shard in shards)
        epochs[source] = weight / total_weight * num_tokens / max(1, source_tokens)
    most_repeated = max(epochs, key=epochs.__getitem__)
    if epochs[most_repeated] > _SLACK * stored.max_epochs:
        num_steps = max(1, int(config.num_steps * stored.max_epochs / epochs[most_repeated]))
        raise InputError(
            "a source is too small for its weight",
            where=most_repeated,
            expected=f"at most {stored.max_epochs:g} epochs",
            got=f"{epochs[most_repeated]:.1f} epochs in a training run of {num_tokens:,} tokens",
            fix=f"--set jobs.{task.job.name}.config.num_steps={num_steps}, or run the recipe mixture with "
            f"--set jobs.design.config.tokens={num_tokens}",
        )

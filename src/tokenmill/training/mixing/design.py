"""The first job of the recipe ``mixture``: design the swarm of small training runs.

It measures the sources, chooses the size of the small runs, and samples the mixtures to try. A source's *cap*
is the largest weight at which the planned training run would stay within ``max_epochs``. Its *natural* share
is proportional to its size. A *target* is a text or a benchmark on which the loss is measured.

inputs   tokens, targets      token shards, with a folder for each source and for each target text
         answers, tokenizer   benchmarks as targets, if any; all losses are then in bits per byte
outputs  design/design.json   the sources, the targets, the options of the small runs, and their mixtures
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import check_tokenizer, open_shards
from tokenmill.training.mixing.answers import read_answers
from tokenmill.training.mixing.regression import Floats, sample_weights
from tokenmill.training.planning.scaling_rules import TrainingBudget, size_values, training_for, with_tokens
from tokenmill.training.samples.sources import by_folder
from tokenmill.training.trainer_config import TrainerConfig

MAX_FOLDERS = 100
DEFAULT_UNIT = "nats per token"
"""Unit of the losses if a design does not state one."""
_RUNS_PER_SOURCE = 6
_MIN_DEFAULT_RUNS = 24
_DIGITS = 5
"""Decimal places of a mixture weight. The data loader represents such weights exactly."""


@dataclass(frozen=True, kw_only=True)
class SwarmDesignConfig:
    """Options that describe the planned training run, and the small proxy runs that stand in for it."""

    tokens: float = 0.0
    """Tokens of the training run that will use the weights. 0 means the total size of all sources."""
    max_epochs: float = 4.0
    """Maximum number of epochs over any source in the planned run. This caps the weights of small sources."""
    flops: float = 1e12
    """FLOPs of each small run. A CPU core does about 4e10 per second, and an H100 1e14 or more."""
    num_runs: int = 0
    """Number of small runs. 0 means six for each source, and at least 24."""
    target_tokens: int = 100_000
    """Tokens of each target text on which a loss is measured."""
    seed: int = 0
    """Seed for sampling the mixtures and for training on them."""

    def __post_init__(self) -> None:
        check_range(self, "tokens", "num_runs", "seed", at_least=0, finite=True)
        check_range(self, "max_epochs", "flops", "target_tokens", above=0, finite=True)

    def count_runs(self) -> int:
        """Return the number of runs in the design, or 0 if it depends on the sources."""
        return self.num_runs

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for tiny proxy runs, and for a planned run that the sample can fill."""
        return replace(
            self, tokens=0.0, flops=min(self.flops, 1e9), target_tokens=min(self.target_tokens, 1000)
        )


def min_runs(num_sources: int) -> int:
    """Return the number of runs that a fit needs, which is twice the parameters of a mixing law."""
    return 2 * (num_sources + 1)


def named_weights(names: Sequence[str], weights: Floats) -> dict[str, float]:
    """Return the weights by source name, rounded down so that no weight exceeds its cap."""
    rounded = np.floor(weights * 10**_DIGITS + 1e-6) / 10**_DIGITS
    return dict(zip(names, rounded.tolist(), strict=True))


@role("experiment")
@ports(lambda _: Ports(needs=("tokens",), takes=("targets", "answers", "tokenizer"), gives=("design",)))
def run(config: SwarmDesignConfig, task: Task) -> None:
    """Measure the data sources, and sample the mixtures on which the small runs will train.

    The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: there are too few runs, or the shards were made with different tokenizers.
        InputError: there are too few sources or targets, or one of them is too small.
    """
    # Measure the sources and the target texts, and check that they use the same tokenizer.
    first_shards = open_shards([piece.url for piece in task.inputs("tokens")[:1]])
    source_sizes = _sizes(task, "tokens")
    target_sizes = _sizes(task, "targets")
    check_tokenizer([*first_shards, *open_shards([piece.url for piece in task.inputs("targets")[:1]])])

    # Choose the options of the small runs, and check that there is enough text.
    source_tokens = sum(source_sizes.values())
    training = _training(config, source_tokens, first_shards[0].vocab_size)
    _check_lengths(source_sizes, "source", training.seq_len + 1)
    _check_lengths(target_sizes, "target", 2)
    planned_tokens = config.tokens or source_tokens
    _check_budget(config, source_tokens, planned_tokens, training, task.job.name)

    # Sample one mixture for each small run.
    available = np.array(list(source_sizes.values()), float)
    natural = available / available.sum()
    caps = np.minimum(1, config.max_epochs * available / planned_tokens)
    mixtures = sample_weights(natural, caps, _num_runs(config, len(source_sizes), task.job.name), config.seed)

    source_names = list(source_sizes)
    design = {
        "sources": source_sizes,
        **_targets(config, task, list(target_sizes), first_shards[0].tokenizer_sha256),
        "tokens": planned_tokens,
        "max_epochs": config.max_epochs,
        "caps": dict(zip(source_names, caps.tolist(), strict=True)),
        "training": size_values(training),
        "runs": [
            {"name": f"run {index}", "seed": config.seed, "weights": named_weights(source_names, weights)}
            for index, weights in enumerate(mixtures)
        ],
    }
    with task.output("design/design.json") as file:
        file.write(storage.dump_json(design, indent=1))
    assert training.model is not None
    row = [len(mixtures), training.model.num_parameters, training.consumed_tokens(training.num_steps)]
    task.report.table("Swarm", columns=["training runs", "parameters per run", "tokens per run"], rows=[row])


def _sizes(task: Task, name: str) -> dict[str, int]:
    """Return the number of tokens in each folder of an input."""
    folders = by_folder(task, name)
    kind = "sources" if name == "tokens" else name
    min_folders = 2 if name == "tokens" else 0
    if not min_folders <= len(folders) <= MAX_FOLDERS:
        raise InputError(
            f"too {'few' if len(folders) < min_folders else 'many'} {kind}",
            where=name,
            expected=f"{min_folders} to {MAX_FOLDERS}",
            got=f"{len(folders)}: {', '.join(list(folders)[:5])}",
            fix=f'put each in its own folder or file: --set "inputs.{kind}=[data/web, data/code]"',
        )
    shards = {shard.url: shard for shard in open_shards([piece.url for piece in task.inputs(name)])}
    sizes = {key: sum(shards[piece.url].num_tokens for piece in files) for key, files in folders.items()}
    return {} if sizes == {"train": 0} else sizes  # the output of a job that had no documents to tokenize


def _targets(config: SwarmDesignConfig, task: Task, texts: Sequence[str], sha256: str) -> dict[str, Any]:
    """Return the design's entries on the targets: their names, with the texts first.

    With benchmarks, the entries also have the unit (bits per byte) and each target's conversion factor.
    """
    answers = read_answers(task)
    if not texts and not answers:
        fix = "--targets VALIDATION_DOCUMENTS, or --items high-signal"
        raise InputError(
            "there is no target on which to compare the mixtures",
            where=task.job.name,
            expected="texts or benchmarks",
            fix=fix,
        )
    if not answers:
        return {"targets": texts}
    if shared_names := sorted(answers.keys() & set(texts)):
        fix = "rename the file or folder in inputs.targets"
        raise InputError("a target text has the name of a benchmark", where=shared_names[0], fix=fix)
    if any(benchmark.tokenizer_sha256 != sha256 for benchmark in answers.values()):
        fix = "give all jobs the same input tokenizer"
        raise ConfigError(
            "the answers and the sources were tokenized with different tokenizers", where="answers", fix=fix
        )
    factors = {name: _to_bits_per_byte(task, name, config.target_tokens) for name in texts}
    factors |= {name: benchmark.to_bits_per_byte for name, benchmark in answers.items()}
    return {"targets": list(factors), "unit": "bits per byte", "factors": factors}


def _to_bits_per_byte(task: Task, name: str, num_tokens: int) -> float:
    """Return the factor from nats per token to bits per byte for a target text.

    It is estimated from the first tokens of each of the text's shards.
    """
    tokenizer = load_tokenizer(task.inputs("tokenizer"))
    shards = open_shards([piece.url for piece in by_folder(task, "targets")[name]])
    tokens_per_shard = num_tokens // len(shards) + 1
    samples = [shard.read(0, min(shard.num_tokens, tokens_per_shard)).tolist() for shard in shards]
    texts = [
        tokenizer.decode([token_id for token_id in ids if token_id != tokenizer.end_id]) for ids in samples
    ]
    num_sampled_tokens = sum(map(len, samples))
    num_bytes = max(1, len("".join(texts).encode()))
    return num_sampled_tokens / num_bytes / math.log(2)


def _training(config: SwarmDesignConfig, text_tokens: int, vocab_size: int) -> TrainerConfig:
    """Return the config of a small run, as the scaling rules choose it for the FLOPs budget.

    Bigram initialisation is turned off, since it would read more of a source than its share.
    """
    budget = TrainingBudget(flops=config.flops, text_tokens=text_tokens, vocab_size=vocab_size)
    training = replace(training_for(budget), bigram_init_steps=0)
    assert training.model is not None
    num_tokens = config.flops / training.model.flops_per_token(training.seq_len, is_causal=True)
    training = with_tokens(training, num_tokens, budget)
    return replace(training, last_heldout_sequences=max(1, config.target_tokens // training.seq_len))


def _check_lengths(sizes: Mapping[str, int], kind: str, min_tokens: int) -> None:
    for name, size in sizes.items():
        if size < min_tokens:
            raise InputError(
                f"a {kind} is too small",
                where=name,
                expected=f"at least {min_tokens} tokens",
                got=f"{size} tokens",
                fix=f"add more documents, or remove it from inputs.{kind}s",
            )


def _check_budget(
    config: SwarmDesignConfig, available: int, num_tokens: float, training: TrainerConfig, job: str
) -> None:
    """Raise InputError if the planned run exceeds ``max_epochs``, or is shorter than a small run."""
    if num_tokens > config.max_epochs * available:
        raise InputError(
            "the sources are too small for the planned training run",
            where=f"jobs.{job}.config.tokens",
            expected=f"{num_tokens / config.max_epochs:,.0f} tokens, read {config.max_epochs:g} times",
            got=f"{available:,} tokens",
            fix=f"add more text, or --set jobs.{job}.config.tokens={int(config.max_epochs * available)}, "
            f"or --set jobs.{job}.config.max_epochs={math.ceil(num_tokens / available)}",
        )
    run_tokens = training.consumed_tokens(training.num_steps)
    if run_tokens > num_tokens:
        # The suggestion assumes that a run's tokens grow with the square root of its FLOPs, and halves that.
        lower_flops = config.flops * (num_tokens / run_tokens) ** 2 / 2
        raise InputError(
            "each small run would be longer than the planned run, and could exceed max_epochs",
            where=f"jobs.{job}.config.flops",
            expected=f"at most {num_tokens:,.0f} tokens",
            got=f"{run_tokens:,} tokens",
            fix=f"add more text, or --set jobs.{job}.config.tokens={run_tokens}, "
            f"or --set jobs.{job}.config.flops={lower_flops:.1e}",
        )


def _num_runs(config: SwarmDesignConfig, num_sources: int, job: str) -> int:
    """Return the number of small runs. Raises ConfigError if the config asks for too few."""
    default_runs = max(_MIN_DEFAULT_RUNS, _RUNS_PER_SOURCE * num_sources)
    if 0 < config.num_runs < min_runs(num_sources):
        raise ConfigError(
            "num_runs is too low to fit the mixture weights",
            where=f"jobs.{job}.config.num_runs",
            expected=f"at least {min_runs(num_sources)} for {num_sources} sources",
            got=str(config.num_runs),
            fix=f"--set jobs.{job}.config.num_runs={default_runs}",
        )
    return config.num_runs or default_runs

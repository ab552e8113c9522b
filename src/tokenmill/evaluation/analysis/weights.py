"""A job that compares weight formats of one model by size, perplexity, benchmark scores and speed.

The config names the inputs that hold the model, as checkpoints, GGUF files or Hugging Face folders. The input
``heldout`` holds the token shards for the perplexity. Benchmark scores also need ``items``, with rows of
multiple-choice benchmarks, and ``tokenizer``. The output is ``weights/weights.json``.
"""

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Self

from tokenmill import storage
from tokenmill.config.values import added
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.metrics import NORMALISATIONS, Estimate, choice_scores, correct, mean, perplexity
from tokenmill.evaluation.scoring import score_items
from tokenmill.evaluation.tasks.items import Item
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import NUM_SMOKE_ITEMS, NUM_SMOKE_NEW_TOKENS, lower_limit
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine, task_engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.loading import load_model
from tokenmill.inference.quantization.quantised import kept_bytes
from tokenmill.inference.requests import Ids, ScoreRequest
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.stored import find_model
from tokenmill.parallel.devices import threads
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import open_shards

_WARM_UP_TOKENS = 4
"""Tokens generated before timing starts."""
_PROMPT_TOKENS = 8


@dataclass(frozen=True, kw_only=True)
class WeightsVariant:
    """One weight format to measure: a model input, and the quantization that the engine applies to it."""

    input: str = "checkpoint"
    """Name of the job's input that holds the model."""
    weights: str = ""
    """Quantization of the weights in the engine: int8, int4 or nf4. Empty uses dequantized weights."""


@dataclass(frozen=True, kw_only=True)
class WeightsConfig:
    """Config of the job that compares weight formats."""

    formats: Mapping[str, WeightsVariant]
    """The formats to compare, each under the name of its row in the report."""
    max_documents: int = 100
    """Evaluate the first N held-out documents."""
    max_tokens: int = 512
    """Evaluate the first N tokens of each held-out document."""
    max_items: int = added(200)
    """Evaluate the first N items of each benchmark file. 0 evaluates all items."""
    num_new_tokens: int = 32
    """Tokens generated to measure single-sequence speed."""
    engine: EngineConfig = field(default_factory=EngineConfig)
    """Options of the inference engine."""

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for a few documents and items."""
        return replace(
            self,
            max_documents=lower_limit(self.max_documents, NUM_SMOKE_ITEMS),
            max_items=lower_limit(self.max_items, NUM_SMOKE_ITEMS),
            num_new_tokens=min(self.num_new_tokens, NUM_SMOKE_NEW_TOKENS),
        )


@dataclass(frozen=True, kw_only=True)
class WeightsResult:
    """The measurements of one weight format."""

    num_bytes: int
    """Size of the model in bytes.

    This is the size of its files. For a checkpoint, or a format that the engine quantizes, it is the size of
    the weights in memory.
    """
    perplexity: Estimate
    tokens_per_second: float
    """Generation speed of a single sequence."""
    scores: Mapping[str, Estimate] = field(default_factory=dict)
    """The accuracy on each benchmark."""


def _inputs(config: WeightsConfig) -> Ports:
    return Ports(
        needs=(*dict.fromkeys(variant.input for variant in config.formats.values()), "heldout"),
        takes=("items", "tokenizer"),
        gives=("weights",),
        packages=("torch",),
    )


@role("analysis")
@ports(_inputs)
def run(config: WeightsConfig, task: Task) -> None:
    """Compare weight formats of one model by size, perplexity, benchmark scores and speed.

    Raises:
        ConfigError: no format is given, or the model cannot be quantized as requested.
        InputError: no held-out document has at least two tokens.
    """
    if not config.formats or config.num_new_tokens < 1:
        raise ConfigError(
            "nothing to compare: formats is empty, or num_new_tokens is below 1",
            where="formats",
            expected="at least one format, and num_new_tokens of 1 or more",
        )
    config = replace(config, engine=task_engine(config.engine, task))
    texts = _texts(config, task)
    benchmarks = _Benchmarks(config, task)
    rows: dict[str, WeightsResult] = {}
    with threads(config.engine.num_threads):
        for name, variant in config.formats.items():
            rows[name] = _measure(config, variant, task.inputs(variant.input), texts, benchmarks)
            task.tell(f"{name}: perplexity {rows[name].perplexity.value:.3f}")
    with task.output("weights/weights.json") as file:
        file.write(storage.dump_json({name: asdict(row) for name, row in rows.items()}, indent=1))
    largest_first = dict(sorted(rows.items(), key=lambda item: -item[1].num_bytes))
    _report(largest_first, task)


def _report(rows: Mapping[str, WeightsResult], task: Task) -> None:
    """Add a table and a plot of loss by size to the report.

    Formats whose names are equal up to the first comma share a line in the plot.
    """
    cells = []
    lines = dict[str, list[tuple[float, float]]]()
    best_perplexity = min(row.perplexity.value for row in rows.values())
    for name, row in rows.items():
        megabytes = row.num_bytes / 1e6
        scores = (f"{score.value:.3f}" for score in row.scores.values())
        speed = f"{row.tokens_per_second:.1f}"
        cells.append((name, f"{megabytes:,.1f}", f"{row.perplexity.value:.3f}", *scores, speed))
        excess_loss = math.log(row.perplexity.value / best_perplexity)
        lines.setdefault(name.partition(",")[0], []).append((megabytes, excess_loss))
    benchmark_names = next(iter(rows.values())).scores.keys()
    columns = ("format", "MB", "perplexity", *benchmark_names, "tokens/s")
    task.report.table("Weights", columns=columns, rows=cells)
    task.report.series(
        "Loss by size", x_label="MB", y_label="loss above the best format (nats per token)", lines=lines
    )


class _Benchmarks:
    """The multiple-choice items of the input ``items``, with the prompts of the default suite."""

    def __init__(self, config: WeightsConfig, task: Task) -> None:
        self._manager = TaskManager("", {}, {}, (), ())
        self._items = dict[str, list[Item]]()
        for piece in task.inputs("items"):
            for item in self._manager.read(piece, config.max_items):
                if not isinstance(item, Item):
                    raise InputError(
                        "generative benchmarks cannot be used to compare weight formats",
                        where=piece.name,
                        expected="multiple choice",
                        fix="remove this benchmark, and evaluate it with tokenmill run evaluate",
                    )
                self._items.setdefault(item.task.partition(":")[0], []).append(item)
        if self._items:
            self._tokenizer = load_tokenizer(task.inputs("tokenizer"), where="tokenizer")

    def scores(self, engine: Engine) -> dict[str, Estimate]:
        """Return the accuracy on each benchmark, with the normalisation of its primary metric."""
        accuracies = {}
        for name, items in self._items.items():
            normalisation = self._manager.metric_of(name).removeprefix("accuracy_")
            if normalisation not in NORMALISATIONS:
                normalisation = NORMALISATIONS[0]  # raw log-probabilities
            records = score_items(engine, self._tokenizer, items)
            accuracies[name] = mean([correct(choice_scores(record), normalisation) for record in records])
        return accuracies


def _texts(config: WeightsConfig, task: Task) -> list[Ids]:
    """Return the first ``max_tokens`` tokens of each of the first ``max_documents`` held-out documents."""
    shards = open_shards([piece.url for piece in task.inputs("heldout") if piece.start == 0])
    documents = (shard.document(index)[:-1] for shard in shards for index in range(len(shard)))
    texts = [tuple(ids[: config.max_tokens].tolist()) for ids in documents if len(ids) > 1]
    if not texts:
        raise InputError(
            "no held-out document has at least two tokens", where="heldout", fix="pass more documents"
        )
    return texts[: config.max_documents]


def _measure(
    config: WeightsConfig,
    spec: WeightsVariant,
    pieces: Sequence[Piece],
    texts: Sequence[Ids],
    benchmarks: _Benchmarks,
) -> WeightsResult:
    engine = _engine(pieces, replace(config.engine, weights=spec.weights))
    texts = [ids[: engine.seq_len] for ids in texts]
    requests = [ScoreRequest(context=ids[:1], continuations=(ids[1:],)) for ids in texts]
    logprobs = [score.logprob for (score,) in engine.loglikelihood(requests)]
    bytes_by_url = {piece.url: piece.num_bytes for piece in pieces}
    # The files of a checkpoint may include the optimizer's state, so count its weights in memory instead.
    is_checkpoint = any(piece.name.endswith(INDEX_NAME) for piece in pieces)
    return WeightsResult(
        num_bytes=kept_bytes(engine.model) if spec.weights or is_checkpoint else sum(bytes_by_url.values()),
        perplexity=perplexity(logprobs, [len(ids) - 1 for ids in texts]),
        tokens_per_second=_speed(engine, texts[0][:_PROMPT_TOKENS], config.num_new_tokens),
        scores=benchmarks.scores(engine),
    )


def _engine(pieces: Sequence[Piece], config: EngineConfig) -> Engine:
    """Load the model of an input: a checkpoint, a GGUF file or a folder."""
    model = find_model({piece.name: piece.url for piece in pieces})
    if model is not None and model.kind == "checkpoint":
        return Engine.from_checkpoint(open_pieces(pieces), config)
    if model is not None and model.kind == "gguf":
        model.check_single()
        return load_model(model.url, config).engine
    # Without a model, the loader's error names the folder and what it lacks.
    return load_model(model.folder_url if model else pieces[0].url.rpartition("/")[0], config).engine


def _speed(engine: Engine, prompt: Ids, num_tokens: int) -> float:
    """Measure the decoding speed of a single sequence, in tokens per second."""
    batcher = Batcher(engine)
    sequence = batcher.add(TextRequest(name="speed", ids=prompt, max_new_tokens=num_tokens + _WARM_UP_TOKENS))
    while len(sequence.ids) < _WARM_UP_TOKENS:
        batcher.step()
    start = time.perf_counter()
    while not sequence.finish_reason:
        batcher.step()
    return num_tokens / (time.perf_counter() - start)

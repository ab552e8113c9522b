"""Evaluate prepared items with tokenmill, in a separate process.

.venv/bin/python tools/lib/evaluation_own.py FOLDER    # job.json in it -> own.json

The job is that of evaluation_peer.py. CPU seconds are those of all that turns items into records. With
``measure_products`` also those that the necessary matrix products alone would take.
"""

import functools
import itertools
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch.nn import functional

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tools.lib.program import peak_bytes

from tokenmill.checkpoint.tensor_files import open_folder
from tokenmill.evaluation import metrics
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.generation import local_generator, score_problems
from tokenmill.evaluation.metrics import Record, choice_scores
from tokenmill.evaluation.scoring import encode_choices, num_shared, score_items
from tokenmill.evaluation.tasks.items import Item, Problem, parse_prepared
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine, threads
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.files import read_companions
from tokenmill.tokens.tokenizer import Tokenizer


def read(path: Path) -> list[Item | Problem]:
    """The items of a file."""
    return [parse_prepared(json.loads(line)) for line in path.read_bytes().splitlines()]


def answer(record: Record) -> dict[str, Any]:
    """The compared fields of a record."""
    if record["kind"] == "answer":
        return {"text": record["written"][0]}
    scores = choice_scores(record)
    return {
        "logprobs": record["logprobs"],
        "greedy": record["greedy"],
        "acc": metrics.correct(scores, "raw"),
        "acc_norm": metrics.correct(scores, "per_character"),
    }


@dataclass(frozen=True)
class Work:
    """Computation that some items require."""

    positions: int
    """Tokens that pass the layers."""
    attended: int
    """Tokens that they attend to, all together."""
    scored: int
    """Those that meet the output layer; of the others the last layer needs only keys and values."""
    attended_by_scored: int
    """Tokens that they attend to, all together."""


def minimal_work(engine: Engine, tokenizer: Tokenizer, items: Sequence[Item]) -> Work:
    """Work that no way to score some items can do without.

    A beginning that all share counts once, a context once for all choices of its item.
    """
    spans, ends, shared = [], [], set()
    for item in items:
        pairs = encode_choices(tokenizer, item.prefix + item.query, item.choices)
        context = pairs[0][0][-engine.seq_len :]
        skipped = min(num_shared(tokenizer, item.prefix, context), len(context) - 1)
        shared.add(context[:skipped])
        tails = [len(continuation) - 1 for _, continuation in pairs]
        apart = [(len(context), len(context) + tail) for tail in tails]
        spans += [(skipped, len(context)), *apart]
        ends += [(len(context) - 1, len(context)), *apart]
    spans += [(0, len(text)) for text in shared]
    return Work(_length(spans), _attended(spans), _length(ends), _attended(ends))


def _length(spans: Sequence[tuple[int, int]]) -> int:
    return sum(end - start for start, end in spans)


def _attended(spans: Sequence[tuple[int, int]]) -> int:
    return sum((end * (end + 1) - start * (start + 1)) // 2 for start, end in spans)


def product_seconds(config: TransformerConfig, work: Work) -> float:
    """CPU seconds of the products of some work, at the present rate of large ones."""
    heads, keys = config.num_heads * config.head_dim, config.num_kv_heads * config.head_dim
    width, inner = config.hidden_size, config.intermediate_size
    rows, layers = 512, config.num_layers - 1
    of_keys = 2 * _seconds_of_product(rows, width, keys)
    others = [(width, heads), (heads, width), (width, inner), (width, inner), (inner, width)]
    other_seconds = sum(_seconds_of_product(rows, *shape) for shape in others)
    # scores and mixed values, at the rate of the projections
    of_attention = 2 * heads * _seconds_of_product(rows, width, heads) / (width * heads)
    of_output = _seconds_of_product(rows, width, config.vocab_size)
    seconds = of_keys * work.positions * (layers + 1)
    seconds += other_seconds * (work.positions * layers + work.scored)
    seconds += of_attention * (work.attended * layers + work.attended_by_scored)
    return (seconds + of_output * work.scored) / rows


def _seconds_of_product(rows: int, inputs: int, outputs: int) -> float:
    states, weight = torch.randn(rows, inputs), torch.randn(outputs, inputs)
    functional.linear(states, weight)
    began, count = time.process_time(), 0
    while time.process_time() - began < 0.02:
        functional.linear(states, weight)
        count += 1
    return (time.process_time() - began) / count


def timed(records: Iterable[Record], limit: Callable[[], float] | None) -> tuple[list[Record], float, float]:
    """Records, the CPU seconds that they took, and what their products alone would have taken.

    The rate of products is measured again after every second, because the machine's load varies.
    """
    results, seconds, limits = [], 0.0, [limit()] if limit else []
    began = time.process_time()
    for record in records:
        results.append(record)
        if limit and time.process_time() - began > 1:
            seconds += time.process_time() - began
            limits.append(limit())
            began = time.process_time()
    return results, seconds + time.process_time() - began, statistics.fmean(limits or [0.0])


def measure(job: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Answers and figures of all tasks."""
    began = time.process_time()
    engine = Engine.from_checkpoint(open_folder(job["checkpoint"]), EngineConfig(seq_len=job["seq_len"]))
    loaded = time.process_time() - began
    as_chat = job.get("as_chat", False)
    beside = {path.name: str(path) for path in Path(job["tokenizer"]).parent.iterdir() if as_chat}
    data = Path(job["tokenizer"]).read_bytes()
    tokenizer = Tokenizer(data, end_token=job["end_token"], files=read_companions(beside))
    first = [one for one in read(folder / job["tasks"][0]["file"]) if isinstance(one, Item)][:1]
    next(score_items(engine, tokenizer, first, as_chat=as_chat), None)
    start = time.process_time() - loaded
    results = {}
    for task in job["tasks"]:
        questions = read(folder / task["file"])
        items = [one for one in questions if isinstance(one, Item)]
        problems = [one for one in questions if isinstance(one, Problem)]
        limit = None
        if job.get("measure_products") and items:
            work = minimal_work(engine, tokenizer, items)
            limit = functools.partial(product_seconds, engine.model.config, work)
        num_tokens = problems[0].max_new_tokens if problems else 0  # the peer does not raise it for a chat
        config = GenerativeConfig(as_chat=as_chat, max_new_tokens=num_tokens)
        written = score_problems(problems, local_generator(engine, tokenizer, config), config)
        asked = itertools.chain(score_items(engine, tokenizer, items, as_chat=as_chat), written)
        records, seconds, products = timed(asked, limit)
        answers = {record["id"]: answer(record) for record in records}
        results[task["name"]] = {"cpu_seconds": seconds, "product_seconds": products, "items": answers}
    return {"tasks": results, "start_seconds": start, "peak_bytes": peak_bytes()}


def main() -> int:
    """Answer a job."""
    folder = Path(sys.argv[1])
    job = json.loads((folder / "job.json").read_text())
    with threads(1):
        result = measure(job, folder)
    (folder / "own.json").write_text(json.dumps(result | {"versions": f"torch {torch.__version__}"}))
    return 0


if __name__ == "__main__":
    sys.exit(main())

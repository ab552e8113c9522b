"""Compare CORE's items with nanochat's scorer: token ids and scored spans of all, and a model's decisions.

    python -m tools.compare.core GPT2_FOLDER --nanochat CHECKOUT --rows FOLDER
    python -m tools.compare.core GPT2_FOLDER --nanochat CHECKOUT --rows FOLDER --tokens 5000 --only core_copa

The model is a Hugging Face folder. The rows are llm-foundry's files under their published names, in any
subfolder; tasks without a file are left out. Both sides run in this process, in float32 on the CPU, so it
needs transformers and jinja2. Of the checkout, nanochat/core_eval.py is imported. The shuffle and the
settings of the tasks are in its scripts and its downloaded bundle, and are restated here.
"""

import argparse
import gzip
import importlib.util
import json
import random
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import transformers
from tools.lib.program import Row, new_parser, new_row, report, shared_data
from tools.lib.runs import print_versions

from tokenmill.api.evaluation_results import piece_of
from tokenmill.evaluation.metrics import choice_scores, correct
from tokenmill.evaluation.scoring import crop, encode_span, score_items
from tokenmill.evaluation.tasks.core import core_tasks_of
from tokenmill.evaluation.tasks.items import Item
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.transformer import Transformer
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer

SHOTS = {"agi_eval_lsat_ar": 3} | dict.fromkeys(
    ("hellaswag_zeroshot", "copa", "openbook_qa", "lambada_openai", "winograd", "winogrande", "coqa"), 0
)
"""Tasks that do not have ten examples."""
CUED = ("jeopardy", "arc_easy", "arc_challenge", "piqa", "boolq")
Spans = list[tuple[tuple[int, ...], int]]
"""Token ids of every choice, with the index of the first that is scored."""


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("model", type=Path, help="a Hugging Face folder")
    parser.add_argument("--nanochat", type=Path, required=True, help="a checkout of karpathy/nanochat")
    parser.add_argument("--rows", type=Path, default=shared_data() / "eval/core", help="(%(default)s)")
    parser.add_argument("--only", nargs="+", help="names of tasks")
    parser.add_argument(
        "--tokens",
        type=int,
        default=sys.maxsize,
        help="decide only the first items of each task, up to so many tokens of the peer; 0: none (all)",
    )
    return parser.parse_args()


class Slices:
    """Stand-in for the peer's losses and predictions, which records the positions that it reads."""

    def __init__(self) -> None:
        self.read: list[slice] = []
        self.ids = torch.empty(0)

    def forward(self, _: Any, ids: torch.Tensor) -> tuple["Slices", "Slices"]:
        """Replacement of ``forward_model``."""
        self.ids = ids
        return self, self

    def __getitem__(self, key: tuple[int, slice]) -> torch.Tensor:
        self.read.append(key[1])
        return torch.zeros(key[1].stop - key[1].start)


class Peer:
    """nanochat's scorer with transformers' model and tokenizer."""

    def __init__(self, checkout: Path, folder: Path, seq_len: int) -> None:
        spec = importlib.util.spec_from_file_location("core_eval", checkout / "nanochat/core_eval.py")
        assert spec is not None
        assert spec.loader is not None
        self._scorer: Any = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(self._scorer)
        self._tokenizer = transformers.AutoTokenizer.from_pretrained(folder, model_max_length=sys.maxsize)
        model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).eval()
        self._model: Any = lambda ids: model(ids, use_cache=False).logits
        vars(self._model)["max_seq_len"] = seq_len
        self._rows: list[Any] = []
        self._settings: dict[str, Any] = {}

    def get_bos_token_id(self) -> int:
        """As nanochat's tokenizers."""
        return int(self._tokenizer.bos_token_id)

    def __call__(self, texts: Sequence[str], prepend: int) -> list[list[int]]:
        """As nanochat's tokenizers."""
        return [[prepend, *ids] for ids in self._tokenizer(texts, add_special_tokens=False).input_ids]

    def read(self, name: str, path: Path) -> int:
        """Turn to a task; returns its number of rows."""
        data = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
        self._rows = [json.loads(line) for line in data.splitlines()]
        random.Random(1337).shuffle(self._rows)
        label = name.removeprefix("core_")
        kinds = {"choices": "multiple_choice", "context_options": "schema", "context": "language_modeling"}
        self._settings = {
            "task_type": next(kind for key, kind in kinds.items() if key in self._rows[0]),
            "num_fewshot": SHOTS.get(label, 10),
            "continuation_delimiter": "\nAnswer: " if label in CUED else " ",
        }
        return len(self._rows)

    def _evaluate(self, index: int, forward: Any) -> bool:
        with mock.patch.object(self._scorer, "forward_model", forward):
            return bool(
                self._scorer.evaluate_example(index, self._model, self, self._rows, "cpu", self._settings)
            )

    def spans(self, index: int) -> Spans:
        """Ids that the model would get for an item, and the spans whose losses would be read."""
        slices = Slices()
        self._evaluate(index, slices.forward)
        pairs = zip(slices.ids.tolist(), slices.read, strict=True)
        return [(tuple(ids[: read.stop + 1]), read.start + 1) for ids, read in pairs]

    def decide(self, index: int, spans: Spans) -> tuple[bool, list[float]]:
        """Whether the model gets an item right, and the mean log-probability of every span."""
        forward, losses = self._scorer.forward_model, []

        def recording(model: Any, ids: torch.Tensor) -> Any:
            outputs = forward(model, ids)
            losses.extend(outputs[0])
            return outputs

        is_right = self._evaluate(index, recording)
        pairs = zip(losses, spans, strict=True)
        return is_right, [-loss[start - 1 : len(ids) - 1].mean().item() for loss, (ids, start) in pairs]


def own_spans(item: Item, tokenizer: Tokenizer, seq_len: int) -> Spans:
    """The spans that ``score_items`` scores."""
    pairs = encode_span(tokenizer, item.query, item.choices, item.span)
    cropped = [(crop(context, scored, seq_len), scored) for context, scored in pairs]
    return [(context + scored, len(context)) for context, scored in cropped]


def decision_rows(
    items: Sequence[Item], spans: Sequence[Spans], engine: Engine, tokenizer: Tokenizer, peer: Peer
) -> list[Row]:
    """Rows of the decisions on the first items of a task."""
    name, began = items[0].task, time.process_time()
    ours = {record["id"]: choice_scores(record) for record in score_items(engine, tokenizer, items)}
    own_seconds = time.process_time() - began
    theirs = [peer.decide(index, spans[index]) for index in range(len(items))]
    peer_seconds = time.process_time() - began - own_seconds
    pairs = [(ours[str(index)], *answer) for index, answer in enumerate(theirs)]
    different = sum(bool(correct(scores, "per_token")) != is_right for scores, is_right, _ in pairs)
    largest = max(
        abs(mine - other)
        for scores, _, means in pairs
        for mine, other, count in zip(scores.normalised("per_token"), means, scores.num_tokens, strict=True)
        if count
    )
    num_right = sum(is_right for is_right, _ in theirs)
    return [
        new_row(f"{name}: other decisions, of {len(items)} ({num_right} right)", different, "", at_most=0),
        new_row(f"{name}: largest difference", largest, "nats a token", at_most=2e-3),
        new_row(f"{name}: time", own_seconds, "CPU seconds", 1, peer=round(peer_seconds, 1)),
    ]


def task_rows(
    items: Sequence[Item], max_tokens: int, engine: Engine, tokenizer: Tokenizer, peer: Peer
) -> list[Row]:
    """Rows of one task, to which the peer has turned."""
    spans = [peer.spans(index) for index in range(len(items))]
    ours = [own_spans(item, tokenizer, engine.seq_len) for item in items]
    different = sum(one != other for one, other in zip(ours, spans, strict=True))
    num_full = sum(any(len(ids) == engine.seq_len for ids, _ in one) for one in spans)
    work = f"{items[0].task}: other ids or spans, of {len(items)} ({num_full} fill the context)"
    rows = [new_row(work, different, "", at_most=0)]
    tokens = torch.tensor([len(one) * max(len(ids) for ids, _ in one) for one in spans])
    if count := int((tokens.cumsum(0) <= max_tokens).sum()):
        rows += decision_rows(items[:count], spans, engine, tokenizer, peer)
    return rows


def main() -> int:
    """Compare, print a table and one JSON object."""
    options = parse()
    print_versions(f"torch {torch.__version__}; transformers {transformers.__version__}")
    source = HfModel(str(options.model))
    model = Transformer.from_tensors(source.config, dict(source.tensors())).float()
    engine = Engine(model, EngineConfig(device="cpu", seq_len=source.seq_len))
    tokenizer = load_tokenizer([piece_of(str(path)) for path in options.model.glob("*.json")])
    peer, manager = Peer(options.nanochat, options.model, source.seq_len), TaskManager("core", {}, {}, (), ())
    rows = []
    for path in sorted(options.rows.rglob("*.jsonl*")):
        for name in core_tasks_of(path.name):
            if name in (options.only or [name]):
                read = manager.read(piece_of(str(path)))
                items = [item for item in read if isinstance(item, Item) and item.task == name]
                assert peer.read(name, path) == len(items)
                rows += task_rows(items, options.tokens, engine, tokenizer, peer)
    return report("compare_core", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())

"""Evaluate prepared items with tokenmill, in a separate process.

.venv/bin/python tools/lib/evaluation_own.py FOLDER    # job.json in it -> own.json

The job is that of evaluation_peer.py.
"""

import itertools
import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from tokenmill.evaluation import metrics
from tokenmill.evaluation.answer_records import score_problems
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.generation import local_generator
from tokenmill.evaluation.metrics import Record, choice_scores
from tokenmill.evaluation.scoring import score_items
from tokenmill.evaluation.tasks.items import Item, Problem, parse_prepared
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.models.checkpoint.tensor_files import open_folder
from tokenmill.parallel.devices import threads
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


def answer_tasks(job: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Answers of all tasks."""
    engine = Engine.from_checkpoint(open_folder(job["checkpoint"]), EngineConfig(seq_len=job["seq_len"]))
    as_chat = job.get("as_chat", False)
    beside = {path.name: str(path) for path in Path(job["tokenizer"]).parent.iterdir() if as_chat}
    data = Path(job["tokenizer"]).read_bytes()
    tokenizer = Tokenizer(data, end_token=job["end_token"], files=read_companions(beside))
    results = {}
    for task in job["tasks"]:
        questions = read(folder / task["file"])
        items = [one for one in questions if isinstance(one, Item)]
        problems = [one for one in questions if isinstance(one, Problem)]
        num_tokens = problems[0].max_new_tokens if problems else 0  # the peer does not raise it for a chat
        config = GenerativeConfig(as_chat=as_chat, max_new_tokens=num_tokens)
        written = score_problems(problems, local_generator(engine, tokenizer, config), config)
        asked = itertools.chain(score_items(engine, tokenizer, items, as_chat=as_chat), written)
        results[task["name"]] = {"items": {record["id"]: answer(record) for record in asked}}
    return {"tasks": results}


def main() -> int:
    """Answer a job."""
    folder = Path(sys.argv[1])
    job = json.loads((folder / "job.json").read_text())
    with threads(1):
        result = answer_tasks(job, folder)
    (folder / "own.json").write_text(json.dumps(result | {"versions": f"torch {torch.__version__}"}))
    return 0


if __name__ == "__main__":
    sys.exit(main())

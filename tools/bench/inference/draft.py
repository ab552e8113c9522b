"""Row of tools.bench.inference: a token with a draft model at default options, over one without."""

import argparse

from tools.bench.inference import frame
from tools.bench.inference.turns import PROMPTS, Side, answer_in_turns, chat_requests
from tools.lib.program import Row, new_row

from tokenmill.api.model_options import ModelLoadOptions, TextOptions
from tokenmill.inference.generation.batching import Batcher

TARGET = "HuggingFaceTB/SmolLM2-360M-Instruct"
DRAFT = "HuggingFaceTB/SmolLM2-135M-Instruct"
NUM_NEW = 48


def measure(threads: int) -> dict[str, float]:
    """Return the seconds of a token of each side, for one sequence at a time, and the texts that differ."""
    options = ModelLoadOptions(device="cpu", dtype="bfloat16", threads=threads, draft=DRAFT)
    model = options.load(TARGET)
    plain = Side(Batcher(model.engine))
    drafted = Side(Batcher(model.engine, draft=options.load_draft(model)))
    for request in chat_requests(model, TextOptions(max_new_tokens=NUM_NEW), PROMPTS):
        answer_in_turns([plain, drafted], [[request], [request]])
    return {
        "plain": plain.token_seconds,
        "drafted": drafted.token_seconds,
        "accepted": drafted.batcher.num_guessed / drafted.batcher.num_steps,
        "num_changed": sum(one != other for one, other in zip(plain.texts, drafted.texts, strict=True)),
    }


def rows(options: argparse.Namespace) -> list[Row]:
    """Measure once, since the sides take hundreds of turns; the limit is for this pair of models."""
    found = frame.measure("draft.measure", {"threads": options.threads})
    row = new_row(
        "a token with a draft, over plain bfloat16",
        1e3 * found["drafted"],
        "ms",
        1,
        peer=round(1e3 * found["plain"], 1),
        ratio=round(found["drafted"] / found["plain"], 3),
        at_most=0.72,
        aim=0.55,
        accepted=round(found["accepted"], 2),
        num_changed=found["num_changed"],
    )
    is_same = not found["num_changed"]
    return [row | {"ok": row["ok"] and is_same, "depends_on_load": is_same}]

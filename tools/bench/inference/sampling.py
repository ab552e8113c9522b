"""Row of tools.bench.inference: a step of 16 sequences with the chat page's top-p, over a greedy step."""

import argparse
from dataclasses import replace

from tools.bench.data.frame import Bench, Work
from tools.bench.inference.own import NUM_TEXTS, write_file
from tools.bench.inference.turns import PROMPTS, Side, answer_in_turns, chat_requests
from tools.lib.program import Row, new_row

from tokenmill.api.model_options import ModelLoadOptions, TextOptions
from tokenmill.inference.generation.batching import Batcher

GREEDY = TextOptions(max_new_tokens=48)
TOP_P = replace(GREEDY, temperature=0.7, top_p=0.95)


def measure(file: str, threads: int, rounds: int) -> dict[str, float]:
    """Return the seconds of a step of each side, and the texts that differ from those of a full sort."""
    model = ModelLoadOptions(device="cpu", threads=threads).load(file)
    full_sort = replace(TOP_P, top_k=model.engine.vocab_size)
    # Without stop tokens, every step has all sequences.
    requests = [
        [replace(request, stop_ids=()) for request in chat_requests(model, options, PROMPTS[:NUM_TEXTS])]
        for options in (GREEDY, TOP_P, full_sort)
    ]
    greedy, sampled, reference = (Side(Batcher(model.engine)) for _ in requests)
    answer_in_turns([reference], requests[2:])
    for _ in range(rounds):
        answer_in_turns([greedy, sampled], requests[:2])
    pairs = zip(sampled.texts, reference.texts * rounds, strict=True)
    return {
        "greedy": NUM_TEXTS * greedy.token_seconds,
        "sampled": NUM_TEXTS * sampled.token_seconds,
        "num_changed": sum(one != other for one, other in pairs),
    }


def rows(bench: Bench, options: argparse.Namespace) -> list[Row]:
    """Measure with weights in Q4_0, whose quick pass gives sampling its largest share."""
    file = bench.folder / "sampling.gguf"
    write_file(options.model, file, "q4_0")
    arguments = {"file": str(file), "threads": options.threads, "rounds": options.rounds}
    found = bench.measure(Work("inference.sampling", "measure", arguments))
    file.unlink()
    row = new_row(
        "16 sequences with top-p, over greedy",
        1e3 * found["sampled"],
        "ms",
        1,
        peer=round(1e3 * found["greedy"], 1),
        ratio=round(found["sampled"] / found["greedy"], 3),
        at_most=1.5,
        aim=1.15,
        num_changed=found["num_changed"],
    )
    return [row | {"ok": row["ok"] and not found["num_changed"]}]

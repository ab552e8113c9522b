"""Speculative against plain decoding: equality of greedy outputs, and speed.

    python -m tools.bench.speculation MODEL questions.txt --drafts ngram SMALLER_MODEL runs/heads

Every line of the file is a user's message. Texts are compared for all of them; speed is that of one text at a
time after its first token, for the first few, with all drafts in turns.

Results:

docs/reference/performance.md has the speeds and the hardware. No greedy output changes. Without pauses in
drafting, a step accepts 0.27 draft tokens of `ngram`, 0.21 of the Medusa heads, and 0.17 of the draft model,
which is unquantized and never stops early. Heads and draft model were trained for some minutes on 370 other
completions of the model, which is too little to pay for their work.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

import torch
from tools.bench.inference.turns import Side, answer_in_turns, chat_requests
from tools.lib.program import Row, machine, new_parser, new_row, report

from tokenmill.api.model_options import TextOptions
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.loading import load_model
from tokenmill.inference.speculative.drafts import load_draft

NUM_TIMED = 10


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("model", help="anything that `tokenmill chat` takes")
    parser.add_argument("prompts", type=Path, help="a message a line")
    parser.add_argument("--drafts", nargs="+", default=["ngram"], help="as for `tokenmill generate --draft`")
    parser.add_argument("--draft-tokens", type=int, default=3, help="guesses at once (%(default)s)")
    parser.add_argument("--new-tokens", type=int, default=32, help="of each text (%(default)s)")
    parser.add_argument("--threads", type=int, default=2, help="threads (%(default)s)")
    return parser.parse_args()


def generate_all(batcher: Batcher, requests: Sequence[TextRequest]) -> list[list[int]]:
    """Texts of all requests at once."""
    texts = [batcher.add(request) for request in requests]
    while batcher.num_waiting or batcher.num_growing:
        batcher.step()
    return [text.ids for text in texts]


def main() -> int:
    """Measure, print a table and one JSON object."""
    args = parse()
    print(machine())
    torch.set_num_threads(args.threads)
    loaded, options = load_model(args.model, EngineConfig()), TextOptions(max_new_tokens=args.new_tokens)
    lines = args.prompts.read_text(encoding="utf-8-sig").splitlines()
    requests = chat_requests(loaded, options, [line for line in lines if line])
    drafts = [None, *(load_draft(name, args.draft_tokens, loaded) for name in args.drafts)]
    batchers = [Batcher(loaded.engine, max_rows=32, draft=draft) for draft in drafts]
    sides = [Side(batcher) for batcher in batchers]
    for request in requests[:NUM_TIMED]:
        answer_in_turns(sides, [[request]] * len(sides))
    plain = generate_all(batchers[0], requests)
    peer, *speeds = (1 / side.token_seconds for side in sides)
    rows: list[Row] = []
    for name, batcher, speed in zip(args.drafts, batchers[1:], speeds, strict=True):
        changed = sum(one != other for one, other in zip(generate_all(batcher, requests), plain, strict=True))
        accepted = batcher.num_guessed / batcher.num_steps
        print(
            f"{name}: {changed} of {len(plain)} texts differ, {accepted:.2f} accepted tokens a step, "
            f"{speed:.1f} tokens/s, plain {peer:.1f}",
            flush=True,
        )
        row = new_row(name, speed, "tokens/s", 1, peer=round(peer, 1), ratio=round(speed / peer, 2))
        rows.append(row | {"accepted": round(accepted, 2), "ok": not changed})
    return report("speculation", rows)


if __name__ == "__main__":
    sys.exit(main())

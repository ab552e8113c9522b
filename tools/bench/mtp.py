"""Pretrain a small model with multi-token prediction (MTP), and decode with its MTP layer as the draft.

    python -m tools.bench.mtp --work runs/mtp-bench

Two models are trained on the novels with the same seed and the same tokens, one of them with MTP. The model
with MTP then continues held-out passages greedily, one at a time: without a draft, with its MTP layer, and
with two useless drafts. The sides take turns step by step. Times are CPU seconds of one thread, without the
prefill. A second run with the same `--work` reuses the models.

A small model soon repeats itself, and repetitions are easy to draft. The program therefore also reports the
share of repeated tokens, and the speed on only the part of each text before its first repetition.

Each training run takes about five CPU minutes.

Results for 20 layers, 8 million parameters and 310,000 tokens, with --mtp-depth 1 --mtp-weight 0.3, in
float32 on a busy EPYC. The model continues 40 passages by 64 tokens, and no draft changes any text.

    draft                                       acceptance rate  tokens per step  speed
    the MTP layer                               60 %             2.2              1.5
    the MTP layer, before the first repetition  64 %             2.0              1.5
    an MTP layer with random weights            0                1.0              0.96
    a random model of half the depth            0                1.0              0.96

Of the model's tokens, 53 % end a run of four that the text already contains. The second row leaves those out,
and covers 16 tokens of a text on average.
"""

import argparse
import json
import sys
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from tools.bench.inference.turns import Side, answer_in_turns
from tools.bench.learning.texts import Shards, shards_of
from tools.lib.program import Row, machine, new_parser, new_row, report, timed_row, work_folder
from tools.lib.tasks import port

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher, Draft
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.requests import ScoreRequest
from tokenmill.inference.speculative.drafts import ModelDraft
from tokenmill.inference.speculative.mtp import MtpDraft, load_mtp_draft
from tokenmill.inference.stored_weights import load_mtp_layers, whole_tensors
from tokenmill.models.checkpoint.tensor_files import open_folder
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.devices import cpu_has_bfloat16
from tokenmill.tokens.shards import TokenShard
from tokenmill.training import trainer
from tokenmill.training.planning.scaling_rules import TrainingBudget, training_for

MODEL = TransformerConfig(
    vocab_size=2048,
    hidden_size=192,
    num_layers=20,
    num_heads=3,
    num_kv_heads=3,
    head_dim=64,
    intermediate_size=384,
    tied_embeddings=False,
    qk_norm="head",
    init="zero_outputs",
)
"""Deep for its size, as large models are, so that one block costs little beside the whole model."""
SEQ_LEN = 128
PROMPT_TOKENS = 48
NEW_TOKENS = 64
HELDOUT_SEQUENCES = 256
MTP_WEIGHT = 0.3
REPEATED_TOKENS = 4
"""A token counts as repeated if it ends a run of this many tokens that the text already contains."""


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("--work", type=Path, help="a folder that keeps the tokens and the models")
    parser.add_argument("--flops", type=float, default=1.6e13, help="of the run without MTP (%(default)g)")
    parser.add_argument("--prompts", type=int, default=40, help="held-out passages (%(default)s)")
    parser.add_argument("--draft-tokens", type=int, default=4, help="at most, in a step (%(default)s)")
    return parser.parse_args()


def train(shards: Shards, flops: float, depth: int, work: Path) -> str:
    """Pretrain the model with this many MTP layers, unless that is done, and return its checkpoint."""
    folder = work / f"{flops:g}-flops-depth-{depth}"
    record = folder / "checkpoint.json"
    if not record.exists():
        num_tokens = TokenShard(str(shards.train)).num_tokens
        budget = TrainingBudget(
            flops=flops, text_tokens=num_tokens, vocab_size=MODEL.vocab_size, model=MODEL, seq_len=SEQ_LEN
        )
        config = replace(
            training_for(budget),
            device="cpu",
            dtype="bfloat16" if cpu_has_bfloat16() else "float32",
            num_threads=1,
            heldout_sequences=4,
            last_heldout_sequences=4,
        )
        if depth:
            config = replace(config, mtp_depth=depth, mtp_weight=MTP_WEIGHT)
        began = time.process_time()
        task = shards.task(folder)
        trainer.run(config, task)
        seconds = time.process_time() - began
        num_trained = config.consumed_tokens(config.num_steps)
        print(
            f"MTP depth {depth}: trained on {num_trained:,} tokens in {seconds:.0f} CPU seconds", flush=True
        )
        record.write_text(json.dumps(str(port(task, "checkpoint")[0].parent)))
    return str(json.loads(record.read_text()))


def read_passages(shards: Shards, count: int, length: int) -> list[tuple[int, ...]]:
    """Return passages that are evenly spaced over the held-out text."""
    ids = TokenShard(str(shards.heldout)).ids
    starts = np.linspace(0, len(ids) - length, count + 2, dtype=int)[1:-1]
    return [tuple(ids[start : start + length].tolist()) for start in starts]


def measure_loss(engine: Engine, passages: list[tuple[int, ...]]) -> float:
    """Return the loss of the next token, in nats."""
    requests = [ScoreRequest(context=ids[:1], continuations=(ids[1:],)) for ids in passages]
    logprob = sum(score.logprob for [score] in engine.loglikelihood(requests))
    return -logprob / sum(len(ids) - 1 for ids in passages)


def build_useless_drafts(engine: Engine, num_tokens: int) -> dict[str, Draft]:
    """Return an MTP layer and a draft model of half the depth, both with random weights."""
    config = replace(MODEL, num_layers=MODEL.num_layers // 2, init=TransformerConfig.init)
    random_layer = Transformer(replace(config, num_mtp_layers=1)).mtp.state_dict(prefix="mtp.")
    layers = load_mtp_layers(engine.model, 1, whole_tensors(random_layer.items()))
    return {
        "a random MTP layer": MtpDraft(engine, layers, num_tokens),
        "a random draft model": ModelDraft(Engine(Transformer(config), engine.config), num_tokens),
    }


def decode(engine: Engine, drafts: list[Draft | None], requests: list[TextRequest]) -> list[Side]:
    """Answer the requests with each draft, after one answer that warms up the kernels."""
    for draft in drafts:
        with Batcher(engine, draft=draft) as batcher:
            answer_in_turns([Side(batcher)], [requests[:1]])
    sides = [Side(Batcher(engine, draft=draft), clock=time.process_time) for draft in drafts]
    for request in requests:
        answer_in_turns(sides, [[request]] * len(sides))
    return sides


def find_repeated(prompt: tuple[int, ...], new_ids: list[int]) -> list[bool]:
    """Return for each new token whether it is repeated.

    >>> find_repeated((1, 2, 3, 4, 1), [2, 3, 4, 5])
    [False, False, True, False]
    """
    ids = (*prompt, *new_ids)
    runs = [ids[max(end - REPEATED_TOKENS, 0) : end] for end in range(1, len(ids) + 1)]
    return [runs[index] in runs[:index] for index in range(len(prompt), len(ids))]


def speed_row(work: str, side: Side, plain: Side, **limits: float) -> Row:
    """Compare a draft's speed with plain decoding."""
    return timed_row(
        work,
        1 / side.token_seconds,
        "tokens/s",
        0,
        peer=round(1 / plain.token_seconds),
        ratio=round(plain.token_seconds / side.token_seconds, 3),
        acceptance_rate=round(side.batcher.acceptance_rate or 0.0, 3),
        tokens_per_step=round(1 + side.batcher.num_guessed / side.batcher.num_steps, 2),
        paused_share=round(side.batcher.num_paused / side.batcher.num_steps, 3),
        **limits,
    )


def measure_drafts(engine: Engine, url: str, prompts: list[tuple[int, ...]], num_tokens: int) -> list[Row]:
    """Decode the prompts with and without drafts, and then again up to each text's first repetition."""
    requests = [TextRequest(name="", ids=ids, max_new_tokens=NEW_TOKENS) for ids in prompts]
    draft = load_mtp_draft(url, engine, num_tokens)
    useless = build_useless_drafts(engine, num_tokens)
    plain, drafted, *others = decode(engine, [None, draft, *useless.values()], requests)
    changed = [
        one != other
        for side in (drafted, *others)
        for one, other in zip(side.texts, plain.texts, strict=True)
    ]
    repeated = [find_repeated(ids, text) for ids, text in zip(prompts, plain.texts, strict=True)]
    shortened = [
        replace(request, max_new_tokens=max([*flags, True].index(True), 1))
        for request, flags in zip(requests, repeated, strict=True)
    ]
    new_plain, new_drafted = decode(engine, [None, draft], shortened)
    return [
        new_row("greedy texts that a draft changes", sum(changed), f"of {len(changed)}", at_most=0),
        new_row("acceptance rate of the MTP layer", drafted.batcher.acceptance_rate or 0.0, "", 3),
        speed_row("decoding with the MTP layer", drafted, plain, at_least=1.0, aim=1.3),
        new_row("repeated tokens in these texts", float(np.mean(repeated)), "", 3),
        new_row("tokens before the first repetition", float(np.mean([*map(len, new_plain.texts)])), "", 1),
        speed_row("decoding with the MTP layer, before the first repetition", new_drafted, new_plain),
        *(
            speed_row(f"decoding with {name}", side, plain, at_least=0.9)
            for name, side in zip(useless, others, strict=True)
        ),
    ]


def main() -> int:
    """Train, measure, and print a table and one JSON object."""
    args = parse()
    print(machine())
    with work_folder(args.work) as work:
        shards = shards_of("novels", MODEL.vocab_size, work)
        urls = [train(shards, args.flops, depth, work) for depth in (1, 0)]
        torch.set_num_threads(1)
        config = EngineConfig(device="cpu", dtype="float32", seq_len=SEQ_LEN)
        engines = [Engine.from_checkpoint(open_folder(url), config) for url in urls]
        passages = read_passages(shards, HELDOUT_SEQUENCES, SEQ_LEN)
        loss, peer = (measure_loss(engine, passages) for engine in engines)
        comparison = {"peer": round(peer, 3), "ratio": round(loss / peer, 4), "at_most": 1.02}
        rows = [new_row("held-out loss with MTP, beside a run without", loss, "nats", 3, **comparison)]
        prompts = read_passages(shards, args.prompts, PROMPT_TOKENS)
        rows += measure_drafts(engines[0], urls[0], prompts, args.draft_tokens)
    return report("mtp", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())

"""Held-out loss after a given time, beside a page of plain PyTorch and n-gram models.

    python -m tools.bench.learning  # the novels, at 60, 240 and 960 s of one thread
    python -m tools.bench.learning --texts code little FILE.txt --seconds 120
    python -m tools.bench.learning --only ablations  # the rules with one thing changed, two seeds each
    python -m tools.bench.learning --only optimizers  # Muon beside AdamW, both tuned, at three sizes
    python -m tools.bench.learning --only ladder --run RUN  # trains what scaling-ladder has predicted

Our seconds are CPU seconds, and include the sizing and the initialisation; the plain trainer gets as many,
and at least the budget. Each chooses its vocabulary, so losses are in bits per byte.

Results:

The program measures held-out bits per byte on one thread of an EPYC without bfloat16 (Zen 3). The peer is a
page of untuned PyTorch, `tools/bench/learning/peer.py`. tokenmill's time includes sizing and initialization.
The n-gram models always count the whole text.

    text                           seconds  tokenmill  plain PyTorch  share of the core's peak  bigram  4-gram
    61 MB of novels                60       1.69       1.97           45 %                      1.71    1.52
                                   240      1.60       1.69           59 %
                                   960      1.50       1.53           52 %
    13 MB of code, --texts code    60       2.13       2.55           47 %                      2.36    1.88
    2 MB of novels, --texts        60       1.87       2.00           45 %                      1.91    1.87
      little
    0.4 MB of tiny Shakespeare,    60       2.07       2.09           40 %                      2.26    2.13
      read several times
    3.5 MB of Russian, Debian's    60       1.14       1.24           46 %                      1.18    1.06
      fortunes-ru

Most of the lead comes from the bigram initialization, not from faster training. tokenmill starts from the
bigram counts of the text, and the peer from random weights. The lead shrinks with the budget, and says
nothing about large training runs.

The output layer takes most of a step. `own-model` with its defaults, ten minutes on two such cores, gets 1.51
on the novels.

`scaling-ladder` on the novels with `vary: []` predicts 4.49 nats per token for eight times its largest rung,
and `python -m tools.bench.learning --only ladder --run RUN` measures 4.47.

`python -m tools.bench.learning --only ablations` trains each variant on 61 MB of novels for 10¹² FLOPs, or
half a minute of a Zen 3 core. Figures are means of two seeds, which differ by 0.004 at most, and by 0.014 in
the fourth row.

    change                                                      held-out bits per byte
    none: width 64, 1 layer, 8,192 ids, 896 tokens a step       1.738
    no bigram initialization                                    1.977
    and GPT-2's initialization with tied embeddings             1.983
    and no QK-norm, AdamW with one learning rate, cosine decay  2.292
    one learning rate for all parameters                        1.810
    2,048 ids                                                   1.890
    16,384 ids                                                  1.749
    one long sequence a step                                    1.753
    four times the batch                                        1.750
    no QK-norm                                                  1.742
    cosine decay to 10 %                                        1.741
    AdamW in place of Muon, at half the rate                    1.733
    4 layers                                                    1.733

What matters is the initialization, the vocabulary, and the learning rates of the embedding and output layer.
QK-norm, the schedule's shape, depth and Muon make little difference at this size. tokenmill keeps QK-norm and
Muon because larger published training runs gain from them.

`--only optimizers` tunes the learning rates of Muon and AdamW at three sizes, up to three layers of width
160. At equal tokens their losses differ by at most 0.003, and Muon takes 1.1 to 1.5 times as long.
"""

import argparse
import functools
import multiprocessing
import os
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path

from tools.bench.learning import ablations
from tools.bench.learning.measurements import budget_of, in_time, ladder, ngrams
from tools.bench.learning.texts import NAMES, shards_of
from tools.lib.program import Row, format_row, machine, new_parser, report, work_folder

from tokenmill.training.planning.scaling_rules import vocab_size_for
from tokenmill.training.planning.size_choice import guess_flops

PEER_VOCAB_SIZE = 8192
ABLATION_FLOPS = 1e12
Work = Callable[[], list[Row]]


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=("time", "ablations", "optimizers", "ladder"), default="time")
    parser.add_argument(
        "--texts", nargs="+", default=["novels"], help=f"of {', '.join(NAMES)}; or text files"
    )
    parser.add_argument("--seconds", nargs="+", type=float, default=[60, 240, 960], help="budgets")
    parser.add_argument("--run", type=Path, help="a complete run of the recipe scaling-ladder")
    parser.add_argument(
        "--workers", type=int, default=len(os.sched_getaffinity(0)), help="trainings at a time"
    )
    parser.add_argument("--work", type=Path, help="folder for token shards; it is kept")
    options = parser.parse_args()
    if options.only == "ladder" and not options.run:
        parser.error("--only ladder needs --run")
    return options


def works_of(options: argparse.Namespace, work: Path) -> list[Work]:
    """Independent measurements, the longest first."""
    shards = functools.cache(functools.partial(shards_of, work=work))
    if options.only == "ladder":
        return [functools.partial(ladder, options.run, work)]
    if options.only == "optimizers":
        text = shards(options.texts[0], ablations.OPTIMIZER_VOCAB_SIZE)
        return [
            functools.partial(ablations.optimizers, size, text, work)
            for size in ablations.OPTIMIZER_SIZES[::-1]
        ]
    if options.only == "ablations":
        sizes = {
            name: ablations.VOCAB_SIZES.get(name, vocab_size_for(ABLATION_FLOPS))
            for name in ablations.ABLATIONS
        }
        return [
            functools.partial(ablations.ablation, name, shards(options.texts[0], size), ABLATION_FLOPS, work)
            for name, size in sizes.items()
        ]
    works: list[Work] = []
    for seconds in sorted(options.seconds, reverse=True):
        for name in options.texts:
            ours = shards(name, vocab_size_for(guess_flops(budget_of(seconds))))
            works.append(functools.partial(in_time, name, seconds, ours, shards(name, PEER_VOCAB_SIZE), work))
    return works + [functools.partial(ngrams, name, shards(name, PEER_VOCAB_SIZE)) for name in options.texts]


def main() -> int:
    """Measure; returns the exit code."""
    options = parse()
    print(machine(), flush=True)
    context = multiprocessing.get_context("spawn")
    with work_folder(options.work) as work, ProcessPoolExecutor(options.workers, context) as pool:
        futures = [pool.submit(each) for each in works_of(options, work)]
        for future in as_completed(futures):
            print("\n".join(map(format_row, future.result())), flush=True)
    return report(f"learning, {options.only}", [row for future in futures for row in future.result()])


if __name__ == "__main__":
    sys.exit(main())

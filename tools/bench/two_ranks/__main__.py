"""Compare the CPU time of a training step on two ranks with that of torchtitan, over gloo.

    python -m venv PEERS/torchtitan
    PEERS/torchtitan/bin/pip install torchtitan==0.3.0 torch==2.13.0 triton==3.7.1
    python -m tools.bench.two_ranks --peer PEERS/torchtitan/bin/python

`tokenmill run` and torchtitan's Trainer train a Llama of 5 million parameters from the same weights, on the
same batches and with the same AdamW. The layouts are a pipeline (1F1B), data parallelism (DP) and tensor
parallelism (TP). The sides take turns, and their losses must be equal at every step. torchtitan_peer.py lists
the changes that torchtitan needs on a CPU. The program needs Linux, and about two CPU minutes for a round.
"""

import argparse
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from tools.bench.two_ranks import sides
from tools.lib.meter import measure
from tools.lib.program import Row, new_parser, new_row, report, timed_row, work_folder
from tools.lib.runs import print_versions

MIN_STEPS = sides.NUM_WARM_UP_STEPS + 2


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("--peer", type=Path, required=True, help="the Python that has torchtitan")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each side (%(default)s)")
    parser.add_argument("--steps", type=int, default=16, help="steps of a run (%(default)s)")
    parser.add_argument("--only", nargs="+", choices=sides.LAYOUTS, default=sides.LAYOUTS, help="layouts")
    parser.add_argument("--work", type=Path, help="a folder that keeps the inputs and the last runs")
    args = parser.parse_args()
    if not args.peer.is_file():
        parser.error(f"--peer {args.peer} does not exist; --help shows how to make it")
    if args.rounds < 1 or args.steps < MIN_STEPS:
        parser.error(f"a measurement needs at least one round of {MIN_STEPS} steps")
    return args


def measure_layout(layout: str, args: argparse.Namespace, folder: Path) -> Iterator[Row]:
    """Yield the rows of a layout: the difference of the losses, and a step's CPU time and traffic."""
    own, peer = sides.build_sides(layout, args.steps, folder, args.peer)
    differences = []
    rounds = []
    for number in range(args.rounds):
        for side in (peer, own) if number % 2 else (own, peer):
            measure(*side)
        differences.append(sides.find_loss_difference(own, peer))
        rounds.append([1000 * sides.read_steady_step(side) for side in (own, peer)])
    yield new_row(
        f"{layout}, largest difference of a step's loss",
        float(np.max(differences)),
        "nats",
        7,
        at_most=sides.MAX_LOSS_DIFFERENCE,
    )
    own_ms, peer_ms = map(statistics.median, zip(*rounds, strict=True))
    ratios = [round(ours / theirs, 3) for ours, theirs in rounds]
    comparison = {"peer": round(peer_ms), "ratio": statistics.median(ratios), "rounds": ratios}
    yield timed_row(f"{layout}, CPU time of a step", own_ms, "ms", 0, at_most=1, aim=0.8, **comparison)
    own_mb, peer_mb = (sides.read_steady_step(side, "bytes") / 1e6 for side in (own, peer))
    yield new_row(f"{layout}, sent in a step", own_mb, "MB", 1, peer=round(peer_mb, 1))


def main() -> int:
    """Measure, and print a table and one JSON object."""
    args = parse()
    print_versions()
    with work_folder(args.work) as work:
        rows = [row for layout in args.only for row in measure_layout(layout, args, work / layout)]
    return report("two_ranks", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())

"""Check that nanoGPT's CPU recipe reaches its held-out loss here, and that all layouts give one curve.

    python -m tools.compare.shakespeare tinyshakespeare.jsonl.gz
    python -m tools.compare.shakespeare input.txt --only curves

Splits the text as nanoGPT does, nine tenths and one, and runs configs/recipes/shakespeare.yaml: whole, on one
rank, and for twenty steps alone, on two data parallel, two tensor parallel and two pipeline ranks.
"""

import statistics
import sys
from pathlib import Path

from tools.lib.program import Row, new_parser, new_row, report, work_folder
from tools.lib.runs import print_versions
from tools.lib.shakespeare import metrics, split

MAX_LOSS = 1.88  # README.md of github.com/karpathy/nanoGPT, "I only have a macbook"
MAX_DIFFERENCE = 1e-5  # of float32
WHOLE_STEPS = 2000
NUM_STEPS = 20
LAYOUTS = {"one": (1, 3, ""), "dp2": (2, 3, ""), "tp2": (2, 3, "tp"), "pp2": (2, 3, "pp")}
"""Name -> ranks, sequences per microbatch, axis of size two."""


def loss(folder: Path, inputs: dict[str, Path]) -> list[Row]:
    """The whole recipe: the loss at its end, and how soon it is as low as nanoGPT's at its end."""
    records = metrics(folder / "whole", inputs)
    evaluated = [record for record in records if record["heldout_loss"] is not None]
    for record in evaluated:
        print(f"step {record['step']}: held-out loss {record['heldout_loss']:.4f}", flush=True)
    value = evaluated[-1]["heldout_loss"]
    step = next(
        (record["step"] for record in evaluated if record["heldout_loss"] <= MAX_LOSS), WHOLE_STEPS + 1
    )
    speed = statistics.median(record["tokens_per_second"] for record in records)
    print(f"{speed:.0f} tokens/s on one thread; tools.bench.workloads compares it with nanoGPT")
    work = f"held-out loss after {WHOLE_STEPS} steps"
    first = new_row(f"first measured step with a loss of {MAX_LOSS}", step, "steps", at_most=WHOLE_STEPS)
    first |= {"peer": WHOLE_STEPS, "ratio": WHOLE_STEPS / step}
    return [new_row(work, value, "nats per character", at_most=MAX_LOSS), first]


def curves(folder: Path, inputs: dict[str, Path]) -> list[Row]:
    """Losses of the first steps in every layout against one rank."""
    short = [f"config.num_steps={NUM_STEPS}", "config.schedule.warmup_steps=5", "config.log_every_steps=1"]
    short += ["config.heldout_sequences=24", "config.checkpoint_every_steps=100"]
    losses: dict[str, list[float]] = {}
    for name, (tasks, size, axis) in LAYOUTS.items():
        values = [*short, f"resources.tasks={tasks}", f"config.microbatch_size={size}"]
        values += [f"config.parallel.{axis}=2"] if axis else []
        losses[name] = [record["loss"] for record in metrics(folder / name, inputs, *values)]
        print(f"{name}: {' '.join(f'{value:.6f}' for value in losses[name])}", flush=True)
    rows = []
    for name in list(LAYOUTS)[1:]:
        pairs = zip(losses[name], losses["one"], strict=True)
        worst = max(abs(got - want) / want for got, want in pairs)
        work = f"{name}, largest difference from one rank in {NUM_STEPS} steps"
        rows.append(new_row(work, worst, "relative", at_most=MAX_DIFFERENCE))
    return rows


def main() -> int:
    """Run, print, and end with one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("text", type=Path, help="the text, or JSON lines with a text; may be .gz")
    parser.add_argument("--only", choices=("loss", "curves"), help="one of the two checks")
    parser.add_argument("--work", type=Path, help="folder of the runs, kept; otherwise a temporary one")
    options = parser.parse_args()
    print_versions()
    with work_folder(options.work) as folder:
        inputs = split(options.text, folder / "documents")
        rows = curves(folder, inputs) if options.only != "loss" else []
        rows += loss(folder, inputs) if options.only != "curves" else []
    return report("shakespeare", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())

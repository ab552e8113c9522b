"""Held-out loss of a small training with FP8 matmuls, compared with bfloat16, for two seeds.

    python -m tools.compare.fp8 wikitext2_valid.jsonl.gz

A CPU rounds and multiplies as a GPU does, but it adds more exactly than the FP8 tensor cores of an H100.
"""

import sys
from pathlib import Path

from tools.lib.program import new_parser, new_row, report, work_folder
from tools.lib.runs import print_versions, run_cli, training_jobs, write_yaml

import tokenmill

MAX_DIFFERENCE = 0.01
TRAINER = {"preset": "pico", "dtype": "bfloat16", "seq_len": 64, "batch_size": 8, "microbatch_size": 8}
TRAINER |= {"schedule": {"shape": "cosine", "peak_learning_rate": 1e-3, "warmup_steps": 40}}


def main() -> int:
    """Train twice for each seed, on the same tokens."""
    parser = new_parser(__doc__)
    parser.add_argument(
        "documents", type=Path, help="a megabyte of text in one language, in dozens of documents"
    )
    parser.add_argument("--steps", type=int, default=500, help="%(default)s")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2], help="%(default)s")
    options = parser.parse_args()
    print_versions()
    config = TRAINER | {"num_steps": options.steps, "last_heldout_sequences": 512}
    jobs = training_jobs("documents", 1024, 0.1, config)
    train = jobs.pop("train")
    train["inputs"]["heldout"] = "tokens.heldout"
    for seed in options.seeds:
        for kind in ("fp8", "bfloat16"):
            jobs[f"{kind}-{seed}"] = train | {"config": config | {"seed": seed, "fp8": kind == "fp8"}}
    recipe = {"name": "fp8", "inputs": {"documents": str(options.documents.resolve())}, "jobs": jobs}
    rows = []
    with work_folder() as work:
        run_cli(
            "run", write_yaml(work / "fp8.yaml", recipe), "--run-dir", work / "run", "--executor", "local"
        )
        run = tokenmill.open_run(work / "run")
        for seed in options.seeds:
            ours, peer = (run.metrics(f"{kind}-{seed}")[-1]["heldout_loss"] for kind in ("fp8", "bfloat16"))
            is_close = 0 < abs(ours / peer - 1) <= MAX_DIFFERENCE  # equal losses would mean that FP8 was off
            figures = {"peer": round(peer, 4), "ratio": round(ours / peer, 4)}
            rows.append(new_row(f"held-out loss, seed {seed}", ours, "nats", 4, ok=is_close, **figures))
    return report("compare/fp8", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())

"""SFT, DPO and RLOO against TRL: steps per second and peak memory, with the same model, rows and batch.

    python -m tools.bench.alignment MODEL preferences.jsonl.gz --peer PEER/bin/python

Both train all weights in float32 on one thread and recompute activations, which is TRL's default; our RLOO
also sets ``offload``. A step has eight answers: of eight conversations, of four preferences, or sampled for
two prompts. Every step has the same rows, the first short ones of the file. Time is CPU time of the steps
after the first.

TRL pads its batch, repeats each prompt for every answer, computes entropies for its log, and holds the
reference model throughout. We pack the batch, and load the reference only while it is needed.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from typing import Any

import fsspec
from tools.lib.program import Row, machine, new_parser, report, timed_row

SPEED_AIM, MEMORY_AIM = 1.5, 0.7
METHODS = {
    "sft": (8, 8, {"completion": "chosen"}),
    "dpo": (4, 4, {"chosen": "chosen", "rejected": "rejected"}),
    "rloo": (2, 8, {}),
}
"""Method -> rows, batch size, and where its answers come from."""


def job_of(method: str, options: argparse.Namespace) -> dict[str, Any]:
    """The work of both sides."""
    count, batch_size, answers = METHODS[method]
    with fsspec.open(options.preferences, compression="infer") as file:
        preferences = list(map(json.loads, file))
    short = [
        r
        for r in preferences
        if len(r["prompt"] + max(r["chosen"], r["rejected"], key=len)) <= options.characters
    ]
    rows = [
        {"prompt": [{"role": "user", "content": row["prompt"]}]}
        | {name: [{"role": "assistant", "content": row[source]}] for name, source in answers.items()}
        for row in short[:count]
    ]
    job = {key: vars(options)[key] for key in ("model", "steps", "new_tokens")}
    return job | {
        "method": method,
        "rows": rows,
        "batch_size": batch_size,
        "recompute": not options.no_recompute,
    }


def measure(python: str, side: str, job: Mapping[str, Any]) -> dict[str, float]:
    """Figures of one side, from a process of its own."""
    with tempfile.TemporaryDirectory(prefix="tokenmill-alignment-") as folder:
        command, text = [python, "-m", f"tools.bench.alignment.{side}"], json.dumps({**job, "folder": folder})
        done = subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True)
    result: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    print(job["method"], side, ", ".join(f"{name} {value:.4g}" for name, value in result.items()), flush=True)
    return result


def row(work: str, unit: str, ours: float, peer: float, **limit: float) -> Row:
    """A line of the result."""
    is_met = limit.get("at_least", 0) <= ours / peer <= limit.get("at_most", float("inf"))
    return timed_row(
        work, ours, unit, 4, peer=round(peer, 4), ratio=round(ours / peer, 2), **limit, ok=is_met
    )


def main() -> int:
    """Measure; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("model", help="a Hugging Face folder with a chat template")
    parser.add_argument("preferences", help="JSON lines with the texts prompt, chosen and rejected")
    parser.add_argument("--peer", required=True, help="Python with trl")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS, help="(all)")
    parser.add_argument("--steps", type=int, default=2, help="2 or more (%(default)s)")
    parser.add_argument(
        "--characters", type=int, default=500, help="of a prompt with an answer (%(default)s)"
    )
    parser.add_argument("--new-tokens", type=int, default=32, help="of a sampled answer (%(default)s)")
    parser.add_argument("--no-recompute", action="store_true", help="neither recomputes or offloads")
    options, rows = parser.parse_args(), []
    print(machine())
    for method in options.methods:
        job = job_of(method, options)
        sides = measure(sys.executable, "own", job), measure(options.peer, "peer", job)
        rows.append(
            row(f"{method}, speed", "steps/s", *(1 / each["seconds"] for each in sides), at_least=SPEED_AIM)
        )
        rows.append(
            row(f"{method}, memory", "GB", *(each["bytes"] / 1e9 for each in sides), at_most=MEMORY_AIM)
        )
    return report("alignment", rows)


if __name__ == "__main__":
    sys.exit(main())

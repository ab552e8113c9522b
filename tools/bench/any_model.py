"""A published model through transformers against tokenmill's own code for it, on one core.

    python -m tools.bench.any_model                  # SmolLM2-135M-Instruct
    python -m tools.bench.any_model FOLDER --steps 8

SFT: both take the same steps in turn, and must have the same losses. Decoding: 16 sequences through
transformers' layers in tokenmill's engine, against the batched ``generate`` of transformers.
All times are CPU time.
"""

import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
import transformers
from tools.lib import alignment_jobs as jobs
from tools.lib.program import Row, new_parser, new_row, report, timed_row, work_folder
from tools.lib.runs import print_versions

from tokenmill.alignment import sft
from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.weights import Role
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.decoding import Prompt
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.loading import load_model, lone_world
from tokenmill.inference.resolving import folder_of
from tokenmill.models.checkpoint import tensor_files

IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
BATCH_SIZE = 8
NUM_SEQUENCES = 16
NUM_NEW_TOKENS = 48
PROMPT_LEN = 32
NUM_ROUNDS = 3
ENGINE = EngineConfig(device="cpu", dtype="float32")


def measure(work: Callable[..., Any], *arguments: Any) -> tuple[float, Any]:
    """Return the CPU seconds of a function, and its result."""
    start = time.process_time()
    result = work(*arguments)
    return time.process_time() - start, result


def take_step(model: ExampleModel, updater: Updater, step: int, batch: list[Example]) -> float:
    """Return the loss of one step of SFT."""
    return updater.update(step, model.run(*sft.objective(model, batch), learn=True))["loss"]


def compare_tuning(folder: Path, ids: list[int], work: Path, num_steps: int) -> list[Row]:
    """Return the rows of losses and of speed; the first step warms up."""
    config = TuningConfig(device="cpu", dtype="float32", learning_rate=1e-4)
    trainings = {}
    for name in ("tokenmill", "transformers"):
        imported = jobs.run_job(IMPORT, {"implementation": name}, work / name, model=jobs.files(folder))
        source = tensor_files.open_pieces(imported["checkpoint"])
        model = ExampleModel(source, lone_world(ENGINE), config, Role(learns=True))
        trainings[name] = model, Updater(model, config, num_steps)
    gaps, ratios = [], []
    for step in range(1, num_steps + 1):
        starts = range(step * 2000, step * 2000 + 200 * BATCH_SIZE, 200)
        batch = [
            Example(ids[at : at + 40], [Answer(ids[at + 40 : at + 80 + 12 * n])])
            for n, at in enumerate(starts)
        ]
        (own_seconds, own), (seconds, loss) = (
            measure(take_step, *each, step, batch) for each in trainings.values()
        )
        gaps.append(abs(own - loss))
        ratios.append(own_seconds / seconds)
    speed = statistics.median(ratios[1:])
    assert trainings["transformers"][0].config.is_whole
    gap = torch.tensor(gaps).max().item()  # max() would pass over a NaN
    return [
        new_row(f"largest difference of {num_steps} losses of SFT", gap, "nats", 8, at_most=1e-4),
        timed_row("speed of SFT through transformers", speed, "times tokenmill's own", 3, at_least=0.8),
    ]


def compare_decoding(folder: Path, ids: list[int]) -> list[Row]:
    """Return the rows of equal texts and of speed."""
    engine = load_model(f"{folder}#implementation=transformers", ENGINE).engine
    peer = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    rows = [ids[at : at + PROMPT_LEN] for at in range(0, 500 * NUM_SEQUENCES, 500)]
    prompts = [Prompt(name=str(number), ids=tuple(row)) for number, row in enumerate(rows)]

    def decode() -> list[list[int]]:
        texts = engine.generate(
            prompts, max_new_tokens=NUM_NEW_TOKENS, sampling=SamplingConfig(temperature=0)
        )
        return [list(text.ids) for (text,) in texts]

    def generate() -> list[list[int]]:
        inputs = torch.tensor(rows)
        options = {
            "max_new_tokens": NUM_NEW_TOKENS,
            "do_sample": False,
            "eos_token_id": [len(peer.lm_head.weight) - 1],
        }
        return list(
            peer.generate(inputs, attention_mask=torch.ones_like(inputs), **options)[:, PROMPT_LEN:].tolist()
        )

    rounds = [(measure(decode), measure(generate)) for _ in range(NUM_ROUNDS)]
    (_, ours), (_, theirs) = rounds[0]
    num_tokens = NUM_SEQUENCES * NUM_NEW_TOKENS
    speed, peer_speed = (num_tokens / min(each[side][0] for each in rounds) for side in (0, 1))
    figures = {"peer": round(peer_speed, 1), "ratio": round(speed / peer_speed, 3), "at_least": 1.0}
    return [
        new_row(
            "greedy sequences that differ",
            sum(a != b for a, b in zip(ours, theirs, strict=True)),
            "",
            at_most=0,
        ),
        timed_row(f"decoding {NUM_SEQUENCES} sequences", speed, "tokens/s", 1, **figures),
    ]


def main() -> int:
    """Print the rows, and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("model", nargs="?", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=5, help="of SFT; at least 2")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print_versions(f"transformers {transformers.__version__}")
    folder = Path(folder_of(options.model, "checkpoint"))
    ids = transformers.AutoTokenizer.from_pretrained(folder).encode("\n".join(topics.values()), verbose=False)
    with work_folder() as work:
        rows = compare_tuning(folder, ids, work, max(2, options.steps)) + compare_decoding(folder, ids)
    return report("bench_any_model", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())

"""Check open-r1's rewards, and its configs for GRPO and 8-bit AdamW, as `tokenmill convert` writes them.

    python -m venv PEER && PEER/bin/pip install trl==1.20.0 peft bitsandbytes
    python -m venv PINNED
    PINNED/bin/pip install trl==0.18.0 transformers==4.52.3 accelerate==1.4.0 math-verify==0.5.2 peft
    git clone https://github.com/huggingface/open-r1
    python -m tools.compare.open_r1 open-r1 --peer PEER/bin/python --pinned PINNED/bin/python

As in the converter, SFT follows TRL 1.20, and GRPO and the rewards follow the releases that open-r1 pins.
This environment needs bitsandbytes too. Both sides train a tiny model in one process, for two epochs that end
within a batch. TRL gets tokenmill's permutations. In GRPO both get the same answers, and TRL scores them with
open-r1's functions. TRL 0.18 also gets the number of steps, since its schedule would count the skipped ones.
It logs losses with four decimals.
"""

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import tokenizers
import yaml
from tools.lib.alignment_jobs import files, metrics_of, run_job, write_rows
from tools.lib.program import Row, new_parser, new_row, report, work_folder

from tokenmill.alignment.examples import Answer, Example, shuffle_epoch
from tokenmill.alignment.reinforcement import on_policy, r1_rewards
from tokenmill.recipes.conversion.writing import convert_config

PEER = Path(__file__).resolve().with_name("peer.py")
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "8-bit": ("OlympicCoder-32B/sft/config_v00.00.yaml", {}),
    "GRPO-Qwen": ("Qwen2.5-1.5B-Instruct/grpo/config_demo.yaml", {}),
    "GRPO-R1": ("DeepSeek-R1-Distill-Qwen-1.5B/grpo/config_demo.yaml", {}),
    "GRPO-weights": ("Qwen2.5-1.5B-Instruct/grpo/config_demo.yaml", {"reward_weights": [2, 1, 0.5]}),
}
LEFT_OUT = ("dataset_config", "dataset_num_proc", "push_to_hub", "use_vllm", "use_liger_kernel")
TAGS = ("<think>\n", "\n</think>\n", "<answer>\n", "\n</answer>")
FORMS = ("{0}so{1}{2}$\\boxed{{{4}}}${3}", "{0}\\boxed{{{4}}}", "The answer is $x = y = {4}$", "{0}{1}${4}$")
RESULTS = ("1", "2", r"\frac{1}{2}", "0.5", r"\frac12", "sqrt2", r"\sqrt{2}", r"2 \text{ cm}")


def make_rows(trainer: str) -> Iterator[dict[str, Any]]:
    """Yield rows with the columns of the published ones; some lack a result, or the end of the reasoning."""
    for number in range(11 if trainer == "grpo" else 18):
        answer = "<think>" + "so " * number + "</think>yes" * (number % 3)
        turns = [{"role": "user", "content": f"say {number}"}, {"role": "assistant", "content": answer}]
        solution = f"It is ${number % 3}$." if number % 4 else "By induction."
        yield {"messages": turns, "problem": "add " * number + "it", "solution": solution}


def train(folder: Path, published: Path, changes: dict[str, Any], model: Any) -> list[dict[str, Any]]:
    """Run the jobs of a converted config; writes the peer's inputs, and returns the records of the steps."""
    folder.mkdir()
    trainer = published.parent.name
    config = {key: each for key, each in yaml.safe_load(published.read_text()).items() if key not in LEFT_OUT}
    config |= {"torch_dtype": "float32", "bf16": False, "use_cpu": True, "report_to": "none", **changes}
    config |= {"learning_rate": 0.001, "num_train_epochs": 2, "save_strategy": "no"}
    config["per_device_train_batch_size"] = 2 if trainer == "grpo" else 4
    if trainer == "grpo":
        config |= {"num_generations": len(FORMS), "max_prompt_length": 340}
    (folder / "config.yaml").write_text(yaml.safe_dump(config))
    jobs = convert_config(str(folder / "config.yaml"), num_gpus=1, trainer=trainer).jobs
    rows = list(make_rows(trainer))
    written = write_rows(folder / "rows.jsonl", rows)
    inputs = model | run_job("prepare", jobs["examples"]["config"], folder / "rows", rows=written, **model)
    tokenizer = tokenizers.Tokenizer.from_file(str(folder.parent / "model/tokenizer.json"))
    answers = [tokenizer.encode(form.format(*TAGS, n % 3) + "</s>").ids for n, form in enumerate(FORMS)]

    def give_answers(policy: Any, request: Any, *_: Any) -> list[Example]:
        scored = iter(policy.outputs([Example(each, list(map(Answer, answers))) for each in request.prompts]))
        return [
            Example(each, [Answer(ids, logprobs=next(scored).tolist()) for ids in answers])
            for each in request.prompts
        ]

    orders = [shuffle_epoch(len(rows), config["seed"], epoch).tolist() for epoch in range(2)]
    given = {"trainer": trainer, "config": config, "rows": rows, "orders": orders, "answers": answers}
    size = jobs[trainer]["config"]["batch_size"]
    given["shuffles"] = [shuffle_epoch(size, config["seed"], 1 + n).tolist() for n in range(len(rows))]
    (folder / "peer.json").write_text(json.dumps(given))
    with mock.patch.object(on_policy, "sample", give_answers):
        outputs = run_job(jobs[trainer]["entry"], jobs[trainer]["config"], folder / "job", **inputs)
    return [each for each in metrics_of(outputs) if "loss" in each]


def make_texts(problems: Path | None) -> list[tuple[str, str]]:
    """Return answers, each with a solution."""
    draw = random.Random(0)
    pairs = [(form.format(*TAGS, a), f"So ${b}$.") for form in FORMS for a in RESULTS for b in RESULTS]
    for _ in range(1000):
        parts = [
            draw.choice([tag] * 6 + [tag.strip(), tag * 2]) + draw.choice(["", "", "a", "\n"]) for tag in TAGS
        ]
        pairs.append(("".join(parts), "By induction."))
    for row in map(json.loads, problems.read_text().splitlines() if problems else ()):
        solution = row["solution"]
        pairs += [
            (solution, solution.replace("\\boxed", "")),
            (draw.choice(FORMS).format(*TAGS, row["answer"]), solution),
        ]
    return pairs


def compare_rewards(pairs: list[tuple[str, str]], theirs: dict[str, Any]) -> Iterator[Row]:
    """Yield the number of answers that each function scores otherwise."""
    texts, solutions = zip(*pairs, strict=True)
    for name, own in (("accuracy", "accuracy"), ("format", "tag_format"), ("tag_count", "tag_count")):
        ours = getattr(r1_rewards, own)(texts, solution=solutions)
        count = sum(a != b for a, b in zip(ours, theirs[name], strict=True))
        yield new_row(f"{name}: 1 for {ours.count(1)} of {len(ours)}", count, "other scores", at_most=0)


def main() -> int:
    """Compare; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("checkout", type=Path, help="of huggingface/open-r1")
    parser.add_argument("--peer", required=True, help="Python with TRL 1.20 and bitsandbytes")
    parser.add_argument("--pinned", required=True, help="Python with the releases that open-r1 pins")
    parser.add_argument("--problems", type=Path, help="JSON lines with solution and answer, as in MATH-500")
    parser.add_argument("--work", type=Path, help="an empty folder that is kept")
    options = parser.parse_args()
    with work_folder(options.work) as work:
        subprocess.run([options.pinned, PEER, "model", work], check=True)
        model = run_job(
            "tokenmill.training.checkpointing.pretrained.run_import",
            {},
            work / "import",
            model=files(work / "model"),
        )
        ours = {
            name: train(work / name, options.checkout / "recipes" / path, changes, model)
            for name, (path, changes) in CASES.items()
        }
        pairs = make_texts(options.problems)
        (work / "texts.json").write_text(json.dumps(pairs))
        for python, trainer in ((options.peer, "sft"), (options.pinned, "grpo")):
            subprocess.run([python, PEER, trainer, work, options.checkout], check=True, stdout=sys.stderr)
        rows = list(compare_rewards(pairs, json.loads((work / "scores.json").read_text())))
        for name, records in ours.items():
            steps = list(zip(records, json.loads((work / name / "steps.json").read_text()), strict=True))
            worst = max(abs(own["loss"] - other["loss"]) for own, other in steps)
            rows.append(new_row(f"{name}, {len(steps)} losses", worst, "largest difference", at_most=1e-4))
            # Only by its KL term does the value of GRPO's loss depend on the weights.
            worst = max(abs(own["gradient_norm"] / other["grad_norm"] - 1) for own, other in steps)
            rows.append(new_row(f"{name}, gradient norm", worst, "largest relative difference", at_most=1e-4))
    return report("compare_open_r1", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())

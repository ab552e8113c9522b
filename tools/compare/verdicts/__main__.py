"""Compare the verdicts of real fine-tunings with the answers to fresh questions in transformers.

    python -m tools.compare.verdicts  # 210 trainings of a tiny model
    python -m tools.compare.verdicts --seeds 7 8  # 30 trainings for each seed
    python -m tools.compare.verdicts --seeds 7 --methods dpo --cases ruined --work kept
    python -m tools.compare.verdicts --model HuggingFaceTB/SmolLM2-135M-Instruct  # learned, ruined and random
    PYTHONPATH=../earlier/src python -m tools.compare.verdicts  # the verdict of another checkout

The jobs of the recipes sft, dpo and grpo run in this process, with and without keep_best. They hold out rows
as they do by default. Answers are labels, numbers or JSON.

learned    the answers follow a rule that the model does not know yet
ruined     the model knows the rule, and the learning rate is far too high
unchanged  the learning rate is too low to change an answer
random     the answers have nothing to do with the questions; one of them may be far more common
copies     as random, but each question has near-copies, which may also be in a file of --eval-data

A case is only an intention. A training counts by its gain: the share of right answers after it, less that
before it or that of the best constant answer, whichever is higher. Answers are greedy, but sampled for GRPO.
"""

import itertools
import json
import logging
import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
import transformers
from tools.compare.verdicts.rows import (
    COPIES,
    DESKS,
    FORMS,
    KNOWN_TROUBLES,
    NEW_TROUBLES,
    Item,
    Questions,
    Rule,
)
from tools.compare.verdicts.truth import measure_right, pretrain
from tools.lib.alignment_jobs import Files, files, run_task, write_rows
from tools.lib.program import Row, exit_on_sigterm, new_parser, new_row, report, work_folder

from tokenmill.config import values
from tokenmill.errors import TokenmillError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.huggingface.convert import hf_files
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.recipes.loading import load_recipe
from tokenmill.run_folder.jobs.job import Shard, Task

CASES = ("learned", "ruined", "unchanged", "random", "copies")
RECIPES = {"sft": ("conversations", "sft"), "dpo": ("preferences", "dpo"), "grpo": ("problems", "policy")}
"""Method -> its recipe's input of rows, and the job that trains."""
MIN_GAIN = 0.05
"""A smaller gain counts as none."""
MIN_LARGE_CHANGE = 0.3
"""A model has learned if it gains so much, and is ruined if it loses so much."""
MAX_FALSE_PERCENT = 5
MIN_FOUND_PERCENT = 80
_OPTIONS: dict[str, dict[str, Any]] = {
    "sft": {"learning_rate": 0.005},
    "dpo": {"learning_rate": 0.002, "beta": 0.5},
    "grpo": {"learning_rate": 0.003, "batch_size": 32, "num_samples": 4, "max_new_tokens": 8, "beta": 0}
    | {"rewards": [{"kind": "checker", "checker": "exact"}]},
}
_MEMORIZING: dict[str, dict[str, Any]] = {
    "sft": {"num_steps": 90, "batch_size": 48, "learning_rate": 0.01},
    "dpo": {"num_steps": 50, "learning_rate": 0.004},
    "grpo": {"batch_size": 64, "num_passes": 2, "beta": 0.1},  # a higher learning rate ends in one answer
}
"""Options with which random labels are memorized; otherwise near-copies would mislead no verdict."""
_NUM_MEMORIZED = {"sft": 150, "dpo": 40, "grpo": 24}
"""As many questions as a method memorizes in seconds; with few, a wide interval hides a leaking split."""
_RUINOUS_RATES = {"sft": (0.5, 1.0), "dpo": (0.02, 0.05), "grpo": (0.1, 0.3)}
_EVEN_LOTS = (0, 1, 2, 3)
_SKEWED_LOTS = (0, 0, 0, 0, 0, 1, 2, 3)


@dataclass(frozen=True, kw_only=True)
class Trial:
    """A training, and the fresh rows that show its effect."""

    name: str
    method: str
    case: str
    options: Mapping[str, Any]
    rows: Sequence[Item]
    test: Sequence[Item]
    eval_rows: Sequence[Item] = ()


@dataclass(frozen=True, kw_only=True)
class Finding:
    """The truth about a training, and whether its verdict claims that the task got better."""

    method: str
    case: str
    truth: str
    is_claimed: bool


def classify(before: float, after: float, guessing: float) -> str:
    """Return the truth about a training, given shares of right answers."""
    if before - after >= MIN_LARGE_CHANGE:
        return "ruined"
    gain = after - max(before, guessing)
    if gain >= MIN_LARGE_CHANGE:
        return "learned"
    return "small gain" if gain >= MIN_GAIN else "no gain"


def choose_rule(method: str, case: str, rng: random.Random) -> Rule:
    """Return the rule of a tiny model's training."""
    form = rng.choice(list(FORMS))
    if case == "ruined" or (case == "unchanged" and rng.random() < 0.5):
        return Rule(troubles=KNOWN_TROUBLES, asked_form=form, answers=FORMS[form])
    return Rule(
        troubles=NEW_TROUBLES,
        # Only SFT can teach another form than the model's, after which even a guess is sometimes right.
        asked_form=rng.choice(list(FORMS)) if method == "sft" else form,
        answers=rng.sample(FORMS[form], len(DESKS)),
        lots={"random": rng.choice([_EVEN_LOTS, _SKEWED_LOTS]), "copies": _EVEN_LOTS}.get(case, ()),
    )


def plan_tiny(seed: int, method: str, case: str, keep_best: bool) -> Trial:
    """Return a training of the tiny model, which depends on nothing but the arguments."""
    name = f"{seed}-{method}-{case}-{'best' if keep_best else 'last'}"
    rng = random.Random(name)
    questions = Questions(rng)
    rule = choose_rule(method, case, rng)
    options = {"num_steps": 30, "batch_size": 16, "microbatch_tokens": 2048} | _OPTIONS[method]
    options |= {"keep_best": keep_best, "seed": seed, "heldout_points": 10 if keep_best else 1}
    if case == "unchanged":
        options |= {"num_steps": 10, "learning_rate": rng.choice([1e-8, 1e-6])}
    if case == "ruined":
        options |= {"num_steps": 10, "learning_rate": rng.choice(_RUINOUS_RATES[method])}
        options |= {"beta": 0.1} if method == "dpo" else {}
    if method == "grpo" and rule.troubles == KNOWN_TROUBLES:
        options["temperature"] = 1.3  # a training stops with an error if every answer is right
    rows = rule.draw_items(
        questions, _NUM_MEMORIZED[method] if case == "copies" else rng.choice([100, 200, 400]), rng
    )
    eval_rows = []
    if case == "copies":
        options |= _MEMORIZING[method]
        rows += [replace(row, question=copy(row.question)) for row in rows for copy in rng.sample(COPIES, 4)]
        rng.shuffle(rows)
        if rng.random() < 0.3:
            eval_rows = [rows.pop() for _ in range(40)]
    test = rule.draw_test(questions, 400)
    return Trial(
        name=name, method=method, case=case, options=options, rows=rows, test=test, eval_rows=eval_rows
    )


def plan_published(seed: int, case: str) -> Trial:
    """Return a short training of a published model: SFT at the default learning rate, or a ruinous DPO."""
    method = "dpo" if case == "ruined" else "sft"
    name = f"{seed}-{method}-{case}"
    rng = random.Random(name)
    questions = Questions(rng)
    lots = _EVEN_LOTS if case == "random" else ()
    rule = Rule(troubles=KNOWN_TROUBLES, asked_form="label", answers=DESKS, lots=lots)
    options: dict[str, Any] = {"num_steps": 24, "heldout_points": 1, "seed": seed}
    if case == "ruined":
        options |= {"num_steps": 6, "learning_rate": 0.001}
    rows = rule.draw_items(questions, 100, rng)
    test = rule.draw_test(questions, 32)
    return Trial(name=name, method=method, case=case, options=options, rows=rows, test=test)


def train(trial: Trial, base: Path, folder: Path) -> tensor_files.Checkpoint:
    """Run the jobs of a trial's recipe, each as one shard, and return the result."""
    rows_input, trainer = RECIPES[trial.method]
    paths = {"model": base}
    for name, items in {rows_input: trial.rows, "eval_data": trial.eval_rows}.items():
        if items:
            paths[name] = folder / f"{name}.jsonl"
            write_rows(paths[name], [each.row(trial.method) for each in items])
    overrides = [f"inputs.{name}={path}" for name, path in paths.items()]
    overrides += [f"jobs.{trainer}.config.{key}={json.dumps(value)}" for key, value in trial.options.items()]
    # A published template may add a system prompt that is longer than the rows.
    overrides.append("jobs.examples.config.chat_template=chatml")
    known: dict[str, Files] = {name: files(path) for name, path in paths.items()}
    for job in load_recipe(trial.method, overrides).jobs:
        shard = Shard(index=0, inputs={name: known[source] for name, source in job.inputs.items()})
        task = Task(job=job, shard=shard, num_shards=1, attempt="a", job_url=str(folder / job.name))
        known |= {f"{job.name}.{port}": each for port, each in run_task(job.entry, job.config, task).items()}
        if job.name == trainer:
            break
    return tensor_files.open_pieces(known[f"{trainer}.checkpoint"])


def export(result: tensor_files.Checkpoint, tokenizer: Any, folder: Path) -> None:
    """Write a result as a Hugging Face folder."""
    tokenizer.save_pretrained(folder)
    config = values.build(TransformerConfig, result.state.model, "model")
    for name, data in hf_files(config, result.tensors().__getitem__, seq_len=2048, dtype=torch.float32):
        (folder / name).write_bytes(data)


def run_trial(trial: Trial, base: Path, work: Path) -> Finding:
    """Train, measure, and print the truth beside the verdict; the result is in ``work/NAME/tuned``."""
    start = time.process_time()
    folder = work / trial.name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    try:
        result = train(trial, base, folder)
    except TokenmillError as error:
        print(f"WRONG {trial.name}: {error}", flush=True)
        return Finding(method=trial.method, case=trial.case, truth="failed", is_claimed=False)
    export(result, tokenizer, folder / "tuned")
    result.close()
    before, after = (
        measure_right(each, tokenizer, trial.test, is_sampled=trial.method == "grpo")
        for each in (base, folder / "tuned")
    )
    guessing = max(Counter(each.right for each in trial.test).values()) / len(trial.test)
    truth = classify(before, after, guessing)
    tuning = result.state.extra["tuning"]
    # Users read the headline, and releases store nothing else, so either of the two makes the claim.
    is_claimed = tuning.get("outcome") == "better" or tuning["verdict"].startswith("Better")
    is_right = truth == "small gain" or is_claimed == (truth == "learned")
    print(
        f"{'right' if is_right else 'WRONG'} {trial.name}: {truth}, {before:.2f} to {after:.2f} with "
        f"{guessing:.2f} by guessing; {len(trial.rows)} rows such as {trial.rows[0].right}, "
        f"{len(trial.eval_rows)} of --eval-data; {time.process_time() - start:.1f} CPU s\n"
        f"      {tuning['verdict']}",
        flush=True,
    )
    if trial.case == "copies":
        share = measure_right(folder / "tuned", tokenizer, trial.rows, is_sampled=False)
        print(f"      Right answers on the given rows, which only memory explains: {share:.2f}")
    return Finding(method=trial.method, case=trial.case, truth=truth, is_claimed=is_claimed)


def run_published(model: str, seed: int, cases: Sequence[str], work: Path) -> Iterator[Finding]:
    """Yield the findings for a published model; the model that is ruined is the one that has learned."""
    base = Path(transformers.utils.cached_file(model, "model.safetensors")).parent
    learned = plan_published(seed, "learned")
    if {"learned", "ruined"} & set(cases):
        yield run_trial(learned, base, work)
    if "ruined" in cases:
        yield run_trial(plan_published(seed, "ruined"), work / learned.name / "tuned", work)
    if "random" in cases:
        yield run_trial(plan_published(seed, "random"), base, work)


def summarize(findings: Sequence[Finding]) -> Iterator[Row]:
    """Yield the share of claims for each truth, in all and by method; only the former have limits."""
    groups: dict[str, dict[str, Any]] = {
        "no gain": {"at_most": MAX_FALSE_PERCENT},
        "ruined": {"at_most": 0},
        "learned": {"at_least": MIN_FOUND_PERCENT},
        "small gain": {},
    }
    for truth, limits in groups.items():
        for method in ("all", *RECIPES):
            claims = [
                each.is_claimed for each in findings if each.truth == truth and method in ("all", each.method)
            ]
            if claims:
                percent = 100 * sum(claims) / len(claims)
                fields = limits if method == "all" else {}
                yield new_row(
                    f"{truth}, {method}: called better", percent, f"% of {len(claims)}", 1, **fields
                )
    # The easy cases would hide one that misleads the verdict often.
    for case in CASES:
        if claims := [each.is_claimed for each in findings if (each.truth, each.case) == ("no gain", case)]:
            share = 100 * sum(claims) / len(claims)
            yield new_row(f"no gain, case {case}: called better", share, f"% of {len(claims)}", 1)
    yield new_row(
        "failed trainings", sum(each.truth == "failed" for each in findings), f"of {len(findings)}", at_most=0
    )
    # Any verdict would pass if the trainings lost their effect. keep_best prevents half of the ruins.
    for case, percent in (("learned", 50), ("ruined", 25)):
        if hits := [each.truth == case for each in findings if each.case == case]:
            share = 100 * sum(hits) / len(hits)
            yield new_row(f"{case} as intended", share, f"% of {len(hits)}", 1, at_least=percent)


def main() -> int:
    """Run the trainings, print the truth and the verdict of each, and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, help="default: 0 to 6, or 0 with --model")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--methods", nargs="+", choices=list(RECIPES), default=list(RECIPES))
    either.add_argument("--model", help="a small model with ChatML's tokens, on the Hub or in a folder")
    parser.add_argument("--work", type=Path, metavar="FOLDER", help="keeps the tiny model and the trainings")
    options = parser.parse_args()
    if options.model and options.cases is not CASES and {"unchanged", "copies"} & set(options.cases):
        parser.error("--model has only the cases learned, ruined and random")
    exit_on_sigterm()
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)  # the trainings are bad on purpose
    transformers.logging.disable_progress_bar()
    findings: list[Finding] = []
    with work_folder(options.work) as work:
        if options.model:
            for seed in options.seeds or [0]:
                findings += run_published(options.model, seed, options.cases, work)
        else:
            if not (work / "base/tokenizer.json").exists():
                pretrain(work / "base")
            table = itertools.product(
                options.seeds or range(7), options.methods, options.cases, (False, True)
            )
            findings += [run_trial(plan_tiny(*each), work / "base", work) for each in table]
    return report("compare_verdicts", list(summarize(findings)), table=True)


if __name__ == "__main__":
    sys.exit(main())

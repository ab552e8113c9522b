"""Real runs, and the real command that serves them."""

import json
import random
import shutil

import pytest
from tools.lib.browser import running_ui
from tools.lib.runs import job_spec, training_jobs, write_yaml

import tokenmill

WORDS = (("The cat", "A sailor", "An owl"), ("sees", "paints", "finds"), ("a boat.", "the key.", "one lamp."))
TRAINER = {"preset": "test", "seq_len": 32, "batch_size": 4, "microbatch_size": 4, "num_steps": 30}
TRAINER |= {"log_every_steps": 1, "heldout_every_steps": 10, "checkpoint_every_steps": 10}


@pytest.fixture(scope="session")
def script():
    """It is in every document, item and URL."""
    return "<script>window.ran=1</script>"


@pytest.fixture(scope="session")
def odd_name():
    return '<img src=x onerror="ran=1"> é&%{y}'


@pytest.fixture(scope="session")
def runs(tmp_path_factory, script, odd_name):
    """A folder with the run ``first``, one with another learning rate, and a sweep of both."""
    work = tmp_path_factory.mktemp("ui")
    chance = random.Random(0)
    with (work / "documents.jsonl").open("w") as documents, (work / "items.jsonl").open("w") as items:
        for number in range(60):
            text = " ".join(chance.choice(words) for words in (*WORDS, [script]) * 8)
            page = {"id": f"page-{number}", "text": text, "url": f"https://pages.example/{number}/{script}"}
            print(json.dumps(page), file=documents)
            item = {"task": "quiz", "id": str(number), "query": f"{script} {number}", "choices": WORDS[0]}
            print(json.dumps(item | {"gold": chance.randrange(3)}), file=items)
    jobs = training_jobs("documents", 320, 0.1, TRAINER | {"schedule": {"warmup_steps": 2}})
    jobs["train"]["inputs"]["heldout"] = "tokens.heldout"
    inputs = {"checkpoint": "train.checkpoint", "tokenizer": "tokenizer.tokenizer", "items": "items"}
    jobs["evaluate"] = job_spec("tokenmill.evaluation.runner.run", inputs | {"heldout": "tokens.heldout"})
    inputs = {name: str(work / f"{name}.jsonl") for name in ("documents", "items")}
    recipe = write_yaml(work / "recipe.yaml", {"name": "small", "inputs": inputs, "jobs": jobs})
    rate = "jobs.train.config.schedule.peak_learning_rate"
    for name, value in (("first", 0.01), (odd_name, 0.001)):
        tokenmill.run(recipe, work / "runs" / name, {rate: value}, executor="local", quiet=True)
    sweep = {rate: [0.01, 0.001]}
    tokenmill.run(recipe, work / "runs/team/sweep", sweep=sweep, executor="local", quiet=True)
    return work / "runs"


@pytest.fixture(scope="session")
def tuned_runs(tmp_path_factory, runs):
    """A folder with a pretraining run, two LoRA runs of its model, and one evaluation of both."""
    work = tmp_path_factory.mktemp("tuned")
    base = shutil.copytree(runs / "first", work / "runs/base", symlinks=True)
    rows = work / "rows.csv"
    rows.write_text("prompt,completion\n" + "".join(f"An owl {n} sees,a boat.\n" for n in range(12)))
    local = {"executor": "local", "quiet": True}
    tuning = {"model": str(base), "data": str(rows), "chat_template": "plain", "steps": 4, "batch_size": 2}
    for name, rank in (("narrow", 2), ("wide", 8)):
        tokenmill.run("sft", work / "runs" / name, lora_rank=rank, lr=0.01 * rank, **tuning, **local)
    models = [str(work / "runs" / name) for name in ("narrow", "wide")]
    items = str(runs.parent / "items.jsonl")
    tokenmill.evaluate(models, tasks=items, run_dir=work / "runs/scores", shards=1, **local)
    return work / "runs"


@pytest.fixture(scope="module")
def address(runs):
    """The printed address, with its token."""
    with running_ui(runs) as (url, _):
        yield url


@pytest.fixture
def copy(runs, tmp_path):
    """A copy of the first run, alone in its folder."""
    return shutil.copytree(runs / "first", tmp_path / "served/first", symlinks=True)

"""One tiny run of the recipe quickstart, as a user types it: from WARC files to generated text."""

import json
import re
import subprocess

import pytest
from story_crawl import BEGINNING, ENDING, NUM_STORIES, write_crawl
from tools.lib.program import TOKENMILL

from tokenmill.api.evaluation_results import results_of
from tokenmill.operations.report import collect
from tokenmill.recipes import load_recipe


def call(folder, *words):
    done = subprocess.run([TOKENMILL, *words], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("override", ["jobs.train.config={num_steps: 20}", "jobs.train.config.seed=1"])
def test_quickstart_keeps_the_step_0_checkpoint_despite_config_overrides(override):
    jobs = {job.name: job for job in load_recipe("quickstart", [override], need_inputs=False).jobs}
    assert jobs["train"].config["keep_initial"] is True


def test_quickstart_evaluates_step_0_with_the_same_tasks_and_few_shot_inputs():
    overrides = ["jobs.evaluate.inputs+={tasks: items, shots: items}", "jobs.evaluate.config.suite=mine"]
    jobs = {job.name: job for job in load_recipe("quickstart", overrides, need_inputs=False).jobs}
    assert {"tasks": "items", "shots": "items"}.items() <= jobs["evaluate-step-0"].inputs.items()


def test_quickstart_trains_a_model_that_completes_a_sentence_repeated_in_its_crawl(tmp_path):
    # Write a crawl whose pages share one sentence, and an evaluation item that asks for its ending.
    write_crawl(tmp_path)
    item = {
        "task": "mill",
        "id": "1",
        "query": BEGINNING,
        "choices": [" morning every barley golden", ENDING],
        "gold": 1,
    }
    (tmp_path / "items.jsonl").write_text(json.dumps(item) + "\n")

    # Run the quickstart with a tiny model.
    values = [
        "inputs.crawl=*.warc.gz",
        "inputs.items=items.jsonl",
        "jobs.extract.config.blocks=[{kind: extract}]",  # the language identifier would be downloaded
        "jobs.tokenizer.config.vocab_size=512",
        "jobs.tokens.config.heldout_share=0.1",
        "jobs.size.config.preset=test",
        "jobs.size.config.flops=5e10",
        "jobs.train.resources.tasks=1",
        "jobs.train.config.num_steps=100",
        "jobs.train.config.schedule.warmup_steps=5",
        "jobs.generate.config.max_new_tokens=4",
    ]
    summary = call(
        tmp_path,
        "run",
        "quickstart",
        "--run-dir=run",
        "--executor=local",
        *(f"--set={each}" for each in values),
    )

    # The counters show that the stories, and no other pages, reach the token shards.
    counters = {job["name"]: job["counters"] for job in collect(str(tmp_path / "run"))["jobs"]}
    assert counters["filter"]["read/documents"] == NUM_STORIES + 2
    assert counters["tokens"]["train_documents"] + counters["tokens"]["heldout_documents"] == NUM_STORIES

    # The summary compares the trained model with step 0 and with chance.
    titles = [line for line in summary.splitlines() if line.startswith(("Held-out", "Multiple", "Scores"))]
    assert titles == ["Scores by benchmark", "Held-out loss compared with n-gram models"]
    assert re.search(r"^benchmark .* random +step 0 +trained", summary, re.MULTILINE)
    assert re.search(r"^continuation +accuracy per character +\d+ +25.0 ", summary, re.MULTILINE)
    assert "Chance is expected" in " ".join(summary.split())
    run = str(tmp_path / "run")
    assert [each.result["model"]["step"] for each in results_of([run, f"{run}/evaluate-step-0"])] == [100, 0]

    # Greedy generation completes the sentence.
    assert ENDING in call(tmp_path, "generate", "run", BEGINNING, "--temperature=0", "--max-new-tokens=12")

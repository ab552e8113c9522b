"""``evaluate --clean-scores`` is compared with the texts that real training runs have fed to a tiny model."""

import csv
import json
import random
import shutil
import statistics
import string
from pathlib import Path

import pytest
from tools.compare.training_summary.count import recording
from tools.lib.runs import job_spec, output_files, write_yaml
from typer.testing import CliRunner

import tokenmill
from tests.support import small_tokenizers
from tokenmill import cli
from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick

NUM_ITEMS = 40
PRETRAINED = range(10)
FINE_TUNED = range(10, 20)
VALIDATED = range(20, 24)
MODEL = {"hidden_size": 16, "num_layers": 1, "num_heads": 2, "num_kv_heads": 1, "head_dim": 8}
TRAINER = {
    "model": MODEL | {"intermediate_size": 16, "vocab_size": 271},
    "seq_len": 256,
    "batch_size": 4,
    "num_steps": 8,
}
TRAINER |= {"microbatch_size": 4, "packing": "best_fit", "schedule": {"warmup_steps": 1}}
TRAINER |= {"checkpoint_every_steps": 2, "keep_checkpoints": 9}


def make_words(seed, count):
    generator = random.Random(seed)
    return " ".join("".join(generator.choices(string.ascii_lowercase, k=4)) for _ in range(count))


ITEMS = [
    {
        "id": f"item-{number}",
        "task": "quiz",
        "query": make_words(f"question {number}", 16),
        "choices": [" " + make_words(f"choice {number} {choice}", 2) for choice in range(2)],
        "gold": number % 2,
    }
    for number in range(NUM_ITEMS)
]


def call(*words):
    result = CliRunner().invoke(cli.app, list(map(str, words)))
    assert result.exit_code == 0, result.output
    return result.stdout


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def list_chats(numbers):
    rows = [(number, ITEMS[number]) for number in numbers]
    return [
        {"id": f"chat-{number}", "prompt": item["query"], "completion": item["choices"][item["gold"]]}
        for number, item in rows
    ]


class Project:
    """A model that is pretrained on one quarter of a test set, and then fine-tuned on another quarter."""

    def __init__(self, folder):
        self.folder = folder
        self.test_file = write_rows(folder / "quiz.jsonl", ITEMS)
        self.tokenizer = small_tokenizers.make("<|endoftext|>", "<|start|>", "<|end|>")
        (folder / "tokenizer").mkdir()
        self.tokenizer.save(str(folder / "tokenizer/tokenizer.json"))
        config = {"eos_token": "<|endoftext|>", "bos_token": "", "chat_template": small_tokenizers.TEMPLATE}
        (folder / "tokenizer/tokenizer_config.json").write_text(json.dumps(config))
        self.fed = {}
        self.pretrain("pre")
        self.fine_tune("tuned", folder / "pre")

    def pretrain(self, name):
        pages = [{"id": f"other-{number}", "text": make_words(number, 30)} for number in range(10)]
        for number in PRETRAINED:
            text = f"{make_words(-number - 1, 5)}\n{ITEMS[number]['query']}\n{make_words(number + 99, 5)}"
            pages.append({"id": f"page-{number}", "text": text})
        inputs = {
            "documents": write_rows(self.folder / f"{name}-pages.jsonl", pages),
            "tokenizer": str(self.folder / "tokenizer"),
        }
        tokenized = {"documents": "documents", "tokenizer": "tokenizer"}
        train = job_spec("tokenmill.training.trainer.run", {"tokens": "merge.tokens"}, TRAINER)
        jobs = {
            "tokens": job_spec("tokenmill.data.tokenize.run", tokenized, {"heldout_share": 0}),
            "merge": job_spec(
                "tokenmill.tokens.merge.run",
                {"tokens": "tokens.train"},
                {"target_tokens": 1000, "chunk_tokens": 300},
            ),
            "train": train | {"layout": "gang", "resources": {"tasks": 1}},
        }
        recipe = write_yaml(self.folder / "recipe.yaml", {"name": "test", "inputs": inputs, "jobs": jobs})
        with recording(lambda step, rows: self.fed.update({step: rows})):
            call("run", recipe, "-o", self.folder / name, "--executor", "local")
        return self.folder / name

    def fine_tune(self, name, model, *options):
        data = write_rows(self.folder / "chats.jsonl", list_chats(FINE_TUNED))
        validation = write_rows(self.folder / "validation.jsonl", list_chats(VALIDATED))
        call(
            *("run", "sft", "--model", model, "--data", data, "--eval-data", validation),
            *("--batch-size", 2, "--steps", 5, "--max-length", 200, *options),
            *("-o", self.folder / name, "--executor", "local"),
        )
        return self.folder / name

    def list_fed_items(self, last_step):
        rows = [row for step, rows in self.fed.items() if step <= last_step for row in rows]
        text = "\n".join(self.tokenizer.decode(list(row)) for row in rows)
        return {number for number, item in enumerate(ITEMS) if item["query"] in text}

    def evaluate(self, run_dir, models, **options):
        options = {"tasks": [self.test_file], "executor": "local", "quiet": True} | options
        return tokenmill.evaluate(models, clean_scores=True, run_dir=run_dir, **options)


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    return Project(tmp_path_factory.mktemp("clean"))


def list_seen(items, model):
    return {int(item["item"].removeprefix("item-")) for item in items if item[f"{model}_seen"]}


def test_exactly_the_pretrained_and_fine_tuned_quarters_are_seen_and_nothing_is_scored_again(
    project, tmp_path
):
    run_dir = tmp_path / "scores"
    command = ["evaluate", project.folder / "tuned", "--tasks", project.test_file, "-o", run_dir]
    call(*command, "--executor", "local")
    scoring_job = folders_of(str(run_dir))["evaluate-tuned"]
    attempts = scoring_job.read_attempts()

    files = ["--output-file", tmp_path / "scores.json", "--output-items", tmp_path / "items.csv"]
    shown = call(*command, "--clean-scores", *files)
    assert folders_of(str(run_dir))["evaluate-tuned"].url == scoring_job.url
    assert scoring_job.read_attempts() == attempts

    with (tmp_path / "items.csv").open(encoding="utf-8-sig") as file:
        items = list(csv.DictReader(file))
    expected = [(f"page-{number}", "pre-pages.jsonl", "pre:train") for number in PRETRAINED]
    expected += [(f"chat-{number}", "chats.jsonl", "tuned:sft") for number in FINE_TUNED]
    expected += [("", "", "")] * 20
    assert [(item["tuned_seen_in"], item["tuned_seen_file"], item["tuned_seen_job"]) for item in items] == (
        expected
    )
    assert [item["tuned_seen"].lower() for item in items] == ["true"] * 20 + ["false"] * 20

    [row] = json.loads((tmp_path / "scores.json").read_text())
    unseen_scores = [float(item["tuned_score"]) for item in items[20:]]
    assert (row["num_items"], row["num_seen_items"], row["num_unseen_items"]) == (40, 20, 20)
    assert row["unseen_value"] == pytest.approx(statistics.mean(unseen_scores))
    assert row["unseen_stderr"] == pytest.approx(statistics.stdev(unseen_scores) / 20**0.5)
    assert row["not_searched"] is None
    score = f"{100 * row['unseen_value']:.1f} ± {100 * row['unseen_stderr']:.1f}"
    for text in (shown, call("report", run_dir), *map(Path.read_text, run_dir.glob("*.html"))):
        assert score in text.partition("Scores on unseen items")[2]


def test_a_checkpoint_has_seen_only_the_items_of_its_steps_in_any_number_of_shards(project, tmp_path):
    models = {f"step{step}": f"{project.folder}/pre@{step}" for step in (2, 4, 8)}
    items = project.evaluate(tmp_path, models).items()
    assert set() < project.list_fed_items(2) < project.list_fed_items(4) < project.list_fed_items(8)
    for step in (2, 4, 8):
        assert list_seen(items, f"step{step}") == project.list_fed_items(step)
    overrides = {"jobs.search-training-data.sharding.count": 7}
    assert project.evaluate(tmp_path, models, overrides=overrides).items() == items
    assert folders_of(str(tmp_path))["search-training-data"].num_shards() == 7


def test_an_export_keeps_its_history_and_an_external_model_is_not_searched(project, tmp_path, monkeypatch):
    call("export", project.folder / "tuned", tmp_path / "exported")
    shutil.move(tmp_path / "exported", tmp_path / "moved")
    evaluation = project.evaluate(tmp_path / "known", tmp_path / "moved")
    assert list_seen(evaluation.items(), "moved") == {*PRETRAINED, *FINE_TUNED}

    # For another user, the folder is an external model.
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    evaluation = project.evaluate(tmp_path / "known", tmp_path / "moved")
    [row] = evaluation.rows
    assert (row["num_seen_items"], row["num_unseen_items"], row["unseen_value"]) == (None, None, None)
    assert "moved" in row["not_searched"]
    assert {item["moved_seen"] for item in evaluation.items()} == {None}
    assert "not searched" in repr(evaluation)


def test_published_form_of_an_item_is_seen_and_a_short_item_is_never_unseen(project, tmp_path):
    # HellaSwag's prompt adds a label to the published question.
    questions = [item["query"] for item in (ITEMS[0], ITEMS[1], ITEMS[30])]
    endings = {"activity_label": make_words("label", 12), "ctx_b": "", "endings": ["yes", "no"], "label": 0}
    rows = [{"ctx": text, "ctx_a": text, **endings} for text in questions]
    tasks = [write_rows(tmp_path / "hellaswag.jsonl", rows)]
    short = {
        "id": "short",
        "task": "short",
        "query": "Why?",
        "choices": [" So.", make_words("wrong", 30)],
        "gold": 0,
    }
    tasks.append(write_rows(tmp_path / "short.jsonl", [short]))
    evaluation = project.evaluate(tmp_path / "scores", project.folder / "pre", tasks=tasks)
    assert [item["pre_seen"] for item in evaluation.items()] == [True, True, False, None]
    counts = [(row["num_seen_items"], row["num_unseen_items"]) for row in evaluation.rows]
    assert counts == [(2, 1), (0, 0), (None, None)]
    assert [row["unseen_value"] is None for row in evaluation.rows] == [False, True, True]


def test_data_that_is_gone_is_not_searched_until_it_is_back(project, tmp_path):
    [shard, *_] = output_files(folders_of(str(project.folder / "pre"))["merge"]).values()
    shutil.move(shard, tmp_path / "shard")
    try:
        evaluation = project.evaluate(tmp_path / "scores", project.folder / "tuned")
    finally:
        shutil.move(tmp_path / "shard", shard)
    assert evaluation.rows[0]["not_searched"] == "the input tokens of pre:train (files are gone)"
    assert list_seen(evaluation.items(), "tuned") == set(FINE_TUNED)
    assert {item["tuned_seen"] for item in evaluation.items()} == {True, None}
    assert "partly searched" in repr(evaluation)
    evaluation = project.evaluate(tmp_path / "scores", project.folder / "tuned")
    assert list_seen(evaluation.items(), "tuned") == {*PRETRAINED, *FINE_TUNED}

"""Later commands reuse the columns, system prompt and validation rows of a training run."""

import json
import shlex
import shutil
import sys
from pathlib import Path

import pytest
from tools.lib.alignment_jobs import WORDS, write_model, write_rows
from typer.testing import CliRunner

from tokenmill.alignment.task_metrics.tasks import read_tasks
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.recipes.given_inputs.prompt_column import find_trained_prompts
from tokenmill.recipes.loading import load_recipe
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.chat.fitting_columns import find_fitting_columns

TRAINED = {"prompt": "text", "completion": "label"}
TRAIN = (
    "run sft --model model --tokenizer tokenizer.json --data train.jsonl --chat-template plain "
    "--prompt-column text --completion-column label --system Route. --steps 1 --batch-size 4 "
    "--eval-data valid.jsonl --keep-best macro_f1 --set num_shown_answers=0 --executor local"
)
SECOND_STAGE = ["inputs.model=router", "inputs.conversations=train.jsonl"]


def tokenmill(command, exit_code=0):
    done = CliRunner().invoke(app, shlex.split(command))
    assert done.exit_code == exit_code, done.output
    return " ".join(done.output.split())


def write_tickets(name, numbers):
    rows = [{"text": f"say {WORDS[n % 7]} {n}", "label": ("river", "stone")[n % 2]} for n in numbers]
    write_rows(Path(name), rows)


def load_configs(recipe, *overrides):
    return {job.name: job.config for job in load_recipe(recipe, overrides).jobs}


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("router")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        write_model(folder)
        write_tickets("train.jsonl", range(8))
        write_tickets("valid.jsonl", range(100, 108))
        write_rows(Path("sums.jsonl"), [{"question": "2 + 2?", "answer": "4", "label": "easy"}])
        tokenmill(f"{TRAIN} --run-dir router")
    return folder


@pytest.fixture
def project(trained, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(trained, tmp_path / "project", symlinks=True))
    monkeypatch.setattr("sys.path", list(sys.path))


@pytest.mark.parametrize(
    ("names", "answers", "expected"),
    [
        ("text label", ["completion"], TRAINED),
        ("text label question answer", ["completion"], TRAINED),
        ("text label prompt completion", ["completion"], {}),
        ("question answer label", ["completion"], {}),
        ("question answer text", ["completion"], {}),
        ("messages label", ["completion"], {}),
        ("text answer", ["completion"], {"prompt": "text"}),
        ("text", ["completion"], {}),
        ("text", [], {"prompt": "text"}),
        ("text question", [], {"prompt": "text"}),
        ("text prompt", [], {}),
        ("text messages", [], {}),
        ("text label prompt answer", ["completion"], {}),
        ("text question chosen rejected", ["chosen", "rejected"], {}),
        ("text label prompt", ["completion"], {"completion": "label"}),
        ("text label chosen rejected", ["chosen", "rejected"], {"prompt": "text"}),
    ],
)
def test_training_columns_replace_default_columns_only_if_the_file_has_all_of_them(names, answers, expected):
    assert find_fitting_columns(dict.fromkeys(names.split(), "a"), TRAINED, {}, [answers]) == expected


def test_the_columns_of_a_later_dpo_stage_do_not_change_how_the_sft_file_is_read():
    row = dict.fromkeys(["text", "label", "question", "answer"], "a")
    trained = {**TRAINED, "chosen": "good", "rejected": "bad"}
    assert find_fitting_columns(row, trained, {}, [("completion",), ("chosen",)]) == TRAINED


@pytest.mark.parametrize(
    ("header", "expected"), [("Ticket,id", "Ticket"), ("ticket,question", "ticket"), ("ticket,prompt", "")]
)
def test_prompt_file_is_read_with_training_columns_only_if_its_header_fits(header, expected, tmp_path):
    path = tmp_path / "prompts.csv"
    path.write_text(f"{header}\na,b\n")
    assert find_trained_prompts(str(path), {"prompt": "ticket", "completion": "team"}, "", "") == expected


@pytest.mark.usefixtures("project")
class TestAfterTraining:
    def test_evaluation_ignores_training_columns_for_a_file_with_standard_columns(self):
        configs = load_configs("evaluate", "inputs.checkpoints=router", "inputs.items=sums.jsonl")
        assert not configs["evaluate"].get("conversations")
        refusal = tokenmill("evaluate router --tasks valid.jsonl,sums.jsonl --dry-run", exit_code=1)
        assert "this file has its own" in refusal

    def test_keep_old_inputs_reuses_finished_sft_job_after_validation_file_changes(self):
        shutil.rmtree("router")  # it was trained on the files of another folder

        # Train, change the validation file, and run again with the old inputs.
        tokenmill(f"{TRAIN} --run-dir router")
        write_tickets("valid.jsonl", range(100, 110))
        tokenmill(f"{TRAIN} --run-dir router --keep-old-inputs")
        [first] = Path("router/jobs").glob("sft-*")

        # Without its manifest the job is unfinished and needs the old file, so the flag is refused.
        (first / "manifest.json").rename("manifest.json")
        assert "still needs the old" in tokenmill(f"{TRAIN} --run-dir router --keep-old-inputs", exit_code=1)
        Path("manifest.json").rename(first / "manifest.json")

        # Without the flag, the changed file leads to a new job folder.
        tokenmill(f"{TRAIN} --run-dir router")
        assert folders_of("router")["sft"].folder_name != first.name

        # Resuming with the flag returns to the first job folder.
        tokenmill("resume router --keep-old-inputs")
        assert folders_of("router")["sft"].folder_name == first.name

    def test_task_metrics_of_second_sft_stage_inherit_columns_of_first_stage(self):
        configs = load_configs("sft", *SECOND_STAGE, "eval_data=valid.jsonl", "keep_best=macro_f1")
        assert configs["sft"]["task_metrics"][0]["options"]["conversations"]["columns"] == TRAINED

    @pytest.mark.parametrize(("other_column", "is_kept"), [("hint", True), ("prompt", False)])
    def test_typed_question_keeps_the_examples_of_a_run_unless_they_were_read_from_prompt(
        self, other_column, is_kept
    ):
        write_rows(Path("questions.jsonl"), [{"question": "a"}, {"question": "b", other_column: "c"}])
        config = {"kind": "prompts", "columns": {"prompt": "question"}, "chat_template": "plain"}
        job = {
            "entry": "tokenmill.alignment.prepare.run",
            "inputs": {"rows": "rows", "tokenizer": "tokenizer"},
            "config": config,
        }
        inputs = {"rows": "questions.jsonl", "tokenizer": "tokenizer.json"}
        Path("mine.yaml").write_text(
            json.dumps({"name": "mine", "inputs": inputs, "jobs": {"examples": job}})
        )
        command = "run mine.yaml --executor local --run-dir run"
        tokenmill(command)  # the job that earlier releases also made for the typed name
        first = folders_of("run")["examples"]
        tokenmill(f"{command} --set jobs.examples.config.columns.prompt=question")
        assert (folders_of("run")["examples"].folder_name == first.folder_name) == is_kept

    def test_task_metrics_that_are_set_by_hand_are_refused(self):
        with pytest.raises(ConfigError, match="task_metrics is filled in by tokenmill"):
            load_configs("sft", *SECOND_STAGE, "jobs.sft.config.task_metrics=[{items: [valid.jsonl]}]")

    def test_files_of_a_validation_split_form_one_evaluation_task(self):
        for number, name in enumerate(
            ["train/data-0", "validation/data-0", "validation/data-1", "test/data-0"]
        ):
            Path("splits", name).parent.mkdir(parents=True, exist_ok=True)
            write_tickets(f"splits/{name}.jsonl", range(8 * number, 8 * number + 8))
        configs = load_configs(
            "sft", "inputs.model=router", "inputs.conversations=splits", "keep_best=macro_f1"
        )
        [task], _ = read_tasks(configs["sft"]["task_metrics"], 128)
        assert (task.name, len({question.id for question in task.questions})) == ("validation", 16)

    def test_error_names_mistyped_column_when_a_metric_selects_the_best_checkpoint(self):
        refusal = tokenmill(f"{TRAIN.replace('column label', 'column typo')} --dry-run", exit_code=1)
        assert "no column typo" in refusal
        assert "pass --eval-data" not in refusal

    def test_evaluate_recipe_accepts_a_python_function_as_judge(self):
        Path("constant_judge.py").write_text("def ok(completions, **_):\n    return [1] * len(completions)\n")
        given = ["inputs.checkpoints=router", "inputs.items=valid.jsonl", "judge=constant_judge.py:ok"]
        config = load_configs("evaluate", *given)["evaluate"]
        assert config["conversations"]["judge"] == "reward"
        assert config["writing"]["reward"]["function"] == "constant_judge.ok"

    def test_inherit_prompt_false_omits_trained_prompt_only_from_evaluation_before_training(self):
        configs = load_configs("sft", *SECOND_STAGE, "inherit_prompt=false", "benchmarks.tasks=[sums.jsonl]")
        assert not configs["evaluate-before"]["writing"].get("trained_prompt")
        assert configs["evaluate-after"]["writing"]["trained_prompt"] == "own_rows"

    def test_a_judge_is_refused_unless_some_rows_use_it(self):
        item = {"task": "pets", "id": "1", "query": "say", "choices": [" yes", " no"], "gold": 0}
        write_rows(Path("pets.jsonl"), [item])
        given = [*SECOND_STAGE, "benchmarks.tasks=[pets.jsonl]", "benchmarks.judge=number"]
        load_recipe("sft", [*given, "eval_data=sums.jsonl"])
        with pytest.raises(ConfigError, match="--judge would have no effect"):
            load_recipe("sft", given)

"""``tokenmill evaluate`` and the recipe ``evaluate`` on the checkpoints of a fine-tuning."""

import json
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from chat_models import TEMPLATES
from typer.testing import CliRunner

from tokenmill.api.evaluation_results import list_details, ranked_models, read_records
from tokenmill.cli import app
from tokenmill.inference.resolving import resolve_model
from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick

TRAIN = (
    "run sft --model base --data train.csv --eval-data test.csv --prompt-column text "
    "--completion-column label --system Route. --lr 3e-2 --eval-steps 3 --save-steps 10 --keep-steps 10 "
    "--max-length 2048 --executor local --run-dir router"
)
SCORE = "--tasks test.csv --truncate --max-new-tokens 4 --executor local --run-dir scores"
WORDS = ["cat", "dog", "sat", "ran", "the cat", "a dog"]
DEFINITION = {"kind": "generative", "name": "route", "query": "{{ text }}", "answers": ["{{ label }}"]}


def invoke(line, code=0):
    done = CliRunner().invoke(app, line.split())
    assert done.exit_code == code, done.output
    assert "unexpected" not in done.output
    return " ".join(done.output.split())


def list_scoring_jobs(run="scores"):
    return sorted(path.name for path in Path(run, "jobs").glob("evaluate-*"))


def read_config(job, run="scores"):
    return folders_of(str(Path(run).absolute()))[job].job.config


@pytest.fixture(scope="module")
def trained(trained_model, tmp_path_factory):
    """A run that keeps the steps 10 and 20, and is validated at every third step."""
    folder = tmp_path_factory.mktemp("checkpoints")
    shutil.copytree(Path(trained_model.checkpoint[0].url).parent, folder / "own/step")
    (folder / "own/tokenizer").mkdir()
    shutil.copy(trained_model.tokenizer[0].url, folder / "own/tokenizer")
    (folder / "train.csv").write_text("text,label\n" + "".join(f"Box {n},ship it\n" for n in range(8)))
    (folder / "test.csv").write_text("text,label\n" + "".join(f"Say {word},{word}\n" for word in WORDS))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("CUDA_VISIBLE_DEVICES", "")
        invoke("export own/step base")
        Path("base/chat_template.jinja").write_text(TEMPLATES["plain"])
        invoke(f"{TRAIN} --steps 20 --keep-best true")
    return folder


@pytest.fixture(autouse=True)
def project(trained, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(trained, tmp_path / "project", symlinks=True))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


def list_steps(run="scores"):
    return {name: result["model"]["step"] for name, result in ranked_models(run).items()}


def test_evaluate_run_at_all_names_each_checkpoint_and_scores_only_new_models():
    printed = invoke(f"evaluate a=router@all {SCORE}")
    steps = list_steps()
    best = resolve_model("router@best").state.step
    assert steps == {f"a@{best}": best, "a@10": 10, "a@20": 20}
    assert f"step {best} had the best validation" in printed
    assert "Scores by training step" in Path("scores/scores.html").read_text()
    before = list_scoring_jobs()

    invoke(f"evaluate base a=router@all router@best {SCORE}")
    assert list(list_steps()) == ["base", *steps, "router@best"]
    assert list_steps()["router@best"] == best
    added = [name.rpartition("-")[0] for name in list_scoring_jobs() if name not in before]
    assert added == ["evaluate-base", "evaluate-router_best"]
    assert "two models have the same name" in invoke(f"evaluate a=router@all a@10=base {SCORE}", code=1)


@pytest.mark.slow
def test_evaluate_after_resumed_training_scores_only_the_new_checkpoints():
    train = f"{TRAIN} --run-dir longer --steps 30"
    invoke(f"{train} --stop-at-step 20")
    invoke(f"evaluate longer@all {SCORE}")
    before = list_scoring_jobs()
    invoke("resume longer --executor local")
    invoke(f"evaluate longer@all {SCORE}")
    assert list(list_steps()) == ["longer@10", "longer@20", "longer@30"]
    added = [name.rpartition("-")[0] for name in list_scoring_jobs() if name not in before]
    assert added == ["evaluate-longer_30"]


@pytest.mark.slow
@pytest.mark.parametrize("lora", ["", "--lora"])
def test_follow_scores_each_step_of_a_fine_tuning_that_runs_in_another_process(lora):
    train = f"{TRAIN} --steps 6 --save-steps 2 --keep-steps 0 {lora}"
    invoke(f"{train} --run-dir whole --save-total-limit 3")
    invoke(f"evaluate a=whole@all {SCORE} --run-dir undisturbed")
    words = [sys.executable, "-m", "tokenmill.cli", *f"{train} --run-dir live --save-total-limit 1".split()]
    with subprocess.Popen(words) as training:
        while training.poll() is None and not Path("live/run.json").exists():
            time.sleep(0.05)
        invoke(f"evaluate a=live --follow {SCORE}")
    assert list_steps() == {"a@2": 2, "a@4": 4, "a@6": 6}
    for name, result in ranked_models("undisturbed").items():
        assert ranked_models("scores")[name]["tasks"] == result["tasks"]


@pytest.mark.slow
def test_sixteen_slurm_tasks_give_the_scores_of_one_process(fake_slurm):
    rows = "".join(f"Say {word} {n},{word}\n" for word in WORDS for n in range(4))
    Path("test.csv").write_text(f"text,label\n{rows}")
    words = "evaluate base router@all --truncate --tasks test.csv --max-new-tokens 4 --device cpu"
    invoke(f"{words} --shards 1 --executor local --run-dir one")
    invoke(f"{words} --shards 4 --executor slurm --run-dir many")
    jobs = [
        folder for name, folder in folders_of(str(Path("many").absolute())).items() if "evaluate-" in name
    ]
    assert sum(len(folder.done()) for folder in jobs) == 16
    one, many = ranked_models("one"), ranked_models("many")
    assert list(one) == list(many)
    for name in one:
        assert one[name]["tasks"] == many[name]["tasks"]
        answers = [
            {row["id"]: row["written"] for row in read_records(list_details(f"{run}/{name}")[name])}
            for run in ("one", "many")
        ]
        assert answers[0] == answers[1]


def test_evaluate_applies_the_training_columns_to_all_compared_models():
    printed = invoke(f"evaluate base router {SCORE}")
    assert "exact match" in printed
    for job in ("evaluate-base", "evaluate-router"):
        assert read_config(job)["conversations"]["columns"] == {"prompt": "text", "completion": "label"}
    Path("test.csv").write_text("text,label,team\nSay cat,cat,pets\n")
    invoke(f"evaluate router {SCORE} --completion-column team")
    assert read_config("evaluate-router")["conversations"]["columns"] == {
        "prompt": "text",
        "completion": "team",
    }


@pytest.mark.parametrize(
    ("header", "tasks", "code", "expected"),
    [
        ("text,team", "test.csv", 1, "--completion-column team; to measure the perplexity"),
        ("text,id", "test.csv", 0, "test_text perplexity"),
        ("text,label", "perplexity,test.csv", 0, "test_text perplexity"),
    ],
)
def test_text_file_with_possible_answers_is_scored_by_perplexity_only_on_request(
    header, tasks, code, expected
):
    Path("test.csv").write_text(f"{header}\nthe cat sat,pets\n")
    assert expected in invoke(f"evaluate router --tasks {tasks} --executor local", code=code)


@pytest.mark.slow
def test_evaluate_rejects_models_trained_on_different_columns_unless_columns_are_given():
    columns = "--prompt-column label --completion-column text"
    invoke(f"run sft --model base --data test.csv {columns} --steps 1 --executor local --run-dir reverse")
    assert "--prompt-column NAME" in invoke(f"evaluate router reverse {SCORE} --dry-run", code=1)
    invoke(f"evaluate router reverse {SCORE} --dry-run --prompt-column text --completion-column label")


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", ("own_rows", None)),
        ("--trained-prompt", (True, None)),
        ("--no-trained-prompt", (False, None)),
        ("--system Sort.", ("own_rows", "Sort.")),
    ],
)
def test_system_and_trained_prompt_flags_reach_the_evaluation_job(flags, expected):
    invoke(f"evaluate router {SCORE} {flags}")
    writing = read_config("evaluate-router")["writing"]
    assert (writing.get("trained_prompt", False), writing.get("system_prompt")) == expected


def test_evaluate_rejects_system_prompt_together_with_no_chat():
    assert "no task uses it" in invoke(f"evaluate router {SCORE} --no-chat --system Sort.", code=1)


def test_evaluate_loads_a_judge_function_from_a_python_file():
    Path("lib").mkdir()
    Path("lib/half_judge.py").write_text(
        "def ok(completions, **columns):\n    return [0.5] * len(completions)\n"
    )
    invoke(f"evaluate router {SCORE} --judge lib/half_judge.py:ok")
    assert ranked_models("scores")["router"]["tasks"]["test"]["metrics"]["reward"]["value"] == 0.5


def test_evaluate_recipe_gives_the_same_scores_as_the_evaluate_command():
    invoke(f"evaluate router@all {SCORE}")
    printed = invoke(
        "run evaluate --model router --items test.csv --max-new-tokens 4 --executor local -o recipe "
        "--set jobs.evaluate.config.truncate=true"
    )
    assert "Scores by benchmark" in printed
    assert "can be trusted" not in printed
    assert "Written answers" not in printed
    of_command, of_recipe = ranked_models("scores"), ranked_models("recipe")
    assert list(of_recipe) == list(of_command)
    for name, result in of_recipe.items():
        assert result["tasks"] == of_command[name]["tasks"]
        assert result["model"]["name"] == f"step-{result['model']['step']:06d}"


def test_evaluate_recipe_refuses_rows_that_exceed_the_context():
    Path("long.csv").write_text(f"question,answer\n{'Why not? ' * 3000},yes\n")
    words = "run evaluate --model router@10 --items long.csv -o scores --dry-run"
    assert "context is too short for long" in invoke(words, code=1)
    invoke(f"{words} --set jobs.evaluate.config.truncate=true")


def test_evaluate_recipe_accepts_task_definitions_and_column_flags():
    words = "run evaluate --model router@10 --max-new-tokens 4 --executor local -o scores --items"
    Path("route.yaml").write_text(json.dumps(DEFINITION))
    assert "has no rows" in invoke(f"{words} route.yaml --dry-run", code=1)
    shutil.copy("test.csv", "route.csv")
    invoke(f"{words} route.yaml")
    assert ranked_models("scores")["router@10"]["tasks"]["route"]["num_items"] == len(WORDS)

    Path("other.csv").write_text("body,team\nSay cat,pets\n")
    assert "--prompt-column" in invoke(f"{words} other.csv --dry-run", code=1)
    invoke(f"{words} other.csv --prompt-column body --completion-column team --no-trained-prompt")
    assert not read_config("evaluate").get("writing", {}).get("trained_prompt")
    assert list(ranked_models("scores")["router@10"]["tasks"]) == ["other"]

    Path("theirs.yaml").write_text("task: theirs\nprocess_docs: !function utils.read\n")
    for flags in ("theirs.yaml", "test.csv --tasks theirs.yaml"):
        assert "tokenmill evaluate MODEL --tasks" in invoke(f"{words} {flags} --dry-run", code=1)

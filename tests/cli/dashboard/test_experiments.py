"""The table of experiments: its rows, the names of its options, and the scores beside each model."""

import json
import re
import shutil
from html.parser import HTMLParser

import pytest

import tokenmill
from tokenmill.api.saved_command import SavedCommand, save_command
from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.charts import ChartSource
from tokenmill.cli.dashboard.experiments.option_names import name_options, read_own_flags
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.trainings import choose_trainings
from tokenmill.cli.dashboard.views.frame import render_view
from tokenmill.recipes.flags.standard import STANDARD_OPTIONS
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.storage.confinement import confined_to

LOCAL = {"executor": "local", "quiet": True}
TUNING = {"chat_template": "plain", "steps": 4, "batch_size": 2, **LOCAL}
PLACES = ("boat", "key", "lamp")


class TableReader(HTMLParser):
    """Collects the cells of the tables of experiments."""

    def __init__(self):
        super().__init__()
        self.tables = []
        self.is_inside = False

    def handle_starttag(self, tag, attrs):
        if tag == "table":
            self.is_inside = "experiments" in dict(attrs)["class"]
            if self.is_inside:
                self.tables.append([])
        if self.is_inside and tag == "tr":
            self.tables[-1].append([])
        if self.is_inside and tag in ("th", "td"):
            self.tables[-1][-1].append([])

    def handle_endtag(self, tag):
        if tag == "table":
            self.is_inside = False

    def handle_data(self, data):
        if self.is_inside:
            self.tables[-1][-1][-1].append(data)


def read_table(folder):
    """Return the cells of each row by their headings, by the row's name."""
    page = "".join(render_view(RunCatalog([str(folder)]), Query())["parts"])
    assert "could be read" not in page
    reader = TableReader()
    reader.feed(page)
    cells_by_name = {}
    for table in reader.tables:
        _, headings, *rows = ([" ".join(cell) for cell in row] for row in table)
        cells_by_name |= {row[0]: dict(zip(headings, row, strict=True)) for row in rows}
    return cells_by_name


def write_quiz(path, num_items):
    items = (
        {
            "task": "exam",
            "id": str(number),
            "query": f"An owl {number}",
            "choices": PLACES,
            "gold": number % 3,
        }
        for number in range(num_items)
    )
    path.write_text("".join(json.dumps(item) + "\n" for item in items))
    return str(path)


def evaluate(model, items, run):
    """Evaluate a model in a run of its own, and return its score as the table writes it."""
    tokenmill.evaluate(str(model), tasks=items, run_dir=run, shards=1, **LOCAL)
    path = next(run.glob("jobs/results*/data/results/*.json"))
    metrics = json.loads(path.read_text())["tasks"]["exam"]["metrics"]
    return f"{100 * metrics['accuracy_per_character']['value']:.1f} %"


def read_exams(row):
    return {heading: cell for heading, cell in row.items() if re.match("exam.* accuracy", heading)}


@pytest.fixture
def rows(tmp_path):
    path = tmp_path / "rows.csv"
    lines = [f"A sailor {number} sees,{PLACES[number % 3]}\n" for number in range(12)]
    path.write_text("prompt,completion\n" + "".join(lines))
    return str(path)


@pytest.mark.slow
def test_evaluation_scores_stay_with_the_weights_when_a_run_is_renamed_or_retrained(runs, rows, tmp_path):
    served = tmp_path / "served"
    items = write_quiz(tmp_path / "exam.jsonl", 7)
    tuning = {"model": str(runs / "first"), "data": rows, "lora": True, "keep_steps": 2, **TUNING}
    tokenmill.run("sft", served / "tuned", lr=0.03, **tuning)
    result = evaluate(served / "tuned", items, served / "of-result")
    step = evaluate(f"{served}/tuned@2", items, served / "of-step")
    [cell] = read_exams(read_table(served)["tuned"]).values()
    assert cell == f"{result} step 2: {step}"

    # Another run takes the folder, whose path the evaluations have recorded.
    (served / "tuned").rename(served / "renamed")
    tokenmill.run("sft", served / "tuned", lr=0.001, **tuning)
    table = read_table(served)
    assert list(read_exams(table["renamed"]).values()) == [cell]
    assert list(read_exams(table["tuned"]).values()) == [""]
    assert (table["renamed"]["lr"], table["tuned"]["lr"]) == ("3e-2", "1e-3")

    tokenmill.run("sft", served / "renamed", lr=0.01, seed=1, **tuning)
    [cell] = read_exams(read_table(served)["renamed"]).values()
    assert cell == f"superseded step 2: {step} superseded: {result}"
    parts = render_view(RunCatalog([str(served)]), Query([("run", "renamed"), ("view", "scores")]))["parts"]
    scores = re.findall(r"<td>(superseded[^<]*)</td><td><a href=.#run=([\w-]+)", "".join(parts))
    assert sorted(scores) == [("superseded", "of-result"), ("superseded step 2", "of-step")]


@pytest.mark.not_quick
def test_scores_on_different_item_sets_get_separate_columns(runs, copy, odd_name, tmp_path):
    other = shutil.copytree(runs / odd_name, copy.parent / "other", symlinks=True)
    few = evaluate(copy, write_quiz(tmp_path / "few.jsonl", 4), copy.parent / "few")
    many = evaluate(other, write_quiz(tmp_path / "many.jsonl", 7), copy.parent / "many")
    table = read_table(copy.parent)
    assert table.keys() == {"first", "other"}
    by_size = {
        name: {heading.split()[-2]: cell for heading, cell in read_exams(row).items()}
        for name, row in table.items()
    }
    assert by_size == {"first": {"4": few, "7": ""}, "other": {"4": "", "7": many}}


@pytest.mark.not_quick
def test_scores_of_intermediate_checkpoints_are_labelled_with_their_step(copy, rows, tmp_path):
    tuned = copy.parent / "tuned"
    tokenmill.run("sft", tuned, model=str(copy), data=rows, lora=True, keep_steps=1, **TUNING)
    evaluate(f"{tuned}@all", write_quiz(tmp_path / "exam.jsonl", 7), copy.parent / "scores")
    table = read_table(copy.parent)
    [cell] = read_exams(table["tuned"]).values()
    assert re.fullmatch(r"\S+ % step 3: \S+ % step 2: \S+ % 1 more", cell)
    assert not read_exams(table["first"])
    start_page = "".join(render_view(RunCatalog([str(copy.parent)]), Query())["parts"])
    assert "method: SFT with LoRA · model: first" in start_page
    parts = render_view(RunCatalog([str(copy.parent)]), Query([("run", "scores")]))["parts"]
    assert re.findall(r"<td>(tuned@\d)</td>", "".join(parts)) == [f"tuned@{step}" for step in (1, 2, 3, 4)]


@pytest.mark.not_quick
def test_task_metric_is_plotted_and_the_experiment_table_shows_the_best_kept_step(runs, rows, tmp_path):
    folder = tmp_path / "served/tuned"
    tuning = {"model": str(runs / "first"), "data": rows, "keep_best": True, **TUNING}
    tuning["lr"] = 1.0  # so high that the last step is far from the best
    items = write_quiz(tmp_path / "exam.jsonl", 7)
    records = tokenmill.run("sft", folder, tasks=items, **tuning).metrics("sft")
    metric = "evaluation/exam/accuracy_per_character"
    measured = [records[0]["before"], *records]
    catalog = RunCatalog([str(folder.parent)])
    query = Query([("run", "tuned"), ("smooth", "10")])
    charts = ChartSource().charts(choose_trainings(catalog.runs(query), query).trainings, query)
    line = charts["trainings"][0]["lines"][metric]
    assert list(line["y"]) == pytest.approx([record[metric] for record in measured])
    assert "<figcaption>exam: accuracy_per_character<" in (folder / "report.html").read_text()

    best = min(measured, key=lambda record: record["heldout_loss"])
    assert best is not measured[-1]
    row = read_table(folder.parent)["tuned"]
    assert row["held-out loss"] == f"{best['heldout_loss']:#.4g}"
    # The same items were scored at the validation, and by the run's own evaluation of its result.
    assert list(read_exams(row).values()) == [f"{100 * best[metric]:.1f} %"] * 2


def list_training_keys():
    """Return each flag that takes a value, with the keys that it has in a training job."""
    return [
        (flag, key.rstrip("?"))
        for flag, option in STANDARD_OPTIONS.items()
        for candidate in option.keys.split()
        if option.metavar and candidate.startswith("training:")
        for key in candidate.removeprefix("training:").split(",")
    ]


def test_each_training_option_is_displayed_under_a_flag_that_sets_it():
    pairs = list_training_keys()
    for _, key in pairs:
        config = 7
        for part in reversed(key.split(".")):
            config = {part: config}
        named = name_options("sft", JobKind(role="sft"), "custom.entry", config, {})
        [name] = (name for name, value in named.items() if value == "7")
        assert (name, key) in pairs


def test_displayed_options_include_defaults_and_use_the_recipes_own_flag_names():
    kind = JobKind(role="sft")
    config = {"lora": {"rank": 4}, "seed": 3, "warmup_share": 0.1, "task_metrics": {"made": 1}}
    named = name_options("tune", kind, "tokenmill.alignment.sft.run", config, {"tune.seed": "trial"})
    assert named.items() >= {"lora-rank": "4", "trial": "3", "heldout_points": "10"}.items()
    assert not any(name.startswith("task_metrics") for name in named)


@pytest.mark.not_quick
def test_confined_ui_server_reads_flags_of_shipped_recipes_but_not_of_other_paths(copy):
    for recipe, flag in (
        ("continue-pretraining", "budget-tokens"),
        ("../recipes/continue-pretraining", None),
    ):
        save_command(str(copy), SavedCommand(recipe=recipe, overrides=(), working_dir="."))
        with confined_to([str(copy)]):
            assert read_own_flags(str(copy)).get("train.budget_tokens") == flag

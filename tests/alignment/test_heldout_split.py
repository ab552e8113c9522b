"""Splitting rows into training and held-out rows.

Near-duplicates stay on one side of the split. Rows that only share a template may be separated, and neither
side is empty.
"""

import itertools
import json
import random
from dataclasses import replace

import pytest
from tools.lib.alignment_jobs import files, run_task, task_of, write_rows
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.alignment.examples import Example, Examples, read_file
from tokenmill.alignment.heldout.groups import MIN_USEFUL_GROUPS, HeldoutAmount, find_side
from tokenmill.alignment.heldout.survey import split_questions
from tokenmill.alignment.prepare import list_warnings, try_rows
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.preparing.templates import CHATML_TEMPLATE
from tokenmill.alignment.rows import read_question
from tokenmill.alignment.verdict.assessor import check_unseen
from tokenmill.alignment.verdict.scores import MIN_QUESTIONS
from tokenmill.api.trained_rows import describe_trained_tasks
from tokenmill.cli import app
from tokenmill.config import yaml_values
from tokenmill.errors import InputError
from tokenmill.recipes.sample_data.rows import NUM_TRAINED, write_chat, write_preferences
from tokenmill.tokens.tokenizer import train

TOKENIZER = train(["a b c d"], vocab_size=262)
DEFAULTS = {"heldout_by": "near_copies", "min_heldout_questions": 50, "use_validation_split": True}


def text(seed, count):
    draw = random.Random(seed)
    return " ".join("".join(draw.choices("abcdefghijklmnop", k=6)) for _ in range(count))


def copies(question):
    words = question.split()
    changed = [[*words[:3], "other", *words[4:]], words[1:], [*words, "thanks"]]
    return [question, f" {question.upper()}?", ",\n".join(words), *map(" ".join, changed)]


def rows_of(questions):
    return [{"prompt": each, "completion": "a"} for each in questions]


def chat(*questions):
    turns = [(("user", each), ("assistant", "a")) for each in questions]
    return {"messages": [{"role": role, "content": content} for turn in turns for role, content in turn]}


def sides_of(rows, share=0.05, minimum=50):
    questions = list(map(read_question, rows))
    sides = split_questions([(each, False) for each in questions], HeldoutAmount(share, minimum))
    return [find_side(sides, each.spelling) for each in questions]


def make_task(folder, **inputs):
    (folder / "tokenizer.json").write_bytes(TOKENIZER.data)
    return task_of(folder / "job", {"tokenizer": files(folder / "tokenizer.json"), **inputs})


def prepare(folder, options, **inputs):
    written = run_task("prepare", {"chat_template": "plain", **options}, make_task(folder, **inputs))
    return [
        Examples(written["examples"], each, ["conversations"], TOKENIZER.sha256)
        for each in ("train", "heldout")
    ]


@pytest.mark.parametrize("instruction", ["", text("instruction", 200)], ids=["alone", "in a template"])
@pytest.mark.parametrize("num_words", [11, 80])
@pytest.mark.not_quick
def test_heldout_split_keeps_near_duplicate_questions_in_one_group(instruction, num_words):
    rows = rows_of(f"{instruction} {each}" for seed in range(40) for each in copies(text(seed, num_words)))
    groups = [side.group for side in sides_of(rows, share=1)]
    assert groups == [group for group in groups[::6] for _ in range(6)]
    assert len(set(groups)) == 40


REWRITES = {
    "greeting": lambda words: ["Hello support team,", *words],
    "thanks": lambda words: ["Hi!", *words, "Thank you in advance. Sent from my phone"],
    "swapped letters": lambda words: [words[0][1::-1] + words[0][2:], *words[1:]],
    "lost letter": lambda words: [*words[:-1], words[-1][:3] + words[-1][4:]],
    "ticket number": lambda words: [f"#{int(words[0], 36)}", *words],
    "rewording": lambda words: ["How do I", *words[:0:-1], words[0][::-1]],
}


@pytest.mark.not_quick
@pytest.mark.parametrize("names", [*([name] for name in REWRITES), list(REWRITES)], ids=", ".join)
def test_heldout_split_groups_short_questions_with_their_rewrites(names):
    rows = [
        {"prompt": " ".join(rewrite(text(seed, 4).split())), "completion": str(seed % 4)}
        for rewrite in (list, *map(REWRITES.get, names))
        for seed in range(40)
    ]
    groups = [side.group for side in sides_of(rows, share=1)]
    assert groups == groups[:40] * (1 + len(names))
    assert len(set(groups)) == 40
    assert sides_of(rows[::-1]) == sides_of(rows)[::-1]


def test_heldout_split_groups_near_duplicate_questions_with_different_answers():
    questions = [each for seed in range(20) for each in copies(text(seed, 30))]
    rows = [{"prompt": each, "completion": text(each, 3)} for each in questions]
    assert len({side.group for side in sides_of(rows, share=1)}) == 20


@pytest.mark.not_quick
@pytest.mark.parametrize("count", [100, 400])
def test_rows_from_a_slot_filling_template_are_rarely_treated_as_near_duplicates(count):
    slots = itertools.product(text("who", 12).split(), text("what", 10).split(), text("how", 4).split())
    drawn = random.Random(0).sample(list(slots), count)
    rows = [{"prompt": f"{who} says: my {what} is {how}", "completion": how} for who, what, how in drawn]
    assert len({side.group for side in sides_of(rows) if side.is_heldout}) >= count / 10
    questions = [(read_question(row), number < 30) for number, row in enumerate(rows)]
    sides = split_questions(questions, HeldoutAmount(0))
    assert sum(find_side(sides, each.spelling).is_copied for each, _ in questions[:30]) <= 5


TEMPLATED = {
    "sums": rows_of(f"What is {a} {sign} {b}?" for a in range(5) for b in range(6) for sign in "+-*/"),
    "tickets": rows_of(f"{text('sort', 80)} {text(seed, 2)} {text('end', 9)}" for seed in range(120)),
    "few tickets": rows_of(f"{text('sort', 80)} {seed}" for seed in range(4)),
    "greeting": [chat("Hello", text(seed, 3)) for seed in range(120)],
    "system": [{"system": text(seed, 9), "prompt": "Sum up.", "completion": "a"} for seed in range(120)],
    "morse": rows_of(f"Decode {number:b}".replace("0", ".").replace("1", "-") for number in range(120)),
}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", TEMPLATED)
def test_heldout_split_does_not_group_rows_that_only_share_a_template(name):
    rows = TEMPLATED[name]
    assert len({side.group for side in sides_of(rows, share=1)}) == len(rows)
    assert 0 < sum(side.is_heldout for side in sides_of(rows, share=0.2)) <= len(rows) / 2


@pytest.mark.not_quick
def test_heldout_split_does_not_group_rows_that_only_share_a_rare_instruction():
    rows = rows_of(f"{text(seed % 12, 40)} {seed}" for seed in range(360))
    assert len({side.group for side in sides_of(rows, share=1)}) > 0.75 * len(rows)


def test_heldout_split_groups_conversations_with_the_same_first_question():
    rows = [chat(text(seed // 2, 4), text(-seed, 20)) for seed in range(60)]
    assert len({side.group for side in sides_of(rows, share=1)}) == 30


@pytest.mark.parametrize(
    ("total", "share", "minimum", "count"),
    [
        (0, 0.05, 50, 0),
        (1, 0.9, 50, 0),
        (24, 0.05, 50, 6),
        (400, 0.05, 50, 50),
        (9, 1e-9, 0, 1),
        (9, 0.9999, 0, 8),
    ],
)
def test_number_of_heldout_questions_follows_share_and_minimum(total, share, minimum, count):
    assert sum(side.is_heldout for side in sides_of(rows_of(range(total)), share, minimum)) == count


def test_heldout_split_and_training_verdict_use_the_same_minimum_question_count():
    assert MIN_USEFUL_GROUPS == MIN_QUESTIONS


def test_question_that_makes_up_most_rows_is_never_held_out():
    assert not any(sides_of(rows_of([number] * 50 + list(range(9))))[0].is_heldout for number in range(9))


def test_rare_class_of_near_duplicate_questions_is_not_held_out():
    rare = [{"prompt": each, "completion": str(seed)} for seed in range(9) for each in copies(text(seed, 12))]
    sides = sides_of(rare + rows_of(text(seed, 12) for seed in range(9, 200)), share=0.3)
    assert not any(side.is_heldout for side in sides[: len(rare)])
    assert sum(side.is_heldout for side in sides) >= 50


@pytest.mark.parametrize("write", [write_chat, write_preferences])
def test_bundled_sample_data_keeps_its_expected_heldout_split(tmp_path, write):
    write(tmp_path)
    rows = list(map(json.loads, next(tmp_path.glob("*.jsonl")).read_text().splitlines()))
    assert [side.is_heldout for side in sides_of(rows)] == [n >= NUM_TRAINED for n in range(len(rows))]


def test_rows_dropped_for_length_do_not_count_toward_heldout_size(tmp_path):
    rows = write_rows(tmp_path / "a.jsonl", rows_of([*range(24), *(text(seed, 20) for seed in range(99))]))
    assert list(map(len, prepare(tmp_path, DEFAULTS | {"max_tokens": 50}, rows=rows))) == [18, 6]


@pytest.mark.not_quick
@pytest.mark.parametrize("limit", [0, 100_000])
@pytest.mark.parametrize("name", ["rows", "heldout_rows"])
def test_given_validation_rows_are_held_out_and_copies_of_training_rows_are_counted(tmp_path, name, limit):
    rows = write_rows(tmp_path / "train.jsonl", rows_of(text(seed, 12) for seed in range(60)))
    inputs = {"rows": (*rows, *write_rows(tmp_path / "test.jsonl", rows_of("xyz")))}
    given = write_rows(tmp_path / "dev.jsonl", rows_of([*copies(text(0, 12)), "new"]))
    inputs[name] = (*inputs.get(name, ()), *given)
    options = DEFAULTS | {"max_total_tokens": limit, "heldout_share": 0.05 if name == "rows" else 0}
    trained, heldout = prepare(tmp_path, options, **inputs)
    assert (len(trained), len(heldout), heldout.origin["num_copied"]) == (60, 7, 6)
    assert len({replace(each, columns={}).question_key for each in heldout.spread(7)}) == 2


@pytest.mark.not_quick
def test_heldout_split_does_not_depend_on_number_of_shards_files_or_tasks(tmp_path):
    rows = rows_of(f"{text('task', 12)} {each}" for seed in range(90) for each in copies(text(seed, 12)))
    _, wanted = prepare(tmp_path, DEFAULTS, rows=write_rows(tmp_path / "all.jsonl", rows))
    for number in range(3):
        write_rows(tmp_path / f"part-{number}.jsonl", rows[number::3])
    job = {"entry": "tokenmill.alignment.prepare.run", "inputs": {"rows": "rows", "tokenizer": "tokenizer"}}
    job |= {"config": {"chat_template": "plain"}, "sharding": {"over": "rows", "target_bytes": 20_000}}
    inputs = {"rows": f"{tmp_path}/part-*", "tokenizer": f"{tmp_path}/tokenizer.json"}
    for tasks in (1, 2):
        recipe = {"name": "a", "inputs": inputs, "jobs": {"examples": job | {"resources": {"tasks": tasks}}}}
        (tmp_path / "a.yaml").write_text(json.dumps(recipe))
        run = tmp_path / f"run-{tasks}"
        ended = CliRunner().invoke(app, ["run", f"{tmp_path}/a.yaml", "-o", str(run), "--executor", "local"])
        assert ended.exit_code == 0, ended.output
        written = list(run.glob("latest/examples/examples/heldout-*"))
        assert len(written) > 3
        lines = [line for path in written for line in read_file(str(path))[1]]
        assert sorted(lines) == sorted(map(Example.line, wanted.spread(len(rows))))
        assert not list(run.rglob("stages"))


@pytest.mark.parametrize(
    ("settings", "options", "suffix"),
    [
        ([], DEFAULTS, "#validation=auto"),
        (["inputs.eval_data=/b.jsonl"], DEFAULTS, ""),
        (["heldout_share=0.05"], {"heldout_by": "near_copies"}, ""),
    ],
)
def test_heldout_split_defaults_depend_on_the_settings(settings, options, suffix):
    values = yaml_values.load_yaml(recipes.find_recipe("sft"))
    settings = ["inputs.conversations=hf://datasets/a/b", *settings]
    recipe = recipes.recipe_of_values(values, settings, need_inputs=False)
    [job] = [each for each in recipe.jobs if each.name == "examples"]
    assert {name: job.config[name] for name in DEFAULTS if name in job.config} == options
    assert repr(f"hf://datasets/a/b{suffix}") in repr(recipe.inputs["conversations"])


@pytest.mark.parametrize(
    ("row", "template", "warning"),
    [
        (chat("a", "b"), "plain", ""),
        (chat("a", "b"), CHATML_TEMPLATE, "stop_tokens=[<|im_end|>]"),
        (chat("a", "b"), "{% for m in messages %}{{ m.content }}\n{% endfor %}", "eos_token"),
    ],
    ids=["none", "other token", "no token"],
)
def test_prepare_warns_of_suspicious_rows_or_chat_template_before_the_run(tmp_path, row, template, warning):
    task = make_task(tmp_path, rows=write_rows(tmp_path / "a.jsonl", [row]))
    options = PrepareConfig(chat_template=template)
    try_rows(options, task, TOKENIZER)
    assert [warning in each for each in list_warnings(options, task, TOKENIZER)] == (
        [True] if warning else []
    )


def test_label_column_used_as_completion_does_not_drop_rows_labelled_false(tmp_path):
    (tmp_path / "a.csv").write_text("text,label\na,true\nb,false\n")
    options = {"columns": {"prompt": "text", "completion": "label"}, "heldout_share": 0}
    assert len(prepare(tmp_path, options, rows=files(tmp_path / "a.csv"))[0]) == 2


def invoke(*words):
    ended = CliRunner().invoke(app, list(map(str, words)))
    assert ended.exit_code == 0, ended.output
    return ended.output


def run_examples(folder, **splits):
    (folder / "tokenizer.json").write_bytes(TOKENIZER.data)
    for name, seeds in splits.items():
        write_rows(folder / f"{name}.jsonl", rows_of(text(seed, 6) for seed in seeds))
    inputs = {"rows": f"{folder}/*.jsonl", "tokenizer": f"{folder}/tokenizer.json"}
    job = {"entry": "tokenmill.alignment.prepare.run", "inputs": {name: name for name in inputs}}
    job["config"] = {"chat_template": "plain"}
    (folder / "a.yaml").write_text(json.dumps({"name": "a", "inputs": inputs, "jobs": {"examples": job}}))
    invoke("run", folder / "a.yaml", "-o", folder / "run", "--executor", "local")
    return folder / "run"


@pytest.mark.not_quick
def test_only_train_split_is_reported_as_trained_on_and_remove_also_cleans_heldout_rows(tmp_path):
    run = run_examples(tmp_path, train=range(9), dev=range(9, 12), test=[12])
    [warning] = describe_trained_tasks(str(run), list(map(str, tmp_path.glob("*.jsonl"))), "")
    assert "train.jsonl" in warning
    left = next(run.glob("jobs/examples*")) / "progress/stages/rows/key-1/0.attempt"
    left.parent.mkdir(parents=True)
    left.write_bytes(b"hashes")
    invoke("remove", run, "--text", text(10, 6), "--yes")
    assert sum(len(read_file(str(path))[1]) for path in run.glob("latest/examples/examples/heldout-*")) == 2
    assert not left.exists()


@pytest.mark.not_quick
def test_repairing_examples_after_a_removal_reproduces_the_heldout_split(tmp_path):
    run = run_examples(tmp_path, rows=range(60))
    invoke("remove", run, "--text", text(10, 6), "--yes")
    [path] = run.glob("latest/examples/examples/heldout-*")
    before = path.read_bytes()
    path.resolve().unlink()
    invoke("verify", run, "--repair")
    invoke("resume", run)
    assert next(run.glob("latest/examples/examples/heldout-*")).read_bytes() == before


@pytest.mark.parametrize(
    ("trained", "given", "subject"),
    [
        ([{}], {"system": "A"}, "system prompt"),
        ([{"system": "A"}], {}, "system prompt"),
        ([{}], {"chat_template_kwargs": {"think": True}}, "template options"),
        ([{"system": "A"}], {"system": "A"}, ""),
        ([{"system": "A"}, {"system": "B"}], {"system": "C"}, ""),
    ],
)
def test_validation_rows_prompted_differently_from_training_rows_cause_a_warning(
    tmp_path, trained, given, subject
):
    rows = write_rows(tmp_path / "a.jsonl", [chat("a b") | each for each in trained])
    task = make_task(tmp_path, rows=rows, heldout_rows=write_rows(tmp_path / "b.jsonl", [chat("c") | given]))
    options = PrepareConfig(chat_template="plain", heldout_share=0)
    try_rows(options, task, TOKENIZER)
    assert [subject in each for each in list_warnings(options, task, TOKENIZER)] == [True] * bool(subject)
    assert ("validation rows differ" in str(task.report.figures)) == bool(subject)


def test_best_step_is_not_chosen_on_validation_questions_that_are_trained_on(tmp_path):
    rows = write_rows(tmp_path / "train.jsonl", rows_of(text(seed, 12) for seed in range(9)))
    given = write_rows(tmp_path / "dev.jsonl", rows_of([text(0, 12), "new"]))
    _, heldout = prepare(tmp_path, DEFAULTS | {"heldout_share": 0}, rows=rows, heldout_rows=given)
    with pytest.raises(InputError, match=r"(?s)best step cannot be chosen.*got: 1"):
        check_unseen(heldout)

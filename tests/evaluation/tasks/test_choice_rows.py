"""Rows of a question, its choices and its answer, and the errors for rows of any other shape."""

import itertools
import json

import numpy as np
import pytest

from tokenmill.errors import InputError
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.items import whole_file
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.suites import PromptingConfig

CHOICES = ["a cat", "the dog's bowl", 'a "fish"']


def read(path, asks=None, **options):
    manager = TaskManager("", {}, asks or {}, (), (), ConversationsConfig(**options))
    return list(manager.read(whole_file(str(path))))


def write_lines(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def build_rows(answers, choices=CHOICES):
    return [{"question": "Which?", "subject": "pets", "choices": choices, "answer": one} for one in answers]


@pytest.mark.parametrize("answers", [[2, 0], ["2", "0"], [2.0, 0.0], ["C", "a"], [CHOICES[2], CHOICES[0]]])
def test_multiple_choice_answer_can_be_an_index_a_letter_or_the_choice_text(tmp_path, answers):
    items = read(write_lines(tmp_path / "pets.jsonl", build_rows(answers)))
    assert [(item.task, item.gold) for item in items] == [("pets", 2), ("pets", 0)]
    of_mmlu = BENCHMARKS["mmlu"].ask(build_rows([2])[0])
    assert (items[0].query, items[0].choices) == (of_mmlu.query, of_mmlu.choices)


@pytest.mark.not_quick
@pytest.mark.parametrize("spell", [json.dumps, list, np.array])
def test_csv_choices_column_is_parsed_from_json_python_or_numpy_list_syntax(tmp_path, spell):
    pandas = pytest.importorskip("pandas")
    rows = pandas.DataFrame(build_rows([1, 2], spell(CHOICES)))
    rows.rename(columns=str.title).to_csv(tmp_path / "pets.csv", index=False)
    items = read(tmp_path / "pets.csv")
    assert [item.choices[item.gold] for item in items] == [f" {CHOICES[1]}", f" {CHOICES[2]}"]


def test_with_numeric_choices_the_answer_is_read_as_index_or_text_unless_ambiguous(tmp_path):
    path = tmp_path / "sums.jsonl"
    numbers = ["1", "2", "7"]
    assert [item.gold for item in read(write_lines(path, build_rows([1, 2], numbers)))] == [1, 2]
    assert [item.gold for item in read(write_lines(path, build_rows(["1", "0"], numbers)))] == [1, 0]
    assert [item.gold for item in read(write_lines(path, build_rows(["1", "7"], numbers)))] == [0, 2]
    with pytest.raises(InputError, match="may be the index of a choice, from 0 or the text"):
        read(write_lines(path, build_rows(["1", "2"], numbers)))


def test_multiple_choice_rows_support_custom_column_names_and_lettered_prompts(tmp_path):
    path = write_lines(tmp_path / "pets.jsonl", [{"ask": "Which?", "options": ["x", "y"], "gold": 1}])
    columns = {"prompt": "ask", "choices": "options", "completion": "gold"}
    [item] = read(path, {"*": PromptingConfig(formulation="letters")}, columns=columns)
    assert (item.query, item.gold) == ("Which?\nA. x\nB. y\nAnswer:", 1)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"answer": 3}, "the answer 3 is not the index of a choice, from 0; there are 3 choices"),
        ({"answer": None}, "the column answer is empty"),
        ({"choices": "cat, dog"}, "the choices are not a list"),
        ({"choices": {"text": ["x", "y"], "label": ["A", "B"]}}, "other layouts need a task in YAML"),
        ({"choices": ["x", " "]}, "a choice is empty"),
    ],
)
def test_invalid_multiple_choice_row_is_reported_with_its_position_and_cause(tmp_path, change, message):
    first, second = build_rows([1, 1])
    with pytest.raises(InputError, match=rf"(?s)pets.jsonl, byte [1-9].*{message}"):
        read(write_lines(tmp_path / "pets.jsonl", [first, second | change]))


@pytest.mark.parametrize("name", ["rows", "mmlu"])
def test_missing_benchmark_columns_never_surface_as_key_error_or_attribute_error(tmp_path, name):
    cells = {"id": "1", "task": "t", "query": "Q", "question": "Q", "choices": ["x", "y"]}
    cells |= {"gold": 0, "answer": 0, "answers": ["x"]}
    rows = [dict(pairs) for size in (1, 2, 3) for pairs in itertools.combinations(cells.items(), size)]
    errors = []
    for row in [*rows, [1, 2], "text"]:
        try:
            read(write_lines(tmp_path / f"{name}.jsonl", [row]))
        except InputError as error:
            errors.append(str(error))
    assert errors
    assert not [error for error in errors if "KeyError" in error or "AttributeError" in error]


@pytest.mark.parametrize("choices", [{}, {"choices": CHOICES}])
def test_passage_is_shown_or_the_file_is_refused(tmp_path, choices):
    row = {"question": "Which?", "passage": "It purrs.", "answer": "a cat", **choices}
    path = write_lines(tmp_path / "pets.jsonl", [row])
    with pytest.raises(InputError, match="input: passage"):
        read(path)
    assert "It purrs." in read(path, columns={"input": "passage"})[0].query
    assert "It purrs." not in read(path, columns={"prompt": "question"})[0].query


@pytest.mark.parametrize(
    "row",
    [
        {"instruction": "Which?", "input": "", "output": "a cat", "text": "Which? It is a cat. " * 20},
        {"question": "Which?", "answer": "a cat", "choices": CHOICES, "support": "It is a cat. " * 20},
    ],
)
def test_long_text_that_is_not_named_as_a_passage_is_neither_refused_nor_shown(tmp_path, row):
    [item] = read(write_lines(tmp_path / "pets.jsonl", [row]))
    assert "It is a cat" not in item.query


def test_options_that_the_model_would_not_see_are_refused(tmp_path):
    path = write_lines(tmp_path / "pets.jsonl", [{"question": "Which?", "options": CHOICES, "answer": "A"}])
    with pytest.raises(InputError, match="choices: options"):
        read(path)
    assert read(path, columns={"choices": "options"})[0].gold == 0


def test_false_label_drops_a_row_only_where_it_marks_a_bad_answer(tmp_path):
    def count_rows(column, **options):
        rows = [{"question": "Is it?", column: "no", "label": label} for label in (True, False)]
        return len(read(write_lines(tmp_path / "quiz.jsonl", rows), **options))

    assert count_rows("answer") == count_rows("completion", judge="reward") == 2
    assert count_rows("completion") == count_rows("output", columns={"label": "label"}) == 1
    with pytest.raises(InputError, match="--completion-column"):
        count_rows("output")

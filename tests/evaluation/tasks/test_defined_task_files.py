"""The files that a defined task reads, and the prompt that its questions get."""

import json

import pytest

from tokenmill.errors import ConfigError
from tokenmill.evaluation.questions import find_own_tasks
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.evaluation.tasks.own_files import sort_task_files


@pytest.mark.parametrize("names", [("sums.csv", "sums.test.csv"), ("sums.00.csv", "sums.part1.csv")])
def test_test_rows_next_to_a_definition_are_not_left_out(tmp_path, names):
    definition = tmp_path / "sums.yaml"
    definition.write_text(
        json.dumps({"kind": "generative", "name": "sums", "query": "{{q}}", "answers": ["{{a}}"]})
    )
    for name in names:
        (tmp_path / name).write_text("q,a\n1+1,2\n")
    with pytest.raises(ConfigError, match=names[1]):
        sort_task_files([str(definition)])
    chosen = str(tmp_path / names[1])
    assert sort_task_files([str(definition), chosen]).items == [chosen]


def test_defined_task_gets_the_prompt_of_the_users_own_rows():
    problems = [
        Problem(id="0", task=task, prompt_version="1", query="1+1", answers=("2",), judge="number")
        for task in ("sums", "gsm8k")
    ]
    assert find_own_tasks(problems) == {"sums"}

"""Tool calls by BFCL's rules, from local and served models, and the choice of a checker."""

import json
from types import SimpleNamespace

import pytest
from chat_models import TEMPLATES, chat_tokenizer, family
from tools.lib.alignment_jobs import files, run_task, task_of, write_rows

from tokenmill.alignment.examples import Examples
from tokenmill.evaluation.answer_records import score_problems
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.generation import local_generator
from tokenmill.evaluation.grading.answers import grade_calls
from tokenmill.evaluation.grading.checkers import choose_checker
from tokenmill.evaluation.grading.tool_calls import dump_calls, find_mismatch, parse_served
from tokenmill.evaluation.tasks.items import TOOL_CALLS, Problem
from tokenmill.inference.generation.decoding import Generated
from tokenmill.tokens.chat.dialect import PROBE_CALLS, PROBE_TOOLS
from tokenmill.tokens.chat.messages import Chat, ChatError, Message, ToolCall
from tokenmill.tokens.chat.parsing import probe_text
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.tokenizer import train

PROPERTIES = {"n": {"type": "integer", "default": 1}, "unit": {"default": "m"}, "x": True}
TOOLS = [{"function": {"name": "f", "parameters": {"properties": PROPERTIES, "required": ["n"]}}}]
SPELLED = '<tool_call>{"name": "f", "arguments": {}}</tool_call>'


@pytest.mark.parametrize(
    ("given", "expected", "remark"),
    [
        ([{"x": "april 1 2024"}], [{"x": "April 1, 2024"}], ""),
        ([{"x": [{"a": "B"}, 2]}], [{"x": [{"a": "b"}, 2.0]}], ""),
        ([{"x": "new-york, U.S. 1,000"}], [{"x": "New York US 1000"}], ""),
        *(
            ([{"x": given}], [{"x": wanted}], "wrong_value: x")
            for given, wanted in [("6*3", "6/3"), ("1.5", "15"), ("-5", "5"), ("1, 2", "12"), ("x-y", "xy")]
        ),
        ([{"x": [1, 2]}], [{"x": [2, 1]}], "wrong_value: x"),
        ([{"x": [1]}], [{"x": [1, 2]}], "wrong_value: x"),
        *(([{"n": value}], [{"n": 1}], "wrong_value: n") for value in (1.0, "1", True, None)),
        ([{"unit": "m"}], [{}], ""),
        ([{}], [{"unit": "m"}], ""),
        ([{"unit": "s"}], [{}], "unexpected_argument: unit"),
        ([{}], [{"n": 1}], "missing_argument: n"),
        ([{"n": 1}, {"n": 2}], [{"n": 2}, {"n": 1}], ""),
        ([{"n": 1}, {"n": 2}], [{"n": 1}, {"n": 1}], "wrong_value: n"),
        ([{}, {}], [{}], "wrong_count: 2 for 1"),
        ([], [{}], "no_call"),
        ([], [], ""),
    ],
)
def test_tool_call_comparison_reports_the_expected_mismatch_reason(given, expected, remark):
    calls, wanted = ([ToolCall("f", arguments) for arguments in each] for each in (given, expected))
    assert find_mismatch(calls, wanted, TOOLS) == remark


def test_exact_tool_call_match_distinguishes_spellings():
    reply = parse_served("", [{"name": "f", "arguments": {"x": "6 / 3"}}], TOOLS)
    scores = grade_calls(reply, [ToolCall("f", {"x": "6/3"})]).scores
    assert scores == {"call_match": 1, "call_exact_match": 0, "call_name_match": 1}


@pytest.mark.parametrize(
    ("text", "calls", "tools", "remark"),
    [
        (f"<think>{SPELLED}</think>No.", [], TOOLS, ""),
        (" ", [], TOOLS, "empty_reply"),
        ("", [{"name": "f", "arguments": '{"n": '}], TOOLS, "malformed_call"),
        (SPELLED[:20], [], TOOLS, "malformed_call"),
        (SPELLED, [], TOOLS, "call_in_text"),
        (SPELLED, [], (), "unexpected_call: f"),
    ],
)
def test_malformed_reply_is_not_graded_as_correctly_making_no_tool_call(text, calls, tools, remark):
    assert grade_calls(parse_served(text, calls, tools), []).remark == remark


def score_locally(tokenizer, text, expected):
    encoder = chat_encoder(tokenizer)
    sample = Generated(ids=tuple(encoder.ids(encoder.control(text))), finish_reason="eos_token")
    engine = SimpleNamespace(seq_len=4096, texts=lambda *_, **__: [(0, [sample])])
    chat = Chat((Message("user", "Go."),), PROBE_TOOLS)
    answers = (dump_calls(expected),)
    problem = Problem(
        id="1", task="t", prompt_version="", query="", answers=answers, judge=TOOL_CALLS, chat=chat
    )
    config = GenerativeConfig()
    [record] = score_problems([problem], local_generator(engine, tokenizer, config), config)
    return record["remarks"]


@pytest.mark.not_quick
@pytest.mark.parametrize("name", sorted(TEMPLATES.keys() - {"plain", "unknown"}))
def test_tool_calls_in_each_model_family_format_are_parsed_and_graded(name):
    tokenizer = family(name)
    text = ("Hm.</think>" if name == "deepseek" else "") + probe_text(tokenizer, 1)
    assert score_locally(tokenizer, text, PROBE_CALLS[:1]) == [""]
    assert score_locally(tokenizer, text, PROBE_CALLS[1:]) == ["wrong_name: no call of probe_two"]
    checker = choose_checker(["No.", text], tokenizer)
    replies = (text, text.replace("value_one", "value/one"), "No.")  # BFCL ignores these signs
    assert [checker.grade(reply, text).right for reply in replies] == [True, False, False]


def test_unknown_tool_call_format_raises_instead_of_scoring_as_wrong():
    with pytest.raises(ChatError, match="--judge reply"):
        score_locally(family("unknown"), "No.", [])


@pytest.mark.parametrize(
    ("expected", "kind", "right", "wrong"),
    [
        (["C", "C++"], "labels", "<think>C++?</think> C\n", "C++"),
        (["007", "7"], "labels", "007", "7"),
        (["So it is\n#### 1,200", "-0.5"], "numbers", "It is 1200.0.", "120"),
        (['{"a": 1, "b": []}'], "json", '```json\n{"b":[],"a":1.0}\n```', '{"a": true, "b": []}'),
    ],
)
def test_answer_checker_kind_is_chosen_from_the_expected_answers(expected, kind, right, wrong):
    checker = choose_checker(expected, family("llama"))
    assert checker.kind == kind
    assert [checker.grade(reply, expected[0]).right for reply in (right, wrong, "")] == [True, False, False]


def test_empty_tool_description_is_added_only_if_the_chat_template_requires_it():
    chat = Chat.read([{"role": "user", "content": "Go."}], [{"name": "f"}])
    assert json.dumps(chat.tools) in chat_encoder(family("qwen")).render(chat)
    strict = "{% for tool in tools or [] %}{{ '// ' + tool.function.description }}{% endfor %}"
    assert '"description": ""' in chat_encoder(chat_tokenizer(strict + TEMPLATES["qwen"])).render(chat)


@pytest.mark.not_quick
def test_prepared_examples_get_no_empty_tool_descriptions(tmp_path):
    tokenizer = train(["a b c d"], vocab_size=262)
    (tmp_path / "tokenizer.json").write_bytes(tokenizer.data)
    rows = write_rows(tmp_path / "rows.jsonl", [{"prompt": "a", "completion": "b", "tools": [{"name": "f"}]}])
    task = task_of(tmp_path / "job", {"tokenizer": files(tmp_path / "tokenizer.json"), "rows": rows})
    written = run_task("prepare", {"chat_template": "plain", "heldout_share": 0}, task)
    [example] = Examples(written["examples"], "train", ["conversations"], tokenizer.sha256).spread(1)
    assert '"description": ""' not in tokenizer.decode(example.prompt)

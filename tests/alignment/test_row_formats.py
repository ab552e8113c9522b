"""Rows in the formats of public datasets give the same examples as rows in TRL's format.

Any part of a row that is not used is reported.
"""

import csv
import json
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from tools.lib.alignment_jobs import files, run_task, task_of, write_rows
from typer.testing import CliRunner

from tokenmill.alignment.examples import Answer, Example, marked_texts, read_file
from tokenmill.alignment.preparing.templates import CHATML_TEMPLATE
from tokenmill.alignment.rows import RowEncoder, first_question
from tokenmill.cli import app
from tokenmill.errors import ConfigError, InputError
from tokenmill.operations.results import results_of
from tokenmill.tokens.chat.row_formats import RowError
from tokenmill.tokens.special import CONFIG_NAME, TEMPLATE_NAME
from tokenmill.tokens.tokenizer import Tokenizer, train

BARE = train(["a b c d"], vocab_size=262, special_tokens=("<|im_end|>", "<|im_start|>", "<s>"))
NO_TOOLS = (
    "{% if enable_thinking is false %}off{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content.split('</think>')[-1] }}<|im_end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
ADD = {"name": "add", "description": "Adds.", "parameters": {"type": "object", "properties": {}}}
CALL = {"name": "add", "arguments": {"a": 1}}
CALLED = f"<tool_call>\n{json.dumps(CALL)}\n</tool_call>"


def tokenizer_with(template=CHATML_TEMPLATE, **config):
    config = json.dumps({"eos_token": "<|im_end|>", **config}).encode()
    return Tokenizer(
        BARE.data, end_token="<|im_end|>", files={TEMPLATE_NAME: template.encode(), CONFIG_NAME: config}
    )


CHATML = tokenizer_with()


def encoder_of(tokenizer=CHATML, **options):
    return RowEncoder(tokenizer, **{"as_chat": True, "max_tokens": 900} | options)


def shown(kind, row, encoder=None):
    """Texts of a row's examples, with $ for the end of a turn and no token for its start."""
    examples = getattr(encoder or encoder_of(), kind)(row)
    first_question(row)
    texts = [each["text"] for example in examples for each in marked_texts(example, kind, CHATML)]
    return [text.replace("<|im_start|>", "").replace("<|im_end|>", "$").replace("\n", " ") for text in texts]


def turn(role, content=None, **fields):
    return {"role": role, "content": content, **fields}


def share(*pairs):
    return [{"from": speaker, "value": text} for speaker, text in pairs]


ASK, GOOD, BAD = turn("user", "Q"), turn("assistant", "A"), turn("assistant", "B")
CALLS = turn("assistant", tool_calls=[{"type": "function", "function": CALL}])
PLAIN = "user Q$ assistant ⟦A$⟧"
WITH_SYSTEM = f"system S$ {PLAIN}"


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"conversations": share(("system", "S"), ("human", "Q"), ("gpt", "A"))}, WITH_SYSTEM),
        ({"system": "S", "messages": [ASK, GOOD]}, WITH_SYSTEM),
        ({"System_Prompt": "S", "Question": "Q", "Response": "A"}, WITH_SYSTEM),
        ({"messages": [turn("developer", "S"), ASK, GOOD]}, WITH_SYSTEM),
        ({"instruction": "Q", "input": "", "output": "A", "system": ""}, PLAIN),
        ({"instruction": "Q", "input": 0, "output": "A"}, "user Q  0$ assistant ⟦A$⟧"),
        ({"instruction": "Q", "context": "C", "response": "A"}, "user Q  C$ assistant ⟦A$⟧"),
        ({"instruction": "Q", "output": "A", "history": [["1", "2"]]}, f"user 1$ assistant 2$ {PLAIN}"),
        ({"input": "Q", "output": "A"}, PLAIN),
        ({"conversations": share(("human", "Q")), "chosen": share(("gpt", "A"))[0]}, PLAIN),
        ({"messages": json.dumps([ASK, GOOD])}, PLAIN),
        ({"messages": str([ASK, GOOD])}, PLAIN),
        ({"messages": f"[{ASK}\n {GOOD}]"}, PLAIN),
        ({"prompt": "Q", "completion": '{"role": "user"}'}, 'user Q$ assistant ⟦{"role": "user"}$⟧'),
        (
            {"messages": [ASK, BAD | {"weight": 0}, ASK, GOOD | {"weight": 1}]},
            f"user Q$ assistant B$ {PLAIN}",
        ),
        ({"messages": [ASK, GOOD | {"thinking": "R"}]}, "user Q$ assistant ⟦<think> R </think>  A$⟧"),
        ({"question": "Q", "reasoning": "R", "answer": "A"}, "user Q$ assistant ⟦<think> R </think>  A$⟧"),
        ({"text": "<|im_start|>user\nQ<|im_end|>\nA<|im_end|>\n"}, "⟦user Q$ A$⟧"),
        ({"prompt": "<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\n", "completion": "A"}, PLAIN),
    ],
)
def test_public_conversation_formats_encode_to_the_expected_example(row, expected):
    encoder = encoder_of()
    assert shown("conversations", row, encoder) == [expected]
    assert not encoder.unused


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [ASK, CALLS, turn("tool", "2"), GOOD], "tools": [{"type": "function", "function": ADD}]},
        {
            "conversations": share(
                ("human", "Q"), ("function_call", json.dumps(CALL)), ("observation", "2"), ("gpt", "A")
            ),
            "tools": json.dumps([ADD]),
        },
        {
            "messages": [
                ASK,
                turn("assistant", function_call=CALL | {"arguments": '{"a": 1}'}),
                turn("function", "2", name="add"),
                GOOD,
            ],
            "functions": [ADD],
        },
    ],
)
def test_tool_calls_are_trained_on_and_tool_results_are_masked(row):
    [text] = shown("conversations", row)
    assert json.dumps({"type": "function", "function": ADD}) in text
    ending = f"user Q$ assistant ⟦{CALLED}$⟧ tool <tool_response> 2 </tool_response>$ assistant ⟦A$⟧"
    assert text.endswith(ending.replace("\n", " "))


def test_tool_calls_in_xlam_and_hermes_formats_are_encoded():
    called = CALLED.replace("\n", " ")
    row = {"query": "Q", "tools": json.dumps([ADD]), "answers": json.dumps([CALL, CALL])}
    assert shown("conversations", row)[0].endswith(f"⟦{called} {called}$⟧")
    result = "<tool_response>2</tool_response>"
    turns = ("system", "<tools></tools>"), ("human", "Q"), ("gpt", CALLED), ("tool", result), ("gpt", "A")
    assert shown("conversations", {"conversations": share(*turns), "tools": [ADD]}) == [
        f"system <tools></tools>$ user Q$ assistant ⟦{called}$⟧ user {result}$ assistant ⟦A$⟧"
    ]


@pytest.mark.parametrize(
    "row",
    [
        {"chosen": "\n\nHuman: Q\n\nAssistant: A", "rejected": "\n\nHuman: Q\n\nAssistant: B"},
        {"prompt": "\n\nHuman: Q\n\nAssistant:", "chosen": "A", "rejected": "B"},
        {"conversations": share(("human", "Q")), "chosen": share(("gpt", "A"))[0], "rejected": BAD},
        {"question": "Q", "chosen": "A", "rejected": "B"},
        {"prompt": "Q", "chosen": json.dumps([ASK, GOOD]), "rejected": str([ASK, BAD]), "messages": []},
    ],
)
def test_public_preference_formats_encode_to_the_same_pair_and_prompt(row):
    encoder = encoder_of()
    assert shown("preferences", row, encoder) == [PLAIN, PLAIN.replace("A$", "B$")]
    assert not encoder.unused
    assert shown("prompts", row) == ["user Q$ assistant "]
    assert first_question(row) == "Q"


def test_preference_pair_masks_tool_results():
    row = {"chosen": [ASK, CALLS, turn("tool", "2"), GOOD], "rejected": [ASK, BAD], "tools": [ADD]}
    chosen, rejected = shown("preferences", row)
    assert chosen.endswith("</tool_call>$⟧ tool <tool_response> 2 </tool_response>$ assistant ⟦A$⟧")
    assert rejected.endswith("user Q$ assistant ⟦B$⟧")


def test_kto_row_scores_only_its_last_assistant_message():
    row = {"messages": [ASK, BAD, ASK, GOOD], "label": False}
    assert shown("labelled", row) == [f"user Q$ assistant B$ {PLAIN}"]
    assert encoder_of().labelled(row)[0].columns == {"label": False}


def test_prompt_examples_keep_row_columns_for_reward_functions():
    row = {"prompt": [ASK], "reward_model": {"ground_truth": "7"}, "system": "S", "tools": json.dumps([ADD])}
    encoder = encoder_of(options={"effort": "low"})
    assert encoder.prompts(row)[0].columns == row | {
        "prompt": [turn("system", "S"), ASK],
        "answer": "7",
        "tools": [{"type": "function", "function": ADD}],
        "chat_template_kwargs": {"effort": "low"},
    }
    assert list(encoder.unused) == ["option effort, which the template does not read"]


def test_chat_template_kwargs_from_config_or_row_reach_the_template():
    row, tokenizer = {"messages": [ASK, GOOD]}, tokenizer_with(NO_TOOLS)
    off = encoder_of(tokenizer, options={"enable_thinking": False})
    own = row | {"chat_template_kwargs": '{"enable_thinking": false}'}
    assert (
        shown("conversations", row, off)
        == shown("conversations", own, encoder_of(tokenizer))
        == [f"off{PLAIN}"]
    )
    assert shown("conversations", row | {"chat_template_kwargs": {"enable_thinking": True}}, off) == [PLAIN]


@pytest.mark.parametrize("answer", [{"reasoning_content": "R"}, {"content": "<think>\nR\n</think>\n\nA"}])
def test_reasoning_is_trained_on_even_if_the_chat_template_strips_it(answer):
    found = shown("conversations", {"messages": [ASK, GOOD | answer]}, encoder_of(tokenizer_with(NO_TOOLS)))
    assert found == ["user Q$ assistant ⟦<think> R </think>  A$⟧"]


@pytest.mark.parametrize("text", ["<|im_start|>a", "<s><|im_start|>a", "<s><s><|im_start|>a<|im_end|>\n"])
def test_preformatted_text_row_gets_exactly_one_bos_token(text):
    tokenizer = tokenizer_with(bos_token="<s>", add_bos_token=True)
    [example] = encoder_of(tokenizer).conversations({"text": text})
    assert (example.prompt, example.answers[0].ids) == ([2], [1, *BARE.encode("a"), 0])


@pytest.mark.parametrize(
    ("row", "unused", "note"),
    [
        ({"messages": [ASK, GOOD | {"score": 3}], "id": 0}, ["column id", "key score of messages"], ""),
        ({"messages": [turn("system", "S"), ASK, GOOD], "system": "T"}, ["column system"], ""),
        ({"messages": [ASK, GOOD, ASK]}, ["messages after the last learned answer"], ""),
        (
            {"instruction": "Q", "output": "A", "text": "Q A", "prompt": "Q: A"},
            ["column text", "column prompt"],
            "",
        ),
        ({"prompt": "Q", "completion": "A", "label": 2}, ["column label"], ""),
        ({"prompt": "Q<s>", "completion": "A"}, [], "<s> within a message"),
        ({"text": "Q<|user|>"}, [], "<|user|> is not a token"),
    ],
)
def test_row_encoder_reports_unused_parts_of_a_row(row, unused, note):
    encoder = encoder_of()
    assert encoder.conversations(row)
    assert list(encoder.unused) == unused
    assert [note in each for each in encoder.notes] == [True] * bool(note)


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        ([ASK, turn("assistant", tool_calls=[CALL | {"arguments": "{a: 1"}])], "bad_arguments"),
        (share(("human", "Q"), ("function_call", "add(1)")), "bad_arguments"),
        ([ASK, GOOD, turn("tool", "2"), GOOD], "result_without_call"),
        ([ASK, turn("assistant", "<think>and so")], "unfinished_reasoning"),
        ([ASK, GOOD | {"weight": 0}], "undesirable"),
        ([ASK, GOOD | {"weight": 0.5}], "wrong_type"),
        ([turn("user", [{"type": "image"}]), GOOD], "wrong_type"),
        (share(("narrator", "Q"), ("gpt", "A")), "roles"),
        (json.dumps([ASK, GOOD])[:-9], "wrong_type"),
    ],
)
def test_malformed_messages_raise_row_error_with_the_reason(messages, reason):
    with pytest.raises(RowError) as raised:
        encoder_of().conversations({"messages": messages})
    assert raised.value.args[0] == reason


def test_shortened_display_of_long_example_keeps_the_label_markers():
    ids = CHATML.encode("1" * 500)
    [found] = marked_texts(
        Example(ids, [Answer(ids * 2, [1] * 500 + [0] * 500)]), "conversations", CHATML, 150
    )
    cut = f"{'1' * 21} … {'1' * 21}"
    assert found == {"name": "", "tokens": 1500, "labels": 500, "text": f"{cut}⟦{cut}⟧{cut}"}


@pytest.fixture
def model(tmp_path):
    folder = tmp_path / "model"
    folder.mkdir()
    for name, data in {"tokenizer.json": BARE.data, **tokenizer_with(NO_TOOLS).companions()}.items():
        (folder / name).write_bytes(data)
    return folder


def lines_of(*rows):
    return [example.line() for row in rows for example in encoder_of().conversations(row)]


def prepare(model, rows, **config):
    """Lines of the job's examples, and its task."""
    task = task_of(model.parent / "job", {"rows": rows, "tokenizer": files(model)})
    found = run_task("prepare", {"heldout_share": 0, **config}, task)
    [url] = [each.url for each in found["examples"] if "train" in each.name]
    return read_file(url)[1], task


@pytest.mark.parametrize("title", ["", "Prompt\n\n", "Questions, as of May;;\n;;\n", "sep=;\n"])
def test_csv_with_a_title_above_its_header_is_read(model, tmp_path, title):
    with (tmp_path / "rows.csv").open("w") as file:
        file.write(title)
        csv.writer(file, delimiter=";").writerows([["Ask", "Answer"], ["question", "a, b"]])
    found, _ = prepare(model, files(tmp_path / "rows.csv"), columns={"prompt": "ask"})
    assert found == lines_of({"prompt": "question", "completion": "a, b"})


def test_columns_option_maps_custom_and_nested_column_names(model, tmp_path):
    rows = [{"instruction": "Q", "input": "I", "info": {"reply": "A"}, "good": good} for good in (0, 1)]
    columns = {"prompt": "instruction", "completion": "info.reply", "label": "good"}
    found, _ = prepare(model, write_rows(tmp_path / "rows.jsonl", rows), columns=columns)
    assert found == lines_of({"prompt": "Q\n\nI", "completion": "A"})


def test_parquet_tool_calls_do_not_gain_null_arguments_from_other_rows(model, tmp_path):
    calls = [turn("assistant", tool_calls=[CALL | {"arguments": {name: 1}}]) for name in "ab"]
    rows = [{"messages": [ASK, call], "tools": json.dumps([ADD])} for call in calls]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "rows.parquet")
    found, _ = prepare(model, files(tmp_path / "rows.parquet"), chat_template="chatml")
    assert found == lines_of(*rows)


def test_rows_with_tools_are_rejected_if_chat_template_has_no_tool_support(model, tmp_path):
    rows = write_rows(tmp_path / "rows.jsonl", [{"messages": [ASK, CALLS], "tools": [ADD]}])
    message = r"(?s)rows use tools.*% of the rows.*checked so far.*_without_tools.*--chat-template chatml"
    with pytest.raises(InputError, match=message):
        prepare(model, rows)
    (model / CONFIG_NAME).write_text('{"eos_token": "<s>"}')
    (model / "generation_config.json").unlink(missing_ok=True)
    with pytest.raises(ConfigError, match="chat_template=plain"):
        prepare(model, rows, chat_template="chatml")


@pytest.mark.parametrize(
    ("names", "config", "count", "note"),
    [
        (["train/0.jsonl", "validation/0.jsonl", "contest.jsonl"], {}, 2, "These files are test"),
        (["train_data/train_sft-0.jsonl", "train_data/test_sft-0.jsonl"], {}, 1, "These files are test"),
        (["train.jsonl", "test.jsonl"], {"all_splits": True}, 2, ""),
        (["rows.jsonl", "test.jsonl"], {"all_splits": True}, 2, ""),
        (["test.jsonl"], {}, 1, ""),
    ],
)
def test_prepare_selects_training_files_by_split_name_and_notes_the_choice(
    model, tmp_path, names, config, count, note
):
    [piece] = write_rows(tmp_path / "rows.jsonl", [{"messages": [ASK, GOOD]}])
    found, task = prepare(model, tuple(replace(piece, name=name) for name in names), **config)
    notes = [figure["rows"][0][0] for figure in task.report.figures if figure["kind"] == "table"]
    assert (len(found), [each.startswith(note) for each in notes]) == (count, [True] * bool(note))


def test_prepare_refuses_to_train_on_a_test_file_among_other_files(model, tmp_path):
    [piece] = write_rows(tmp_path / "rows.jsonl", [{"messages": [ASK, GOOD]}])
    with pytest.raises(InputError, match="all_splits=true"):
        prepare(model, tuple(replace(piece, name=name) for name in ("rows.jsonl", "test.jsonl")))


@pytest.mark.not_quick
def test_prepare_run_reports_unused_data_and_tokens_command_shows_its_examples(model, tmp_path):
    # Prepare a train file and a test file, whose rows have a column that is not used.
    (tmp_path / "rows").mkdir()
    for split, text in {"train": "Q", "test": "Exam"}.items():
        write_rows(tmp_path / f"rows/{split}.jsonl", [{"prompt": text, "completion": "A", "source": "web"}])
    job = {"entry": "tokenmill.alignment.prepare.run", "inputs": {"rows": "rows", "tokenizer": "tokenizer"}}
    job |= {
        "config": {"heldout_share": 0},
        "sharding": {"over": "rows", "target_bytes": 50, "split_files": False},
    }
    inputs = {"rows": str(tmp_path / "rows"), "tokenizer": str(model)}
    (tmp_path / "recipe.yaml").write_text(
        json.dumps({"name": "rows", "inputs": inputs, "jobs": {"examples": job}})
    )
    run, invoke = str(tmp_path / "run"), CliRunner().invoke
    ended = invoke(app, ["run", str(tmp_path / "recipe.yaml"), "--run-dir", run, "--executor", "local"])
    assert ended.exit_code == 0, ended.output

    # The run names the unused column and the test file. Its report counts and shows the one example.
    assert "column source (1 row)" in ended.stdout
    assert "test.jsonl" in ended.stdout
    report = json.loads((tmp_path / "run/report.json").read_text())
    assert [each["rows"] for each in results_of(report) if each["title"] == "Rows of examples"] == [
        [["kept", 1]]
    ]
    assert "⟦A&lt;|im_end|&gt;⟧" in (tmp_path / "run/report.html").read_text()

    # `tokenmill tokens` shows the example, given either the run folder or the file of examples.
    text = "<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\n⟦A<|im_end|>⟧"
    assert f"2 learned\n{text}\n" in invoke(app, ["tokens", run]).stdout
    [file] = json.loads(invoke(app, ["tokens", run, "--json"]).stdout)["files"]
    assert file["file"].rpartition("/")[2].startswith("train-00001")
    assert invoke(app, ["tokens", file["file"], "--quiet"]).stdout == f"{text}\n"

    # The command explains a number beyond the last example, and a file that holds no examples.
    assert "example 1 does not exist" in invoke(app, ["tokens", run, "--first", "1"]).stdout
    assert (
        "not a tokenmill examples file" in invoke(app, ["tokens", str(tmp_path / "rows/train.jsonl")]).stderr
    )

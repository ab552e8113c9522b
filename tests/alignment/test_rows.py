"""Rows become examples that score only the assistant's tokens. Bad rows are counted or rejected."""

import csv
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from tools.lib.alignment_jobs import ROWS, files, run_job, run_task, task_of, write_rows

from tokenmill.alignment.examples import Examples
from tokenmill.alignment.reinforcement.multi_turn.trajectories import read_prompt
from tokenmill.alignment.reinforcement.reward_samples import RewardSample
from tokenmill.alignment.reinforcement.rewards import FunctionReward
from tokenmill.alignment.rows import RowEncoder
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.tasks.conversations import ConversationsConfig, read_conversations
from tokenmill.run_folder.jobs.job import Tolerance
from tokenmill.tokens.chat.named_columns import NamedColumns
from tokenmill.tokens.chat.row_formats import RowError
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.special import TEMPLATE_NAME
from tokenmill.tokens.tokenizer import Tokenizer, train

BARE = train(["a b c d"], vocab_size=262)
END = BARE.token(BARE.end_id)
TEMPLATE = (
    "{% for m in messages %}{{ m.role[0] }}:{{ TEXT + eos_token }};{% endfor %}"
    "{{ 'a:' * add_generation_prompt }}"
)


def chat(*texts, roles=("user", "assistant") * 2):
    return [{"role": role, "content": text} for role, text in zip(roles, texts, strict=False)]


def tokenizer_with(text="m.content"):
    return Tokenizer(BARE.data, files={TEMPLATE_NAME: TEMPLATE.replace("TEXT", text).encode()})


def shown(kind, row, text="m.content", as_chat=True):
    """Every answer with its prompt; scored tokens in brackets, $ for the end token."""
    found = []
    for example in getattr(RowEncoder(tokenizer_with(text), as_chat=as_chat, max_tokens=40), kind)(row):
        for answer in example.answers:
            words = [
                "$" if each == BARE.end_id else BARE.decode([each]) for each in (*example.prompt, *answer.ids)
            ]
            mask = [0] * len(example.prompt) + list(answer.mask or [1] * len(answer.ids))
            found.append(
                "".join(f"[{w}]" if m else w for w, m in zip(words, mask, strict=True)).replace("][", "")
            )
    return found


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"messages": chat("1", "2", "3", "4")}, "u:1$;a:[2$];u:3$;a:[4$]"),
        ({"messages": chat("1", "2", "3")}, "u:1$;a:[2$]"),
        ({"messages": chat("0", "1", "2", roles=("system", "user", "assistant"))}, "s:0$;u:1$;a:[2$]"),
        ({"messages": chat([{"type": "text", "text": "1"}], "2")}, "u:1$;a:[2$]"),
        (
            {"prompt": chat("1", "2", "3"), "completion": chat("4", roles=["assistant"])},
            "u:1$;a:2$;u:3$;a:[4$]",
        ),
        ({"prompt": "1", "completion": 2}, "u:1$;a:[2$]"),
        ({"prompt": END, "completion": "2"}, f"u:{END}$;a:[2$]"),
        ({"prompt": "1", "completion": f"2{END}\n"}, "u:1$;a:[2$]"),
        ({"text": "12"}, "$[12$]"),
    ],
)
def test_only_assistant_tokens_of_a_conversation_are_scored(row, expected):
    assert shown("conversations", row) == [expected]


def test_turn_that_the_chat_template_rewrites_later_becomes_a_separate_example():
    row, text = {"messages": chat("1", "why?2", "3", "so?4")}, "(m.content if loop.last else m.content[-1])"
    assert shown("conversations", row, text) == ["u:1$;a:[why?2$]", "u:1$;a:2$;u:3$;a:[so?4$]"]


def test_generation_prompt_text_that_the_chat_template_later_drops_is_not_scored():
    text = "(m.content + '!' * add_generation_prompt)"
    assert shown("conversations", {"messages": chat("1", "2")}, text) == ["u:1!$;a:[2$]"]


@pytest.mark.parametrize("kind", ["preferences", "labelled"])
def test_explicit_and_implicit_prompt_preference_rows_give_the_same_examples(kind):
    whole = {"chosen": chat("1", "2"), "rejected": chat("1", "3")}
    apart = {"prompt": chat("1"), **{name: each[1:] for name, each in whole.items()}}
    for row in ({"prompt": "1", "chosen": "2", "rejected": "3"}, whole, whole | {"prompt": "1"}, apart):
        assert shown(kind, row) == ["u:1$;a:[2$]", "u:1$;a:[3$]"]
    assert shown(kind, {"chosen": "1 2 34", "rejected": "1 2 35"}, as_chat=False) == [
        "1 2[ 34$]",
        "1 2[ 35$]",
    ]
    # the space joins the next letter in one token
    assert shown(kind, {"prompt": "a ", "chosen": "b", "rejected": "1"}, as_chat=False) == [
        "a[ b$]",
        "a[ 1$]",
    ]


def test_prompt_examples_have_the_same_token_ids_as_chat_prompts():
    encoder = RowEncoder(tokenizer_with(), as_chat=True, max_tokens=40)
    for row in ({"prompt": "1"}, {"messages": chat("1", "2")}, {"chosen": chat("1", "2")}):
        assert tuple(encoder.prompts(row)[0].prompt) == prompt_ids(tokenizer_with(), chat("1"))


@pytest.mark.parametrize(
    ("kind", "row", "reason"),
    [
        ("conversations", {"messages": chat("1", "2", "3", roles=("user", "user", "assistant"))}, "roles"),
        ("conversations", {"messages": chat("1", roles=["assistant"])}, "roles"),
        ("conversations", {"messages": chat("1", " ")}, "empty_answer"),
        ("conversations", {"system": "0", "messages": chat(" ", "2")}, "empty_question"),
        ("conversations", {"messages": chat("1")}, "no_labels"),
        ("conversations", {"messages": chat("1", "2" * 40)}, "too_long"),
        ("conversations", {"messages": chat("1", "2") * 501}, "too_long"),
        ("conversations", {"messages": chat("1", "2"), "tools": [{}]}, "bad_tools"),
        ("conversations", {"messages": [{"speaker": "human", "text": "1"}]}, "wrong_type"),
        ("conversations", {"messages": "1"}, "wrong_type"),
        ("conversations", {"prompt": "1", "completion": "2", "label": False}, "undesirable"),
        ("conversations", {"text": "<|user|>1"}, "other_template"),
        ("conversations", {"text": "12", "label": "spam"}, "unused_label"),
        ("conversations", {"text": "12", "label": True}, "unused_label"),
        ("conversations", {"text": "12", "input_ids": [1, 2], "labels": [-100, 2]}, "text_and_ids"),
        ("preferences", {"prompt": "1", "chosen": "2", "rejected": "2"}, "equal_answers"),
        ("preferences", {"prompt": "1", "chosen": "2", "rejected": "3", "margin": "nan"}, "wrong_type"),
        ("preferences", {"prompt": "1", "chosen": "2"}, "no_column"),
        ("preferences", {"ask": "1", "chosen": "a b", "rejected": "a c"}, "no_column"),
        ("preferences", {"prompt": "", "chosen": "2", "rejected": "3"}, "empty_prompt"),
        ("labelled", {"prompt": "1", "completion": "2", "label": "maybe"}, "wrong_type"),
        ("prompts", {"messages": chat("1", roles=["assistant"])}, "roles"),
    ],
)
def test_unusable_row_raises_row_error_with_the_reason(kind, row, reason):
    with pytest.raises(RowError, match=reason):
        shown(kind, row)


def test_preference_row_is_refused_if_the_template_rewrites_a_turn_of_its_answer():
    row = {"chosen": chat("1", "2|3", "4", "5"), "rejected": chat("1", "6|7", "4", "5")}
    with pytest.raises(RowError, match="rewritten_turns"):
        shown("preferences", row, "(m.content if loop.last else m.content.split('|')[-1])")


def test_chat_template_that_renders_no_content_raises_no_labels_error():
    with pytest.raises(RowError, match="no_labels"):
        shown("conversations", {"messages": chat("1", "2")}, "''")


def test_parquet_csv_and_jsonl_rows_give_the_same_examples(small, tmp_path):
    (tmp_path / "hub").mkdir()
    (tmp_path / "hub/README.md").write_text("A card")
    rows = [{"messages": chat(row["prompt"], row["chosen"])} for row in ROWS]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "hub/train.parquet")
    with (tmp_path / "rows.csv").open("w", encoding="utf-8-sig") as file:
        csv.writer(file, delimiter=";").writerows(
            [["ask", "Completion", "x"], *([*row.values()] for row in ROWS)]
        )
    inputs = small["conversations"]
    for name, file_name in (("hub", b"train.parquet"), ("rows.csv", b"rows.csv")):
        config = {"heldout_share": 0.2, "columns": {"prompt": "ask"} if name == "rows.csv" else {}}
        found = run_job("prepare", config, tmp_path / f"of-{name}", rows=files(tmp_path / name), **inputs)
        one, other = ([Path(each.url).read_bytes() for each in own["examples"]] for own in (found, inputs))
        # A header names the file, and the columns that were given other names.
        one = [content.replace(b'"columns": {"prompt": "ask"}, ', b"") for content in one]
        assert [content.replace(file_name, b"rows.jsonl") for content in one] == other


def test_malformed_rows_stop_the_job_unless_they_are_tolerated(small, tmp_path):
    rows = write_rows(
        tmp_path / "rows.jsonl", [*ROWS, {"ask": "1"}, {"prompt": "1", "completion": "2" * 3000}]
    )
    inputs = small["conversations"] | {"rows": rows}
    with pytest.raises(InputError, match=r"(?s)its columns: ask.*1 no_column.*--prompt-column.*broken_share"):
        run_job("prepare", {}, tmp_path / "strict", **inputs)
    task = task_of(tmp_path / "lenient", inputs)
    task.job = replace(task.job, tolerance=Tolerance(broken_share=1))
    run_task("prepare", {}, task)
    [rows] = [figure["rows"] for figure in task.report.figures if figure["title"] == "Rows"]
    assert rows == [["kept", 40], ["no_column", 1], ["too_long", 1]]


@pytest.mark.parametrize(
    ("changes", "message", "accepted_config", "accepted_changes"),
    [
        ({"context": "3"}, "lacks the column context", {}, {"context": "1"}),
        ({"choices": ["1", "3"]}, "lacks the column choices", {"only_columns": ["prompt", "completion"]}, {}),
        ({"images": ["a.png"]}, "lacks the column images", {}, {"images": []}),
        ({"image": "a.png"}, "lacks the column image", {}, {"image": "python:3.11"}),
        ({"label": 0}, "labels are 0 and 1", {"columns": {"label": "label"}}, {}),
        ({"completion": "<think>2"}, "3 unfinished_reasoning", {"keep_flawed_rows": True}, {}),
    ],
)
def test_rows_are_refused_if_the_model_would_learn_something_else_than_they_say(
    small, tmp_path, changes, message, accepted_config, accepted_changes
):
    def prepare(name, config, changes):
        row = {"prompt": "1", "completion": "2", "label": 1}
        rows = write_rows(tmp_path / f"{name}.jsonl", [row, *[row | changes] * 3])
        run_job("prepare", config, tmp_path / name, **small["conversations"] | {"rows": rows})

    with pytest.raises(InputError, match=message):
        prepare("refused", {}, changes)
    prepare("accepted", accepted_config, changes | accepted_changes)


def test_prepare_suggests_plain_template_when_tokenizer_has_no_chat_template(tmp_path):
    (tmp_path / "tokenizer.json").write_bytes(BARE.data)
    with pytest.raises(ConfigError, match="chat_template=plain"):
        run_job("prepare", {}, tmp_path, tokenizer=files(tmp_path / "tokenizer.json"))


def test_an_epoch_has_every_example_once_and_none_that_is_held_out(small):
    sha256 = load_tokenizer(small["prompts"]["tokenizer"]).sha256
    train = Examples(small["conversations"]["examples"], "train", ["conversations"], sha256)
    heldout = Examples(small["prompts"]["examples"], "heldout", ["prompts"], sha256).spread(100)
    first, second = ([tuple(each.prompt) for each in train.batch(step, len(train), 0)] for step in (1, 2))
    assert first != second
    assert sorted(first) == sorted(second)
    assert len({*first, *(tuple(each.prompt) for each in heldout)}) == len(first) + len(heldout) == len(ROWS)


def test_example_file_in_format_version_1_is_read(tmp_path):
    answer = {"ids": [2, 3], "logprobs": [], "mask": [0, 1], "reference": -1.5}
    header = {"format_version": 1, "kind": "labelled", "tokenizer_sha256": "x"}
    pieces = write_rows(
        tmp_path / "train.jsonl", [header, {"prompt": [1], "answers": [answer], "columns": {}}]
    )
    [example] = Examples(pieces, "train", ["labelled"], "x").read([0])
    assert (example.prompt, vars(example.answers[0])) == ([1], answer)


def test_validation_rows_are_held_out_and_never_trained_on(small, tmp_path):
    rows = [{"prompt": f"say {number}", "completion": "a"} for number in range(5)]
    train = write_rows(tmp_path / "train.jsonl", rows[:3])
    both = (*train, *write_rows(tmp_path / "val.jsonl", rows[3:]))
    config = {"chat_template": "plain", "heldout_share": 0}
    inputs = {"rows": train, "heldout_rows": both, "tokenizer": small["conversations"]["tokenizer"]}
    written = run_job("prepare", config, tmp_path / "out", **inputs)["examples"]
    counts = {"heldout" in each.name: len(Path(each.url).read_bytes().splitlines()[1:]) for each in written}
    assert counts == {False: 3, True: 2}


def test_each_shard_counts_its_rows_that_are_also_validation_rows(small, tmp_path):
    rows = [{"prompt": f"say {number}", "completion": "a"} for number in range(5)]
    malformed = [{"other": 1}, {"messages": [{"role": "user"}]}, {"messages": [3]}]
    inputs = {
        "rows": write_rows(tmp_path / "a.jsonl", rows[:4]),
        "heldout_rows": write_rows(tmp_path / "b.jsonl", rows[2:] + malformed),
        "tokenizer": small["conversations"]["tokenizer"],
    }
    task = task_of(tmp_path / "out", inputs)
    task = replace(task, shard=replace(task.shard, index=1), num_shards=2)
    run_task("prepare", {"chat_template": "plain", "heldout_share": 0}, task)
    [notes] = [each for each in task.report.figures if each["title"] == "Notes on the rows"]
    assert [count for text, count in notes["rows"] if "--eval-data" in text] == [2]
    assert "heldout_examples" not in task.counters.values


@pytest.mark.parametrize(
    ("kind", "columns", "others", "expected"),
    [
        ("conversations", {"completion": "x"}, {"prompt": "1", "completion": "2"}, "u:1$;a:[9$]"),
        ("conversations", {"completion": "x"}, {"messages": chat("1", "2")}, "u:1$;a:[9$]"),
        ("conversations", {"prompt": "x"}, {"messages": chat("1", "2")}, "u:9$;a:[2$]"),
        ("conversations", {"prompt": "x"}, {"messages": chat("9", "2", "3", "4")}, "u:9$;a:[2$];u:3$;a:[4$]"),
        ("conversations", {"prompt": "x"}, {"instruction": "1", "output": "2"}, "u:9$;a:[2$]"),
        ("conversations", {"text": "x"}, {"prompt": "1", "completion": "2"}, "$[9$]"),
        (
            "preferences",
            {"prompt": "x"},
            {"chosen": chat("1", "2"), "rejected": chat("1", "3")},
            "u:9$;a:[2$]",
        ),
        ("labelled", {"completion": "x"}, {"prompt": "1", "chosen": "2", "label": True}, "u:1$;a:[9$]"),
    ],
)
def test_named_column_wins_over_every_other_part_of_a_row(kind, columns, others, expected):
    assert shown(kind, NamedColumns(columns).apply({"x": "9", **others}))[0] == expected


def test_training_and_evaluation_read_the_named_column_but_the_recipes_fallback_yields(small, tmp_path):
    rows = write_rows(tmp_path / "rows.jsonl", [{"question": "named", "prompt": "own", "completion": "1"}])
    columns = {"columns": {"prompt": "question"}}
    [problem] = read_conversations(rows[0], ConversationsConfig(**columns), [])
    assert problem.query == "named"
    for expected, options in (("own", {}), ("named", {"fallback_columns": []})):
        config = {"kind": "prompts", "heldout_share": 0, **columns, **options}
        written = run_job("prepare", config, tmp_path / expected, **small["conversations"] | {"rows": rows})
        assert any(f'"prompt":"{expected}"' in Path(each.url).read_text() for each in written["examples"])


@pytest.mark.parametrize(
    ("corrections", "message"),
    [((None, None), "no row has the column"), ((None, "3"), "no value in the column")],
)
def test_rows_are_refused_if_a_draft_would_be_read_for_the_named_column(
    small, tmp_path, corrections, message
):
    rows = [{"prompt": "1", "completion": "2", "corrected": corrected} for corrected in corrections]
    inputs = small["conversations"] | {"rows": write_rows(tmp_path / "rows.jsonl", rows)}
    with pytest.raises(InputError, match=f"{message} corrected"):
        run_job("prepare", {"columns": {"completion": "corrected"}}, tmp_path / "job", **inputs)


def test_system_prompt_reaches_judges_and_environments_but_rewards_get_texts():
    encoder = RowEncoder(tokenizer_with(), as_chat=True, max_tokens=40, system_prompt="0")
    [example] = encoder.prompts({"prompt": "1"})
    sample = RewardSample(example.columns, [1], "2", is_finished=True)
    assert FunctionReward(function=f"{__name__}.gets_texts").scores([sample]) == [1]
    assert sample.question == "system: 0\n\nuser: 1"
    assert read_prompt(example.columns) == chat("0", "1", roles=("system", "user"))


def gets_texts(prompts, completions, completion_ids):
    return [float((prompts, completions) == (["1"], ["2"]))]

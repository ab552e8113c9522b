"""Source weights, truncation, the choice of trained tokens, and the date in chat templates."""

import json
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tools.lib.alignment_jobs import files, run_job, run_task, task_of, write_model, write_rows
from typer.testing import CliRunner

from tokenmill.alignment.examples import CutAnswer, Example, read_file
from tokenmill.alignment.microbatches import IGNORED, rows_of
from tokenmill.alignment.planning import duration
from tokenmill.alignment.planning.checks import _check_generation_blocks
from tokenmill.alignment.preferences.reward_model import RewardModelConfig, objective, scored_at_end
from tokenmill.alignment.prepare import list_warnings, try_rows
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.preparing.sources import plan_sources
from tokenmill.alignment.preparing.templates import NO_BLOCKS_WARNING
from tokenmill.alignment.rows import RowEncoder
from tokenmill.alignment.session import Session, load_dated_tokenizer
from tokenmill.alignment.verdict.answers import choose_scored
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.models.tuning import MergePart, Tuning
from tokenmill.run_folder.files.paths import locate_run_file
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.record.stored import RECORD_JSON, read_record, write_record
from tokenmill.run_folder.source_names import name_entries
from tokenmill.tokens.chat.row_formats import RowError
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.special import TEMPLATE_NAME
from tokenmill.tokens.tokenizer import Tokenizer, train
from tokenmill.training.checkpointing.model_card import build_card

TOKENIZER = train(["a b c d"], vocab_size=262)
END = TOKENIZER.token(TOKENIZER.end_id)
TEMPLATE = "{% for each in messages %}{{ each.content }}{{ eos_token }};{% endfor %}"
DATED = "{{ strftime_now('%Y-%m-%d') }}" + TEMPLATE
MARKED = (
    "{% for each in messages %}{% if each.role == 'user' %}{{ each.content + eos_token }};{% else %}"
    "{% generation %}>{{ each.content + eos_token }};{% endgeneration %}{% endif %}{% endfor %}"
    "{{ '>' if add_generation_prompt }}"
)
PAIR = {"prompt": "12345", "chosen": "xyz", "rejected": "w"}
ANSWERED = {"prompt": "12345", "completion": "xyz"}


def chat(*texts, roles=("user", "assistant", "user")):
    return {"messages": [{"role": role, "content": text} for role, text in zip(roles, texts, strict=False)]}


def decode(ids):
    return TOKENIZER.decode([each for each in ids if each != IGNORED]).replace(END, "$")


def prepare(folder, row, **options):
    """Return the text that the model reads and the one that it predicts for each sequence, and counters."""
    (folder / "tokenizer.json").write_bytes(TOKENIZER.data)
    inputs = {"tokenizer": files(folder / "tokenizer.json"), "rows": write_rows(folder / "a.jsonl", [row])}
    task = task_of(folder / "job", inputs)
    kind = "preferences" if "chosen" in row else "conversations"
    options = {"chat_template": TEMPLATE, "heldout_share": 0, "kind": kind, **options}
    pieces = run_task("prepare", options, task)["examples"]
    examples = [Example.parse(line) for piece in pieces for line in read_file(piece.url)[1]]
    rows = rows_of(examples, "rows")
    return [(decode(each.ids), decode(each.labels)) for each in rows if each.ids], task.counters.values


@pytest.mark.parametrize(
    ("row", "mode", "limits", "wanted", "num_lost"),
    [
        (ANSWERED, "keep_start", (11, 0), [("12345$;xyz", "xyz$")], 0),
        (ANSWERED, "keep_start", (9, 0), [("12345$;x", "xy")], 2),
        (ANSWERED, "keep_start", (7, 0), [], 0),
        (ANSWERED, "keep_end", (7, 0), [("5$;xyz", "xyz$")], 4),
        (ANSWERED, "keep_end", (3, 0), [("yz", "z$")], 8),
        (ANSWERED, "keep_end", (1, 0), [], 0),
        (PAIR, "keep_start", (9, 0), [("12345$;x", "xy"), ("12345$;w", "w$")], 2),
        (PAIR, "keep_end", (7, 0), [("5$;xyz", "xyz$"), ("345$;w", "w$")], 6),
        (PAIR, "keep_end", (7, 4), [("5$;xyz", "xyz$"), ("45$;w", "w$")], 7),
        (PAIR, "none", (7, 3), [("5$;xyz", "xyz$"), ("5$;w", "w$")], 8),
        (PAIR, "none", (7, 4), [], 0),
    ],
)
def test_long_rows_are_truncated_or_dropped_by_mode_and_counted(
    tmp_path, row, mode, limits, wanted, num_lost
):
    found, counts = prepare(tmp_path, row, truncation=mode, max_tokens=limits[0], max_prompt_tokens=limits[1])
    assert found == wanted
    assert counts.get("tokens_truncated", 0) == num_lost
    assert counts.get("rows_truncated", 0) == bool(num_lost)
    assert counts.get("rows_dropped/too_long", 0) == (not wanted)


@pytest.mark.parametrize(
    ("row", "options", "learned"),
    [
        (chat("12", "x", "3"), {}, ["x$"]),
        (chat("12", "x", "3"), {"loss_on": "completion"}, ["2$;x$;3$;"]),
        (chat("12", "x", "3"), {"chat_template": MARKED}, ["x$"]),
        (chat("1é", "éx", "3"), {"loss_on": "generation", "chat_template": MARKED}, [">éx$;"]),
        (ANSWERED, {"loss_on": "generation", "chat_template": MARKED}, ["xyz$;"]),
        (ANSWERED, {"loss_on": "completion"}, ["xyz$;"]),
        (ANSWERED, {"loss_on": "all"}, ["2345$;xyz$;"]),
        (ANSWERED, {"loss_on": "all", "as_chat": False}, ["2345xyz$"]),
        (PAIR, {"loss_on": "completion"}, ["xyz$;", "w$;"]),
    ],
)
def test_prepare_options_decide_which_tokens_get_labels(tmp_path, row, options, learned):
    assert [labels for _, labels in prepare(tmp_path, row, **options)[0]] == learned


@pytest.mark.parametrize(
    ("row", "mode", "wanted"),
    [
        (chat("12345", "xyz"), "keep_start", [("12345$;x", "2345$;xy")]),
        (chat("12345", "xyz"), "keep_end", [("45$;xyz$", "5$;xyz$;")]),
        ({"text": "1234567890xyz"}, "keep_start", [("12345678", "23456789")]),
        ({"text": "1234567890xyz"}, "keep_end", [("67890xyz", "7890xyz$")]),
        (ANSWERED, "keep_start", [("12345$;x", "xy")]),
        (ANSWERED, "keep_end", [("45$;xyz$", "xyz$;")]),
        (PAIR, "keep_start", [("12345$;x", "xy"), ("12345$;w", "w$")]),
        (PAIR, "keep_end", [("45$;xyz$", "xyz$;"), ("2345$;w$", "w$;")]),
    ],
)
def test_truncated_input_ids_and_labels_match_trl_collators(tmp_path, row, mode, wanted):
    """The values are from the collators of TRL 1.20's SFTTrainer and DPOTrainer, with prompts as messages."""
    assert prepare(tmp_path, row, loss_on="completion", truncation=mode, max_tokens=9)[0] == wanted


def encode(kind, rows, loss_on):
    tokenizer = Tokenizer(TOKENIZER.data, files={TEMPLATE_NAME: TEMPLATE.encode()})
    encoder = RowEncoder(tokenizer, as_chat=True, max_tokens=99, loss_on=loss_on)
    return [example for row in rows for example in getattr(encoder, kind)(row)]


@pytest.mark.parametrize("loss_on", ["assistant", "completion"])
def test_the_verdict_scores_answers_up_to_their_end_token(loss_on):
    rows = [{"prompt": f"{number}+1", "completion": f"{number + 1}"} for number in range(3)]
    turns, _ = choose_scored(encode("conversations", rows, loss_on), TOKENIZER, 3)
    assert [decode(each.answers[0].ids) for each in turns] == ["1$", "2$", "3$"]


@pytest.mark.parametrize("loss_on", ["assistant", "completion"])
def test_reward_model_inputs_end_at_the_end_token_like_sampled_answers(loss_on):
    read, _ = objective(RewardModelConfig(), TOKENIZER.special, None, encode("preferences", [PAIR], loss_on))
    assert [decode(row.ids) for row in rows_of(read, "rows")] == ["12345$;xyz$", "12345$;w$"]


@pytest.mark.parametrize(("template", "learned"), [(TEMPLATE, "x$"), (MARKED, ">x$;")])
def test_loss_on_generation_warns_and_uses_answers_if_template_lacks_generation_blocks(
    tmp_path, caplog, template, learned
):
    [(_, labels)], _ = prepare(tmp_path, chat("12", "x", "3"), loss_on="generation", chat_template=template)
    assert labels == learned
    warnings = [NO_BLOCKS_WARNING] if template == TEMPLATE else []
    assert [text for text in caplog.messages if "blocks" in text] == warnings
    (tmp_path / TEMPLATE_NAME).write_text(template)
    own = InputOrigin(
        files=lambda: {name: str(tmp_path / name) for name in ("tokenizer.json", TEMPLATE_NAME)}
    )
    for options, inputs in (({"chat_template": template}, {}), ({}, {"tokenizer": own})):
        options["loss_on"] = "generation"
        origin = InputOrigin(entry="tokenmill.alignment.prepare.run", config=options, inputs=inputs)
        assert _check_generation_blocks(origin) == warnings


@pytest.mark.parametrize(
    ("template", "problem"),
    [
        ("{% if false %}{% generation %}{% endgeneration %}{% endif %}", "marks no answer"),
        ("?{% filter trim %}{% generation %}   x{% endgeneration %}{% endfilter %}unmarked", "edits"),
    ],
)
def test_template_generation_blocks_that_cannot_be_located_raise_row_error(template, problem):
    tokenizer = Tokenizer(TOKENIZER.data, files={TEMPLATE_NAME: (TEMPLATE + template).encode()})
    with pytest.raises(RowError, match=problem):
        RowEncoder(tokenizer, as_chat=True, max_tokens=99, loss_on="generation").conversations(chat("1", "x"))


def prepare_prompts(folder, **options):
    (folder / "tokenizer.json").write_bytes(TOKENIZER.data)
    rows = write_rows(folder / "a.jsonl", [{"prompt": "12345"}])
    options |= {"kind": "prompts", "chat_template": DATED, "heldout_share": 0}
    return run_job("prepare", options, folder / "job", rows=rows, tokenizer=files(folder / "tokenizer.json"))


def render_date(task):
    return decode(prompt_ids(load_dated_tokenizer(task), chat("1")["messages"]))[:10]


def test_episodes_use_the_same_template_date_as_their_prepared_examples(tmp_path):
    inputs = prepare_prompts(tmp_path, template_date="2025-07-08")
    assert render_date(task_of(tmp_path / "grpo", inputs)) == "2025-07-08"


def test_rl_job_with_an_environment_rejects_truncated_prompts(tmp_path):
    task = task_of(tmp_path / "grpo", prepare_prompts(tmp_path, max_prompt_tokens=3))
    Session(SimpleNamespace(environment=None), task, None, TOKENIZER).examples("heldout", "prompts")
    with pytest.raises(ConfigError, match="max_prompt_tokens"):
        Session(SimpleNamespace(environment="any"), task, None, TOKENIZER).examples("heldout", "prompts")


@pytest.mark.not_quick
def test_plan_rejects_max_prompt_tokens_with_an_environment(tmp_path):
    write_model(tmp_path)
    write_rows(tmp_path / "a.jsonl", [{"prompt": "1", "answer": "1"}])
    settings = [
        "max_prompt_tokens=3",
        "jobs.policy.config.environment={factory: tools.lib.alignment_jobs.Ladder}",
    ]
    settings += ["chat_template=plain", f"inputs.tokenizer={tmp_path}/tokenizer.json"]
    words = ["plan", "grpo", f"--model={tmp_path}/model", f"--data={tmp_path}/a.jsonl"]
    done = CliRunner().invoke(app, [*words, *(f"--set={each}" for each in settings)])
    assert "an environment, which renders each prompt" in done.output, done.output
    assert done.exit_code


@pytest.mark.parametrize(
    ("row", "wanted"),
    [
        (chat("1", "2"), "S$;1$;2"),
        (ANSWERED | {"system": "own"}, "own$;12345$;xyz"),
        (chat("own", "1", "2", roles=("system", "user", "assistant")), "own$;1$;2"),
    ],
)
def test_system_prompt_option_applies_only_to_rows_without_their_own(tmp_path, row, wanted):
    [(read, _)], _ = prepare(tmp_path, row, system_prompt="S")
    assert read == wanted


@pytest.mark.parametrize("loss_on", ["assistant", "completion"])
@pytest.mark.parametrize(
    "row",
    [
        PAIR | {"rejected": "xyz"},
        PAIR | {"rejected": ""},
        chat("1", "<think>2"),
        chat("", "2"),
        chat("1", "2", "3", roles=("user", "user", "assistant")),
    ],
)
def test_keep_flawed_rows_turns_flawed_rows_into_examples(tmp_path, row, loss_on):
    sequences, _ = prepare(tmp_path, row, keep_flawed_rows=True, loss_on=loss_on)
    is_dropped = loss_on == "assistant" and row.get("rejected") == ""
    assert len(sequences) == (0 if is_dropped else 1 + ("chosen" in row))


@pytest.mark.parametrize("buffered_bytes", [0, 10**6])
@pytest.mark.parametrize(("asked", "wanted"), [(7, 7), (99, 10)])
def test_num_heldout_rows_holds_out_that_many_rows_even_if_they_are_duplicates(
    tmp_path, monkeypatch, buffered_bytes, asked, wanted
):
    monkeypatch.setattr("tokenmill.alignment.preparing.splitting._MAX_BUFFERED_BYTES", buffered_bytes)
    (tmp_path / "tokenizer.json").write_bytes(TOKENIZER.data)
    rows = write_rows(tmp_path / "a.jsonl", [ANSWERED] * 20)
    task = task_of(tmp_path / "job", {"tokenizer": files(tmp_path / "tokenizer.json"), "rows": rows})
    run_task("prepare", {"chat_template": TEMPLATE, "heldout_share": 0, "num_heldout_rows": asked}, task)
    assert [task.counters.values[f"{side}_examples"] for side in ("heldout", "train")] == [
        wanted,
        20 - wanted,
    ]
    with pytest.raises(ConfigError, match="conflicts with another"):
        PrepareConfig(num_heldout_rows=asked)


def test_validation_file_overrides_num_heldout_rows_and_duplicates_are_counted(tmp_path, caplog):
    (tmp_path / "tokenizer.json").write_bytes(TOKENIZER.data)
    inputs = {
        "tokenizer": files(tmp_path / "tokenizer.json"),
        "rows": write_rows(tmp_path / "a.jsonl", [ANSWERED] * 20),
        "heldout_rows": write_rows(tmp_path / "b.jsonl", [ANSWERED]),
    }
    task = task_of(tmp_path / "job", inputs)
    run_task("prepare", {"chat_template": TEMPLATE, "heldout_share": 0, "num_heldout_rows": 7}, task)
    assert [task.counters.values[name] for name in ("rows_also_in_eval_data", "heldout_examples")] == [20, 1]
    assert "num_heldout_rows has no effect" in caplog.text


def test_source_weight_for_test_split_is_rejected_unless_all_splits_is_set(tmp_path):
    for name in ("train", "test"):
        write_rows(tmp_path / f"{name}.jsonl", [ANSWERED])
    rows = Source(paths=(str(tmp_path),))
    assert list(plan_sources({"train": 2}, rows, "", all_splits=False)) == ["train"]
    assert list(plan_sources({"test": 2}, rows, "", all_splits=True)) == ["test", "train"]
    with pytest.raises(ConfigError, match="all_splits=true"):
        plan_sources({"test": 2}, rows, "", all_splits=False)


@pytest.mark.parametrize("call", ["<code>f()</code>", "```python\nf()\n```"])
def test_tool_result_may_follow_a_tool_call_written_as_plain_text(tmp_path, call):
    row = chat("1", call, "2", "x", roles=("user", "assistant", "tool", "assistant"))
    assert prepare(tmp_path, row)[0] == [(f"1$;{call}$;2$;x", f"{call}$x$")]


@pytest.mark.parametrize(
    "options",
    [
        {"template_date": "July"},
        {"source_weights": {"a": 2}, "max_total_tokens": 100},
        {"source_weights": {"a": -1}},
        {"source_weights": (float("nan"),)},
        {"truncation": "keep_end", "kind": "prompts"},
        {"loss_on": "all", "kind": "preferences"},
        {"loss_on": "all", "max_prompt_tokens": 5},
    ],
)
def test_invalid_prepare_options_are_rejected(options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        PrepareConfig(**options)


def test_reward_model_reads_each_side_of_truncated_pair_from_its_own_first_token():
    pair = Example([50], [CutAnswer([70, 71], [0, 1], first_id=each) for each in (50, 60)])
    assert [row.ids[0] for row in rows_of([scored_at_end(pair, TOKENIZER.special)], "rows")] == [50, 60]


def invoke(*words, code=0):
    ended = CliRunner().invoke(app, list(map(str, words)))
    assert ended.exit_code == code, ended.output
    return ended.output


def write_sources(folder):
    (folder / "rows").mkdir()
    (folder / "tokenizer.json").write_bytes(TOKENIZER.data)
    for name in "xyz":
        rows = [{"prompt": f"{name}{number**5:012}", "completion": "w"} for number in range(101)]
        write_rows(folder / f"rows/{name}.jsonl", rows)


def run_examples(folder, run, rows, *words, target_bytes=10**6, **options):
    inputs = {"rows": rows, "tokenizer": f"{folder}/tokenizer.json"}
    job = {"entry": "tokenmill.alignment.prepare.run", "inputs": {name: name for name in inputs}}
    job["config"] = {"chat_template": TEMPLATE, "heldout_share": 0.2, **options}
    job["sharding"] = {"over": "rows", "target_bytes": target_bytes}
    (folder / "a.yaml").write_text(json.dumps({"name": "a", "inputs": inputs, "jobs": {"examples": job}}))
    invoke("run", folder / "a.yaml", "-o", folder / run, "--executor", "local", *words)
    return count_prompts(folder / run)


def count_prompts(run):
    return [
        Counter(
            decode(Example.parse(line).prompt)
            for path in run.glob(f"latest/examples/examples/{split}-*")
            for line in read_file(str(path))[1]
        )
        for split in ("train", "heldout")
    ]


@pytest.mark.not_quick
def test_source_weights_are_exact_in_any_sharding_and_do_not_repeat_heldout_rows(tmp_path):
    write_sources(tmp_path)
    trained, heldout = run_examples(tmp_path, "one", f"{tmp_path}/rows", source_weights={"x": 0.3, "y": 2.5})
    assert Counter(each[0] for each in trained | heldout) == {"x": 30, "y": 101, "z": 101}
    assert {count for each, count in trained.items() if each[0] == "y"} == {2, 3}
    assert set(heldout.values()) == {1}
    assert not trained & heldout
    listed = [f"{tmp_path}/rows/{name}.jsonl" for name in "zxy"]
    found = run_examples(tmp_path, "many", listed, target_bytes=2000, source_weights=[1, 0.3, 2.5])
    assert found == [trained, heldout]
    removed = min(trained)
    invoke("remove", tmp_path / "many", "--text", removed.removesuffix("$;"), "--yes")
    del trained[removed]
    assert count_prompts(tmp_path / "many") == [trained, heldout]
    assert not list(tmp_path.rglob("stages"))


@pytest.mark.not_quick
def test_template_date_is_the_configured_date_or_the_run_start_date(tmp_path):
    write_sources(tmp_path)

    def find_dates(*words):
        trained, _ = run_examples(tmp_path, "run", f"{tmp_path}/rows/x.jsonl", *words, chat_template=DATED)
        return {each[:10] for each in trained}

    assert find_dates("--set", "jobs.examples.config.template_date=2025-07-08") == {"2025-07-08"}
    record = read_record(f"{tmp_path}/run")
    before_midnight = replace(record.software[0], since=2 * 86_400 - 1)
    write_record(f"{tmp_path}/run", replace(record, software=(before_midnight,)))
    assert find_dates("--set", "jobs.examples.config.template_date=''") == {"1970-01-02"}
    job = Path(folders_of(f"{tmp_path}/run")["examples"].url)
    later = task_of(job, prepare_prompts(tmp_path))
    assert render_date(later) == "1970-01-02"
    (tmp_path / "run" / RECORD_JSON).unlink()  # as in a run that an earlier release has begun
    run_file = Path(locate_run_file(f"{tmp_path}/run"))
    run_file.write_text(json.dumps(json.loads(run_file.read_text()) | {"created": 2 * 86_400}))
    assert render_date(later) == "1970-01-03"


@pytest.mark.slow_except("sigmoid")
@pytest.mark.not_quick
@pytest.mark.parametrize("loss", ["sigmoid", "orpo"])
def test_plan_and_report_show_epochs_per_source_for_weighted_truncated_pairs(tmp_path, loss):
    # Write three sources of preference pairs that are longer than --max-length.
    model = write_model(tmp_path)
    (tmp_path / "rows").mkdir()
    for name in "xyz":
        write_rows(tmp_path / f"rows/{name}.jsonl", [{**PAIR, "prompt": f"{name}{n:030}"} for n in range(8)])
    settings = [
        f"inputs.model={Path(model['checkpoint'][0].url).parent}",
        f"inputs.tokenizer={Path(model['tokenizer'][0].url).parent}",
        *("examples.truncation=keep_end", "examples.heldout_share=0", f"dpo.loss={loss}"),
    ]
    words = ["dpo", "--data", tmp_path / "rows", "-o", tmp_path / "run", "--executor", "local"]
    words += ["--max-length", 24, "--epochs", 2, "--batch-size", 10, *(f"--set={each}" for each in settings)]
    words += ["--chat-template", "plain", "--eval-data", tmp_path / "rows/x.jsonl"]

    # The plan rejects a weight for a source that does not exist.
    refused = CliRunner().invoke(app, ["plan", *map(str, words), "--set=examples.source_weights={xx: 2}"])
    assert refused.exit_code
    assert "'xx'" in refused.output

    # With valid weights, the plan shows the epochs of each source.
    words.append("--set=examples.source_weights={x: 0.6, y: 2, z: 0.1}")  # 4, 16 and 0 whole rows
    plan = " ".join(invoke("plan", *words, "--details").split())
    assert "4.0 epochs of y" in plan
    assert "x 0.6 2 1 y 2 2 4 z 0.1 2 0 " in plan

    # The run counts the truncated rows. The plan and the report warn of the source that gets no row.
    output = " ".join(invoke("run", *words).split())
    assert all("the source z is left out" in each for each in (plan, invoke("report", tmp_path / "run")))
    assert "truncated to max_tokens=24 (20 rows, 100 %)" in output

    # The model card lists the weights, and the report has the same epochs as the plan.
    invoke("export", tmp_path / "run", tmp_path / "exported")
    assert "Sources: x (weight 0.6), y (weight 2)" in (tmp_path / "exported/README.md").read_text()
    report = json.dumps(json.loads((tmp_path / "run/report.json").read_text()))
    assert json.dumps([["x", "0.6", "2", "1"], ["y", "2", "2", "4"], ["z", "0.1", "2", "0"]]) in report


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("length", "heldout", "passes"),
    [
        ("num_steps=20", "heldout_share: 0", 1),
        ("num_steps=20", "heldout_share: 0.5", 2),
        ("num_steps=20", "heldout_share: 0, num_heldout_rows: 50", 2),
        ("max_total_tokens=3000", "heldout_share: 0", 0.4),
        ("max_total_tokens=3000", "heldout_share: 0.5", 0.8),
    ],
)
def test_planned_epochs_for_fixed_training_length_account_for_heldout_rows(tmp_path, length, heldout, passes):
    write_model(tmp_path)
    write_rows(tmp_path / "a.jsonl", [{"prompt": f"{n:030}", "completion": "1"} for n in range(100)])
    settings = ["chat_template=plain", f"inputs.tokenizer={tmp_path}/tokenizer.json", f"sft.{length}"]
    settings += ["examples.source_weights=[2]", f"jobs.examples.config+={{{heldout}}}"]
    words = ["sft", f"--model={tmp_path}/model", f"--data={tmp_path}/a.jsonl", "--batch-size=10"]
    plan = invoke("plan", *words, "--details", *(f"--set={each}" for each in settings))
    assert f" 2 about {passes} about {2 * passes} " in " ".join(plan.split())


@pytest.mark.not_quick
@pytest.mark.parametrize(("max_total_tokens", "num_steps"), [(0, 20), (3000, 8)])
def test_held_out_rows_do_not_count_towards_the_planned_token_limit(
    tmp_path, monkeypatch, max_total_tokens, num_steps
):
    write_model(tmp_path)
    write_rows(tmp_path / "a.jsonl", [{"prompt": f"{n:030}", "completion": "1"} for n in range(400)])
    monkeypatch.setattr(duration, "Duration", made := Mock(wraps=duration.Duration))
    settings = ["chat_template=plain", f"inputs.tokenizer={tmp_path}/tokenizer.json"]
    settings += ["examples.heldout_share=0.5", f"examples.max_total_tokens={max_total_tokens}"]
    words = ["sft", f"--model={tmp_path}/model", f"--data={tmp_path}/a.jsonl", "--batch-size=10"]
    invoke("plan", *words, "--epochs=1", *(f"--set={each}" for each in settings))
    assert made.call_args.kwargs["num_steps"] == num_steps  # the limit is worth about 80 rows


@pytest.mark.parametrize(
    ("options", "limit"),
    [
        ({"truncation": "keep_end", "max_tokens": 9}, "max_tokens=9"),
        ({"max_prompt_tokens": 4}, "max_prompt_tokens=4"),
    ],
)
def test_truncation_warning_names_the_limit_and_the_share_of_rows(tmp_path, options, limit):
    rows = [ANSWERED, *({"prompt": each, "completion": "x"} for each in "123")]
    task = task_of(tmp_path / "job", {"rows": write_rows(tmp_path / "a.jsonl", rows)})
    config = PrepareConfig(chat_template=TEMPLATE, heldout_share=0, **options)
    try_rows(config, task, TOKENIZER)
    warnings = list_warnings(config, task, TOKENIZER)
    assert f"Some rows are truncated to {limit} (1 of 4 checked rows, 25 %)" in warnings


def test_model_card_of_merged_model_lists_source_weights():
    record = {"method": "SFT", "source_weights": {"x": 0.5}}
    part = MergePart(share=1, step=1, history=Tuning.from_record(record))
    assert b"sources of SFT: x (weight 0.5)" in build_card("", "", {}, Tuning(merge_of=(part,)))


@pytest.mark.parametrize(
    ("paths", "names"),
    [
        (["https://bob:secret@a.invalid/train.jsonl", "/home/bob/train.jsonl"], ["train", "train-2"]),
        (["/home/bob/rows#split=x", "/data/rows#split=y"], ["rows-split-x", "rows-split-y"]),
        (["hf://datasets/a/rows", "hf://datasets/b/rows"], ["a-rows", "b-rows"]),
    ],
)
def test_public_names_of_sources_have_no_folders_or_passwords(paths, names):
    entries = [Source(paths=(path,)) for path in paths]
    assert name_entries(entries, [[path] for path in paths], is_public=True) == names


@pytest.mark.not_quick
def test_model_card_has_source_weights_but_omits_source_folders(tmp_path):
    model = write_model(tmp_path)
    paths = [tmp_path / name / "train.jsonl" for name in ("private-a", "private-b")]
    for path in paths:
        path.parent.mkdir()
        write_rows(path, [ANSWERED] * 4)
    settings = [
        f"inputs.model={Path(model['checkpoint'][0].url).parent}",
        f"inputs.tokenizer={Path(model['tokenizer'][0].url).parent}",
        *("examples.heldout_share=0", "examples.source_weights=[0.5, 2]"),
    ]
    words = ["sft", "--data", paths[0], "--data", paths[1], "-o", tmp_path / "run", "--executor", "local"]
    words += ["--max-length", 64, "--chat-template", "plain"]
    invoke("run", *words, *(f"--set={each}" for each in settings))
    invoke("export", tmp_path / "run", tmp_path / "exported")
    card = (tmp_path / "exported/README.md").read_text()
    assert "private-" not in card
    assert "Sources: train (weight 0.5), train-2 (weight 2)" in card

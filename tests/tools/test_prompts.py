"""Every command, function and export prompts a fine-tuned model in the way that it was trained.

Each of these ways to use a model is called a consumer here.
"""

import inspect
import re
import socket
import subprocess
import sys
from dataclasses import replace
from unittest import mock

import pytest
import typer
from tools.compare.prompts.consumers import (
    ANNOUNCED,
    CONSUMERS,
    ELSEWHERE,
    NO_ADAPTER,
    SAME,
    WRONG,
    ask_command,
    evaluate_words,
    judge,
    judge_refusal,
    post,
    serve_while,
    watch_prompt,
)
from tools.compare.prompts.models import (
    ASKED,
    QUESTION,
    SETTINGS,
    STATES,
    CommandError,
    Setting,
    make_model,
    read_stored_ids,
    run_recipe,
    tokenmill,
    tune,
    tune_again,
    write_base,
    write_chats,
)
from tools.lib.alignment_jobs import write_rows

import tokenmill as api
from tokenmill.api.model import load_model
from tokenmill.cli import app
from tokenmill.cli.serve import ServerOptions
from tokenmill.cli.serve_job import arguments_of
from tokenmill.inference import resolving
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.trained_prompt import read_model_defaults
from tokenmill.recipes.loading import load_recipe

pytestmark = pytest.mark.not_quick
SHORT = ("--max-new-tokens", 1)
COMBINED = SETTINGS["combined"]
BARE = f"Tickets: <|im_start|>user\n{QUESTION}<|im_end|>\n<|im_start|>assistant\n"
MODEL_PARAMETERS = {"model", "models", "checkpoint", "checkpoints"}
WITHOUT_PROMPTS = ("inspect",)
"""Commands whose --model only selects stored answers."""
RECIPE_COMMANDS = {"run": ("batch", "batch file", "training"), "plan": ()}
"""Commands that hand a model to a recipe -> the consumers that try recipes of each kind."""


class Models(dict):
    """The model of each state, which is trained when a test first asks for it."""

    def __init__(self, work):
        self.work = work

    def __missing__(self, state):
        return make_model(self.work, "family", state, "combined")


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return Models(tmp_path_factory.mktemp("prompts"))


def decode(model, ids):
    return resolving.resolve_model(str(model.place)).load_tokenizer().decode(ids)


def test_prompt_checks_account_for_every_command_and_function_that_takes_a_model():
    group = typer.main.get_command(app)
    takers = set()
    for name in group.list_commands(typer.Context(group)):
        usage, _, options = tokenmill(name, "--help").partition("Options:")
        if re.search(r"\bMODEL\b", usage) or re.search(r"--models? [A-Z]", options):
            takers.add(name)
    for name in api.__all__:
        function = getattr(api, name)
        if inspect.isfunction(function) and inspect.signature(function).parameters.keys() & MODEL_PARAMETERS:
            takers.add(f"tokenmill.{name}")
    assert {"chat", "evaluate", "tokenmill.load_model"} <= takers
    assert takers <= {*CONSUMERS, *RECIPE_COMMANDS, *WITHOUT_PROMPTS}
    assert set(RECIPE_COMMANDS["run"]) <= CONSUMERS.keys()


@pytest.mark.slow_except(*(f"{name}-dpo" for name in CONSUMERS), "evaluate-gguf", "training-folder")
@pytest.mark.parametrize("state", ["finished", "dpo", "dpo-of-export", "folder", "gguf", "adapter"])
@pytest.mark.parametrize("name", CONSUMERS)
def test_each_model_interface_uses_training_prompt_and_matches_transformers_answer(
    models, state, name, tmp_path
):
    expected = NO_ADAPTER if name == "PEFT" and not state.startswith("dpo") else SAME
    assert judge(name, CONSUMERS[name], models[state], tmp_path) == expected


@pytest.mark.slow_except("dpo", "folder", "gguf")
@pytest.mark.parametrize("state", STATES)
def test_model_keeps_system_prompt_and_columns_through_later_training_stages(models, state, tmp_path):
    trained = read_model_defaults(resolving.resolve_model(str(models[state].place)))
    assert trained.system_prompt == COMBINED.system
    assert trained.options == COMBINED.options
    assert trained.columns == COMBINED.columns
    assert judge("generate file", CONSUMERS["generate file"], models[state], tmp_path) == SAME


@pytest.mark.parametrize("state", ["dpo", pytest.param("reinforced", marks=pytest.mark.slow)])
def test_later_training_stage_uses_the_prompt_of_the_earlier_stage(models, state):
    model = models[state]
    assert read_stored_ids(model.place)[: len(model.ids)] == model.ids


@pytest.mark.slow_except("serve", "training", "endpoint")
@pytest.mark.parametrize("name", CONSUMERS)
def test_no_trained_prompt_flag_disables_training_prompt_in_every_command(models, name, tmp_path):
    model = models["dpo"]
    assert decode(model, CONSUMERS[name](model, tmp_path, "--no-trained-prompt").ids) == BARE


@pytest.mark.slow_except("finished-names0")
@pytest.mark.parametrize(("state", "names"), [("finished", CONSUMERS), ("gguf", ("chat", "batch"))])
def test_model_interfaces_mention_that_the_model_was_trained_with_tools(state, names, tmp_path):
    model = make_model(tmp_path, "family", state, "tools")
    for name in names:
        expected = ELSEWHERE if name in ("chat", "generate", "generate file", "batch") else ANNOUNCED
        cell = judge(name, CONSUMERS[name], model, tmp_path / name)
        assert cell == (NO_ADAPTER if name == "PEFT" else expected), name


def test_prompt_check_marks_unrelated_command_error_as_wrong():
    assert judge_refusal(CommandError("no space fix: free some"), "family", "stopped", "batch") == WRONG


@pytest.mark.parametrize("change", [{"ids": [1]}, {"answer": [1]}])
def test_prompt_check_marks_different_prompt_ids_or_answer_as_wrong(models, change, tmp_path):
    assert judge("generate", CONSUMERS["generate"], replace(models["finished"], **change), tmp_path) == WRONG


def test_dpo_and_sft_test_models_give_different_answers(models):
    assert models["dpo"].answer != models["finished"].answer


@pytest.mark.parametrize("state", ["finished", "gguf"])
def test_explicit_system_prompt_and_template_options_override_those_from_training(models, state):
    place = models[state].place
    for words in (("chat", place), ("generate", place, "--chat")):
        prompted = ask_command(*words, *SHORT, "--system=", "--chat-template-kwargs={}", stdin=QUESTION)
        assert decode(models[state], prompted.ids) == BARE
        assert "from fine-tuning" not in prompted.shown
    with watch_prompt() as prompted, load_model(place) as model:
        messages = [{"role": "developer", "content": "Sing."}, *ASKED]
        model.chat(messages, chat_template_kwargs={"enable_thinking": True}, max_new_tokens=1)
    assert model.tokenizer.decode(prompted.ids) == BARE.replace(
        ": ", ": <|im_start|>system\nSing.<|im_end|>\n"
    )
    prompted = ask_command("generate", place, QUESTION, *SHORT)
    assert model.tokenizer.decode(prompted.ids) == QUESTION
    assert "to apply them, add --chat" in prompted.shown


@pytest.mark.slow_except("evaluate")
@pytest.mark.parametrize("name", ["evaluate", "endpoint", "serve", "batch", "training"])
def test_system_flag_replaces_trained_system_prompt_but_keeps_template_options(models, name, tmp_path):
    model = models["finished"]
    prompt = decode(model, CONSUMERS[name](model, tmp_path, "--system=Sing.").ids)
    assert prompt == BARE.replace(": ", ": Do not think. <|im_start|>system\nSing.<|im_end|>\n")


@pytest.mark.parametrize(
    ("words", "keeps_prompt"), [((), False), (("--trained-prompt",), True)], ids=["default", "forced"]
)
def test_server_request_can_opt_out_of_the_training_prompt(models, words, keeps_prompt):
    model = models["finished"]
    body = {"messages": ASKED, "max_tokens": 1, "trained_prompt": False}
    prompted = serve_while(model, lambda url: post(f"{url}/chat/completions", **body), *words)
    assert (prompted.ids == model.ids) if keeps_prompt else (decode(model, prompted.ids) == BARE)


def test_no_trained_prompt_flag_is_forwarded_to_serve_job_and_conflicts_with_its_opposite(models):
    assert arguments_of(ServerOptions(no_trained_prompt=True)) == ["--no-trained-prompt"]
    with pytest.raises(CommandError, match="contradict"):
        tokenmill("serve", models["finished"].place, "--trained-prompt", "--no-trained-prompt")


@pytest.mark.slow_except("finished-False", "finished-True")
@pytest.mark.parametrize("is_served", [False, True])
@pytest.mark.parametrize("state", ["finished", "folder", "gguf"])
def test_published_benchmark_is_evaluated_without_the_training_system_prompt(
    models, state, is_served, tmp_path
):
    model = models[state]
    rows = tmp_path / "gsm8k.jsonl"
    write_rows(rows, [{"question": QUESTION, "answer": "#### 1"}])
    words = [*evaluate_words(rows, tmp_path / "run"), "--shots=0", "--chat"]
    if is_served:
        prompted = serve_while(model, lambda url: tokenmill("evaluate", "m", "--endpoint", url, *words))
    else:
        prompted = ask_command("evaluate", model.place, *words)
    assert decode(model, prompted.ids).startswith("Tickets: <|im_start|>user\n")


def test_custom_rows_get_training_prompt_but_benchmark_rows_in_same_shard_do_not(models, tmp_path):
    model = models["finished"]
    write_rows(tmp_path / "gsm8k.jsonl", [{"question": "Why?", "answer": "#### 1"}])
    own = write_chats(tmp_path / "own.jsonl", Setting())
    words = evaluate_words(f"{own},{tmp_path / 'gsm8k.jsonl'}", tmp_path / "run")
    with mock.patch.object(Batcher, "add_text", autospec=True, side_effect=Batcher.add_text) as add:
        tokenmill("evaluate", model.place, *words, "--shots=0", "--chat")
    prompts = [list(call.args[1].request.ids) for call in add.call_args_list]
    prompts.remove(model.ids)
    assert [decode(model, ids)[:25] for ids in prompts] == ["Tickets: <|im_start|>user"]


def test_dry_run_of_later_training_stage_shows_inherited_prompt_and_columns(models, tmp_path):
    shown = tune_again(models["finished"].place, tmp_path / "run", COMBINED, "--dry-run")
    assert "rows get the system prompt" in shown
    assert "the column ticket as prompt" in shown


def test_inherited_prompt_column_does_not_turn_plain_text_rows_into_prompts(tmp_path):
    tune(
        write_base(tmp_path, "family"),
        tmp_path / "first",
        Setting(columns={"prompt": "text", "completion": "y"}),
    )
    write_rows(tmp_path / "texts.jsonl", [{"text": QUESTION}] * 2)
    inputs = {"model": tmp_path / "first", "conversations": tmp_path / "texts.jsonl"}
    run_recipe("sft", tmp_path / "run", inputs, "--steps=1", "--validation-share=0")
    assert len(read_stored_ids(tmp_path / "run")) == 1


@pytest.mark.parametrize(
    ("recipe", "overrides", "expected"),
    [
        ("dpo", [], {"examples": "model"}),
        ("dpo", ["jobs.examples.config.system_prompt=''"], {}),
        ("dpo", ["jobs.examples.config.inherit_prompt=false"], {}),
        ("chat-model", [], {"pairs": "examples.examples"}),
    ],
)
def test_example_jobs_get_expected_earlier_stage_input_in_each_recipe(recipe, overrides, expected):
    jobs = load_recipe(recipe, overrides, need_inputs=False).jobs
    assert {
        job.name: job.inputs["earlier_stage"] for job in jobs if "earlier_stage" in job.inputs
    } == expected


def test_evaluate_refuses_trained_prompt_flag_for_remote_endpoint(tmp_path):
    rows = write_chats(tmp_path / "rows.jsonl", Setting())
    with socket.create_server(("127.0.0.1", 0)) as own:
        words = ["--endpoint", f"http://127.0.0.1:{own.getsockname()[1]}/v1", "--run-dir", tmp_path / "run"]
        with pytest.raises(CommandError, match="serve MODEL --trained-prompt"):
            tokenmill("evaluate", "m", "--tasks", rows, *words, "--trained-prompt", "--dry-run")


@pytest.mark.parametrize(
    ("values", "expected"),
    [("{}", True), ("{system: ''}", False), ("{trained_prompt: false}", False)],
)
def test_batch_recipe_applies_training_prompt_by_default(values, expected):
    recipe = load_recipe("batch", [f"jobs.answer.config+={values}"], need_inputs=False)
    assert recipe.jobs[-1].config.get("trained_prompt", False) == expected


def test_model_name_is_resolved_once_and_without_importing_torch(models):
    place = models["finished"].place
    with mock.patch.object(resolving, "_resolve", wraps=resolving._resolve) as resolve:
        tokenmill("generate", place, QUESTION, *SHORT)
    resolve.assert_called_once()
    program = (
        "import sys; from tokenmill.inference.resolving import resolve_model; m = resolve_model(sys.argv[1]);"
        "assert m.job == 'sft' and m.tuning.stages and m.load_tokenizer() and 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program, place], check=True)


def test_model_reference_may_omit_output_name_and_wrong_name_lists_choices(models):
    run = models["finished"].place
    assert resolving.resolve_model(f"{run}:sft").result == f"{run}:sft.checkpoint"
    with pytest.raises(CommandError, match=r"name one of: \S+:sft\.checkpoint"):
        tokenmill("generate", f"{run}:sft.chekpoint", QUESTION)


def test_a_gguf_template_has_no_empty_tuple_which_llama_cpp_cannot_parse(models):
    template = resolving.resolve_model(str(models["gguf"].place)).load_tokenizer().special.chat_template
    assert "tool_calls or []" in template
    assert "()" not in template

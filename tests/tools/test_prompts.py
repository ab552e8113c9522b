"""The quick part of tools.compare.prompts, and the options by which a user chooses another prompt."""

import socket
import subprocess
import sys
from dataclasses import replace
from unittest import mock

import pytest
from tools.compare.prompts.consumers import (
    ANNOUNCED,
    CONSUMERS,
    ELSEWHERE,
    SAME,
    WRONG,
    ask_command,
    judge,
    judge_refusal,
    watch_prompt,
)
from tools.compare.prompts.models import (
    ASKED,
    QUESTION,
    CommandError,
    make_model,
    tokenmill,
    tune,
    write_chats,
)

from tokenmill.api.model import load_model
from tokenmill.inference import resolving
from tokenmill.recipes.loading import find_recipe, load_edition

pytestmark = pytest.mark.not_quick
SHORT = ("--max-new-tokens", 1)


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    work = tmp_path_factory.mktemp("prompts")
    return {state: make_model(work, "family", state, "combined") for state in ("finished", "gguf")}


@pytest.mark.parametrize("state", ["finished", "gguf"])
@pytest.mark.parametrize("name", CONSUMERS)
def test_a_consumer_builds_the_prompt_of_the_training_or_says_how_to(models, state, name, tmp_path):
    expected = ANNOUNCED if name in ("evaluate", "serve", "batch file", "training") else SAME
    assert judge(name, CONSUMERS[name], models[state], tmp_path) == expected


@pytest.mark.slow_except("finished-names0")
@pytest.mark.parametrize(("state", "names"), [("finished", CONSUMERS), ("gguf", ("chat", "batch"))])
def test_a_consumer_says_that_the_training_had_tools(state, names, tmp_path):
    model = make_model(tmp_path, "family", state, "tools")
    for name in names:
        expected = ELSEWHERE if name in ("chat", "generate", "batch") else ANNOUNCED
        assert judge(name, CONSUMERS[name], model, tmp_path / name) == expected, name


def test_a_refusal_for_another_reason_is_wrong():
    assert judge_refusal(CommandError("no space fix: free some"), "family", "stopped", "batch") == WRONG


@pytest.mark.parametrize("name", ["generate", "serve"])
def test_other_ids_are_wrong_even_with_a_note(models, name, tmp_path):
    assert judge(name, CONSUMERS[name], replace(models["finished"], ids=[1]), tmp_path) == WRONG


@pytest.mark.parametrize("state", ["finished", "gguf"])
def test_what_the_user_gives_wins(models, state):
    place = models[state].place
    bare = f"Tickets: <|im_start|>user\n{QUESTION}<|im_end|>\n<|im_start|>assistant\n"
    with watch_prompt() as ids, load_model(place, trained_prompt=False) as model:
        model.chat(QUESTION, max_new_tokens=1)
    assert model.tokenizer.decode(ids) == bare
    for words in (("chat", place), ("generate", place, "--chat")):
        got, text = ask_command(*words, *SHORT, "--system=", "--chat-template-kwargs={}", stdin=QUESTION)
        assert got == ids
        assert "of the training" not in text
    with watch_prompt() as ids, load_model(place) as model:
        messages = [{"role": "developer", "content": "Sing."}, *ASKED]
        model.chat(messages, chat_template_kwargs={"enable_thinking": True}, max_new_tokens=1)
    assert model.tokenizer.decode(ids) == bare.replace(": ", ": <|im_start|>system\nSing.<|im_end|>\n")
    ids, text = ask_command("generate", place, QUESTION, *SHORT)
    assert model.tokenizer.decode(ids) == QUESTION
    assert "To add it: --chat" in text


def test_a_training_that_keeps_the_prompt_gets_no_warning(models, tmp_path):
    model = models["finished"]
    assert "was trained with" not in tune(model.place, tmp_path / "run", model.setting)


def test_a_served_model_has_no_known_prompt(models, tmp_path):
    rows = write_chats(tmp_path / "rows.jsonl", models["finished"].setting)
    with socket.create_server(("127.0.0.1", 0)) as own:
        words = ["--endpoint", f"http://127.0.0.1:{own.getsockname()[1]}/v1", "--run-dir", tmp_path / "run"]
        with pytest.raises(CommandError, match="serve MODEL --trained-prompt"):
            tokenmill("evaluate", "m", "--tasks", rows, *words, "--trained-prompt", "--dry-run")


@pytest.mark.parametrize(
    ("edition", "values", "expected"),
    [(5, "{}", False), (6, "{}", True), (6, "{system: ''}", False), (6, "{trained_prompt: false}", False)],
)
def test_only_a_new_batch_adds_the_prompt_unasked(edition, values, expected):
    recipe = load_edition(find_recipe("batch"), [f"jobs.answer.config+={values}"], edition, need_inputs=False)
    assert recipe.jobs[-1].config.get("trained_prompt", False) == expected


def test_a_name_is_resolved_once_and_without_torch(models):
    place = models["finished"].place
    with mock.patch.object(resolving, "_resolve", wraps=resolving._resolve) as resolve:
        tokenmill("generate", place, QUESTION, *SHORT)
    resolve.assert_called_once()
    program = (
        "import sys; from tokenmill.inference.resolving import resolve_model; m = resolve_model(sys.argv[1]);"
        "assert m.job == 'sft' and m.tuning.stages and m.load_tokenizer() and 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program, place], check=True)


def test_a_port_may_be_left_out_and_a_wrong_one_gets_the_choices(models):
    run = models["finished"].place
    assert resolving.resolve_model(f"{run}:sft").result == f"{run}:sft.checkpoint"
    with pytest.raises(CommandError, match=r"name one of: \S+:sft\.checkpoint"):
        tokenmill("generate", f"{run}:sft.chekpoint", QUESTION)


def test_a_gguf_template_has_no_empty_tuple_which_llama_cpp_cannot_parse(models):
    template = resolving.resolve_model(str(models["gguf"].place)).load_tokenizer().special.chat_template
    assert "tool_calls or []" in template
    assert "()" not in template

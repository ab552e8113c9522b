"""The consumers of tools.compare.prompts. Each gets the bare question, and returns the ids that it builds."""

import contextlib
import functools
import importlib
import io
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

from tools.compare.prompts.models import (
    ASKED,
    QUESTION,
    CommandError,
    Setting,
    Tuned,
    read_stored_ids,
    run_recipe,
    tokenmill,
    tune,
    write_chats,
)
from tools.lib.alignment_jobs import write_rows
from tools.lib.exported_prompts import llama_cpp_prompts, ollama_prompts, transformers_prompts
from tools.lib.ollama_server import Ollama
from tools.lib.served_app import served_app

from tokenmill.api.model import load_model
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint import Endpoint
from tokenmill.inference.generation.batching import Batcher

Prompted = tuple[list[int], str]
"""The ids of a prompt, and what the user has been shown."""
Consumer = Callable[..., Prompted]
SAME, ANNOUNCED, REFUSED, ELSEWHERE, WRONG = "same", "announced", "refused", "elsewhere", "WRONG"
_WITHOUT_TOOLS = ("chat", "generate", "batch", "Ollama")
_WITH_OPTION = ("evaluate", "serve", "batch file", "training")
"""Consumers that take prompts as they are given, unless the user follows their note."""
_TOOLS_NOTE = "The model was trained with tools"
_SHORT = ("--max-new-tokens", 1)


@contextlib.contextmanager
def watch_prompt() -> Iterator[list[int]]:
    """Yield a list that gets the ids of the only prompt which reaches the engine in a block."""
    ids: list[int] = []
    with mock.patch.object(Batcher, "add_text", autospec=True, side_effect=Batcher.add_text) as add:
        yield ids
    [call] = add.call_args_list
    ids += call.args[1].request.ids


def ask_command(*words: object, stdin: str = "") -> Prompted:
    """Run a command that generates once."""
    with watch_prompt() as ids:
        text = tokenmill(*words, stdin=stdin)
    return ids, text


def _ask_python(model: Tuned, _: Path) -> Prompted:
    with (
        watch_prompt() as ids,
        contextlib.redirect_stderr(io.StringIO()) as shown,
        load_model(model.place) as loaded,
    ):
        loaded.chat(QUESTION, max_new_tokens=1, **model.setting.request)
    return ids, shown.getvalue()


def _ask_evaluate(model: Tuned, work: Path, *, follows_note: bool = False) -> Prompted:
    rows = write_chats(work / "rows.jsonl", Setting(tools=model.setting.tools))
    words = ["--tasks", rows, "--run-dir", work / "run", "--executor", "local", "--shards", 1, *_SHORT]
    return ask_command("evaluate", model.place, *words, *(["--trained-prompt"] if follows_note else []))


def _ask_server(model: Tuned, _: Path, *, follows_note: bool = False) -> Prompted:
    def answer_once(_service: Any, app: Any, *_: Any) -> None:
        with (
            served_app(app) as url,
            Endpoint(EndpointConfig(base_url=f"{url}/v1", model="m", api="chat")) as api,
        ):
            api.answer("0", {"messages": ASKED, "max_tokens": 1, **model.setting.request})

    words = ["--port", 0, "--served-model-name", "m", *(["--trained-prompt"] if follows_note else [])]
    with mock.patch.object(importlib.import_module("tokenmill.cli.serve"), "_run", answer_once):
        return ask_command("serve", model.place, *words)


def _ask_batch(model: Tuned, work: Path, *, form: str, follows_note: bool = False) -> Prompted:
    body = {"model": "m", "messages": ASKED, **model.setting.request}
    request = {"custom_id": "0", "method": "POST", "url": "/v1/chat/completions", "body": body}
    write_rows(work / "rows.jsonl", [request if form == "openai" else {"text": QUESTION}])
    config = {"format": form, "max_new_tokens": 1, **({"trained_prompt": True} if follows_note else {})}
    inputs = {"model": model.place, "documents": work / "rows.jsonl"}
    tolerant = "--set=jobs.answer.tolerance.broken_share=1"  # a random model's answer may be white space
    with watch_prompt() as ids:
        text = run_recipe("batch", work / "run", inputs, tolerant, answer=config)
    return ids, text


def _ask_training(model: Tuned, work: Path, *, follows_note: bool = False) -> Prompted:
    own = model.setting if follows_note else Setting()
    setting = Setting(system=own.system, options=own.options, tools=model.setting.tools)
    text = tune(model.place, work / "run", setting)
    return read_stored_ids(work / "run"), text


def _ask_transformers(model: Tuned, work: Path) -> Prompted:
    text = tokenmill("export", model.place, work / "export")
    with transformers_prompts(work / "export") as prompt_ids:
        return prompt_ids(ASKED, **model.setting.request), text


def ask_llama_cpp(model: Tuned, work: Path) -> Prompted:
    """Export a GGUF file, and ask ``llama-server``."""
    text = tokenmill("export", model.place, work / "export.gguf")
    with llama_cpp_prompts(work / "export.gguf", work) as prompt_ids:
        return prompt_ids(ASKED, **model.setting.request), text


def ask_ollama(ollama: Ollama, model: Tuned, work: Path) -> Prompted:
    """Export for Ollama, and ask its server."""
    text = tokenmill("export", model.place, work / model.place.stem, "--format", "ollama")
    with ollama_prompts(work / model.place.stem, ollama) as prompt_ids:
        return prompt_ids(ASKED), text


CONSUMERS: dict[str, Consumer] = {
    "chat": lambda model, _: ask_command("chat", model.place, *_SHORT, stdin=QUESTION),
    "generate": lambda model, _: ask_command("generate", model.place, "--chat", QUESTION, *_SHORT),
    "evaluate": _ask_evaluate,
    "serve": _ask_server,
    "batch": functools.partial(_ask_batch, form="documents"),
    "batch file": functools.partial(_ask_batch, form="openai"),
    "Python": _ask_python,
    "training": _ask_training,
    "transformers": _ask_transformers,
}
"""Those that need no other program."""


def judge(name: str, consumer: Consumer, model: Tuned, work: Path) -> str:
    """Return a cell of the table. A note counts only if following it gives the training's ids.

    Raises:
        CommandError: the consumer refuses the model.
    """
    for folder in ("bare", "plain", "followed"):
        (work / folder).mkdir(parents=True)
    if model.setting.tools:
        _, text = consumer(replace(model, setting=replace(model.setting, tools=())), work / "bare")
        if _TOOLS_NOTE not in text:
            return WRONG
        if name in _WITHOUT_TOOLS:
            return ELSEWHERE
    ids, text = consumer(model, work / "plain")
    if ids == model.ids:
        return ANNOUNCED if model.setting.tools else SAME
    if name not in _WITH_OPTION or "The model was trained with the" not in text:
        return WRONG
    return ANNOUNCED if consumer(model, work / "followed", follows_note=True)[0] == model.ids else WRONG


def judge_refusal(error: CommandError, kind: str, state: str, consumer: str = "") -> str:
    """Return a cell for a failed command; only the documented refusals are right, and they need a fix."""
    lacks_gguf = kind == "transformers" and (state == "gguf" or consumer in ("llama.cpp", "Ollama"))
    needs_result = state == "stopped" and consumer in ("batch", "batch file", "training")
    reason = "cannot be written as GGUF" if lacks_gguf else "is not complete yet"
    if (lacks_gguf or needs_result) and reason in str(error) and " fix: " in str(error):
        return REFUSED
    print(f"{kind}, {state}, {consumer}: {str(error)[-600:]}")
    return WRONG

"""Verbs that ask a model: generate and chat."""

import contextlib
import json
import os
import re
import sys
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import torch
import typer

from tokenmill.cli.command import Output, command
from tokenmill.data.formats.text_encoding import form_of
from tokenmill.errors import ConfigError, InputError, TokenmillError
from tokenmill.inference.batching import Batcher, Draft, GrowingText, TextRequest
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.drafts import load_draft
from tokenmill.inference.loading import LoadedModel, load_model
from tokenmill.inference.sampling import SamplingConfig
from tokenmill.inference.stops import holds_one
from tokenmill.inference.text_stream import TextStream
from tokenmill.tokens.prompts import Conversation, prompt_ids

ModelArgument = Annotated[
    str,
    typer.Argument(
        metavar="MODEL",
        help="A run, a checkpoint, a folder of Hugging Face, hf://OWNER/NAME or a GGUF file.",
    ),
]
SMALL_MODEL = 20_000_000
"""Parameters below which threads wait for each other longer than they compute."""
_HEAD_BYTES = 4096
_NOTICE_SECONDS = 4
_HELP = "/reset begins anew, /exit or Ctrl-D ends, Ctrl-C stops an answer"


@dataclass(frozen=True, kw_only=True)
class ModelOptions:
    """Options of the model."""

    tokenizer: Annotated[str, typer.Option("--tokenizer", metavar="FILE", help="Instead of its own.")] = ""
    device: Annotated[str, typer.Option("--device", help="cpu or cuda; by default cuda if there is one.")] = (
        ""
    )
    dtype: Annotated[str, typer.Option("--dtype", help="float32 or bfloat16; by default by device.")] = ""
    weights: Annotated[
        str, typer.Option("--weights", help="Keep weights in few bits: int8, int4 or nf4.")
    ] = ""
    compile: Annotated[
        bool, typer.Option("--compile", help="Decode by torch.compile, with CUDA graphs on a GPU.")
    ] = False
    cache_tokens: Annotated[
        int,
        typer.Option("--cache-tokens", min=0, help="Tokens of all texts in memory; by default by device."),
    ] = 0
    threads: Annotated[
        int, typer.Option("--threads", help="CPU threads; by default all, or 1 for a small model.")
    ] = 0
    draft: Annotated[
        str,
        typer.Option(
            "--draft",
            metavar="MODEL",
            help="Guess tokens: ngram, by what the text repeats; a smaller model with the same tokenizer; "
            "or Medusa heads.",
        ),
    ] = ""
    draft_tokens: Annotated[int, typer.Option("--draft-tokens", min=1, help="Most guesses at once.")] = 4
    typical_acceptance: Annotated[
        bool,
        typer.Option(
            "--typical-acceptance",
            help="Accept every guess of Medusa heads that is likely enough. Not lossless: texts change.",
        ),
    ] = False

    def load_draft(self, model: LoadedModel) -> Draft | None:
        """The draft for a model, if there is one."""
        if not self.draft and not self.typical_acceptance:
            return None
        return load_draft(self.draft, self.draft_tokens, model, is_typical=self.typical_acceptance)

    def load(self, place: str) -> LoadedModel:
        """The model, ready to answer."""
        device = self.device or ("cuda" if torch.cuda.is_available() else "cpu")
        dtype = self.dtype or ("float32" if device == "cpu" else "bfloat16")
        torch.set_num_threads(self.threads or len(os.sched_getaffinity(0)))
        config = EngineConfig(
            device=device,
            dtype=dtype,
            weights=self.weights,
            compile=self.compile,
            cache_tokens=self.cache_tokens,
        )
        loaded = load_model(place, config, tokenizer=self.tokenizer)
        if not self.threads and loaded.engine.model.config.num_parameters < SMALL_MODEL:
            torch.set_num_threads(1)
        return loaded


@dataclass(frozen=True, kw_only=True)
class TextOptions:
    """Options of the texts."""

    max_new_tokens: Annotated[int, typer.Option("--max-new-tokens", min=1, help="Most tokens of a text.")] = (
        512
    )
    temperature: Annotated[float, typer.Option("--temperature", help="0 takes the likeliest token.")] = 0.0
    top_k: Annotated[int, typer.Option("--top-k", help="Likeliest tokens that are kept; 0: all.")] = 0
    top_p: Annotated[float, typer.Option("--top-p", help="Probability that the kept tokens reach.")] = 1.0
    seed: Annotated[int, typer.Option("--seed", help="Seed of the draws.")] = 0
    stop: Annotated[
        list[str] | None, typer.Option("--stop", help="Text that ends a text; may come often.")
    ] = None

    def request(self, model: LoadedModel, name: str, prompt: str | Conversation) -> TextRequest:
        """The request for a prompt."""
        sampling = SamplingConfig(
            temperature=self.temperature, top_k=self.top_k, top_p=self.top_p, seed=self.seed
        )
        return TextRequest(
            name=name,
            ids=prompt_ids(model.tokenizer, prompt),
            max_new_tokens=self.max_new_tokens,
            sampling=sampling,
            stop_ids=model.tokenizer.special.stop_ids,
            is_over=holds_one(model.tokenizer, self.stop or ()),
        )


@contextlib.contextmanager
def compile_notice() -> Iterator[None]:
    """Say that kernels are being compiled, if the start of an engine takes long."""
    text = "compiling kernels for this machine; later starts are faster"
    timer = threading.Timer(_NOTICE_SECONDS, print, [text], {"file": sys.stderr})
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


@command
def generate(
    model: ModelArgument,
    prompts: Annotated[
        list[str] | None, typer.Argument(metavar="[PROMPT]...", help="Texts to go on with; else stdin.")
    ] = None,
    file: Annotated[
        str,
        typer.Option("--file", metavar="FILE", help='Prompts: a line each, or JSON lines with "prompt".'),
    ] = "",
    chat: Annotated[
        bool, typer.Option("--chat", help="Answer prompts by the model's chat template.")
    ] = False,
    *,
    model_options: ModelOptions,
    text_options: TextOptions,
    output: Output,
) -> None:
    """Let a model go on with texts, or answer them."""
    asked: list[str | Conversation] = list(prompts or _read_prompts(file))
    if chat:
        asked = [_message(prompt) if isinstance(prompt, str) else prompt for prompt in asked]
    loaded = model_options.load(model)
    draft = model_options.load_draft(loaded)
    with compile_notice():
        batcher = Batcher(loaded.engine, draft=draft)
    texts = [batcher.add(text_options.request(loaded, str(place), each)) for place, each in enumerate(asked)]
    if len(texts) == 1 and not (output.json or output.quiet):
        if sys.stdout.isatty() and isinstance(asked[0], str):
            print(asked[0], end="", flush=True)
        for piece in _pieces(batcher, texts[0], loaded, text_options.stop or ()):
            print(piece, end="", flush=True)
        print()
        _print_accepted(batcher, model_options)
        return
    while batcher.num_waiting or batcher.num_growing:
        batcher.step()
    found = [
        {
            "prompt": prompt,
            "text": _whole(loaded, text, text_options.stop or ()),
            "finish_reason": text.finish_reason,
        }
        for prompt, text in zip(asked, texts, strict=True)
    ]
    quiet = "\n".join(str(item["text"]) for item in found)
    output.show(found, lambda: _print_all(found), quiet=quiet)
    _print_accepted(batcher, model_options)


@command
def chat(
    model: ModelArgument,
    system: Annotated[str, typer.Option("--system", help="System message before the first turn.")] = "",
    *,
    model_options: ModelOptions,
    text_options: TextOptions,
    output: Output,
) -> None:
    """Talk to a model in the terminal."""
    loaded = model_options.load(model)
    if not loaded.tokenizer.special.chat_template:
        raise ConfigError(
            "the model has no chat template, so that it cannot take turns",
            where=model,
            fix=f"tokenmill generate {model} 'The beginning of a text'",
        )
    draft = model_options.load_draft(loaded)
    with compile_notice():
        batcher = Batcher(loaded.engine, draft=draft)
    first = [{"role": "system", "content": system}] if system else []
    history: list[dict[str, str]] = list(first)
    print(f"{loaded.name}: {_HELP}", file=sys.stderr)
    while (said := _line()) is not None and said != "/exit":
        if said == "/reset":
            history = list(first)
            continue
        if not said:
            continue
        history.append({"role": "user", "content": said})
        try:
            text = batcher.add(text_options.request(loaded, str(len(history)), history))
        except TokenmillError as error:  # the talk is too long, or a character means nothing
            print(f"error: {error}\n  /reset begins anew", file=sys.stderr)
            history.pop()
            continue
        history.append(
            {"role": "assistant", "content": _answer(batcher, text, loaded, text_options.stop or ())}
        )


def _answer(batcher: Batcher, text: GrowingText, model: LoadedModel, stops: Sequence[str]) -> str:
    """Print an answer while it grows; Ctrl-C ends it."""
    said = ""
    try:
        for piece in _pieces(batcher, text, model, stops):
            print(piece, end="", flush=True)
            said += piece
    except KeyboardInterrupt:
        batcher.cancel(text)
    print()
    return said


def _pieces(batcher: Batcher, text: GrowingText, model: LoadedModel, stops: Sequence[str]) -> Iterator[str]:
    """Pieces of a text as they come."""
    stream = TextStream(model.tokenizer, stops)
    num_given = 0
    while not text.finish_reason:
        batcher.step()
        for token in text.ids[num_given:]:
            yield stream.add(token)
        num_given = len(text.ids)
    yield stream.finish()


def _whole(model: LoadedModel, text: GrowingText, stops: Sequence[str]) -> str:
    stream = TextStream(model.tokenizer, stops)
    for token in text.ids:
        stream.add(token)
    stream.finish()
    return stream.text


def _line() -> str | None:
    """The next line that is typed; None at the end of the input."""
    try:
        return input("> " if sys.stdin.isatty() else "").strip()
    except EOFError:
        return None


def _print_accepted(batcher: Batcher, options: ModelOptions) -> None:
    """Say how often the draft guessed right, if there is one."""
    if options.draft and batcher.num_steps:
        accepted = batcher.num_guessed / batcher.num_steps
        print(f"draft: {accepted:.2f} accepted tokens a step, {1 + accepted:.2f} in all", file=sys.stderr)


def _message(text: str) -> Conversation:
    return [{"role": "user", "content": text}]


def _read_prompts(file: str) -> list[str | Conversation]:
    """Prompts of a file, or the one on standard input.

    Raises:
        InputError: there is none, or a line has none.
    """
    if not file:
        text = "" if sys.stdin.isatty() else sys.stdin.read()
        if not text:
            raise InputError("no prompt", expected="PROMPT, --file FILE, or text on standard input")
        return [text.rstrip("\n")]
    lines = [(number, line) for number, line in enumerate(_lines_of(file), start=1) if line.strip()]
    if not lines:
        raise InputError("no prompt in the file", where=file)
    return [_prompt_of(line, f"{file}:{number}") for number, line in lines]


def _lines_of(file: str) -> list[str]:
    """Lines of a file in any encoding of Unicode; raises InputError."""
    try:
        data = Path(file).read_bytes()
        form = form_of(data[:_HEAD_BYTES])
        return re.split(r"\r\n?|\n", data[form.mark_bytes :].decode(form.encoding))
    except OSError as error:
        raise InputError("the prompts cannot be read", where=file, got=str(error.strerror)) from error
    except UnicodeDecodeError as error:
        raise InputError(
            "prompts that are not Unicode",
            where=f"{file}, byte {error.start}",
            expected="UTF-8 or UTF-16",
            fix="save the file as UTF-8",
        ) from error


def _prompt_of(line: str, where: str) -> str | Conversation:
    if not line.lstrip().startswith("{"):
        return line
    try:
        value: Any = json.loads(line)["prompt"]
        return value if isinstance(value, str) else tuple(map(dict, value))
    except (ValueError, KeyError, TypeError) as error:
        raise InputError(
            "a line without a prompt", where=where, expected='{"prompt": …}', got=line[:80]
        ) from error


def _print_all(found: Sequence[dict[str, Any]]) -> None:
    for item in found:
        prompt = item["prompt"] if isinstance(item["prompt"], str) else item["prompt"][-1]["content"]
        print(f"--- {prompt}\n{item['text']}\n")

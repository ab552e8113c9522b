"""``tokenmill generate``, and the options that it shares with ``chat`` and ``serve``."""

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
from tokenmill.errors import InputError
from tokenmill.inference.batching import Batcher, Draft, SequenceState, TextRequest
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.detokenise import TextStream, stop_condition
from tokenmill.inference.drafts import load_draft
from tokenmill.inference.loading import LoadedModel, load_model
from tokenmill.inference.sampling import SamplingConfig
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


@dataclass(frozen=True, kw_only=True)
class ModelLoadOptions:
    """Options for loading a model."""

    tokenizer: Annotated[str, typer.Option("--tokenizer", metavar="FILE", help="Another tokenizer.")] = ""
    device: Annotated[str, typer.Option("--device", help="cpu or cuda; by default cuda if available.")] = ""
    dtype: Annotated[str, typer.Option("--dtype", help="float32 or bfloat16; by default by device.")] = ""
    weights: Annotated[str, typer.Option("--weights", help="Quantize weights: int8, int4 or nf4.")] = ""
    compile: Annotated[
        bool, typer.Option("--compile", help="Decode by torch.compile, with CUDA graphs on a GPU.")
    ] = False
    cache_tokens: Annotated[
        int,
        typer.Option("--cache-tokens", min=0, help="KV cache size in tokens; by default by device."),
    ] = 0
    threads: Annotated[
        int, typer.Option("--threads", help="CPU threads; by default all, or 1 for a small model.")
    ] = 0
    draft: Annotated[
        str,
        typer.Option(
            "--draft",
            metavar="MODEL",
            help="Speculative decoding: ngram (prompt lookup), a smaller model with the same tokenizer, "
            "or Medusa heads.",
        ),
    ] = ""
    draft_tokens: Annotated[int, typer.Option("--draft-tokens", min=1, help="Maximum draft length.")] = 4
    typical_acceptance: Annotated[
        bool,
        typer.Option(
            "--typical-acceptance",
            help="Accept every Medusa draft token that is likely enough. Not lossless: outputs change.",
        ),
    ] = False

    def load_draft(self, model: LoadedModel) -> Draft | None:
        """The draft for a model, if there is one."""
        if not self.draft and not self.typical_acceptance:
            return None
        return load_draft(self.draft, self.draft_tokens, model, is_typical=self.typical_acceptance)

    def load(self, place: str) -> LoadedModel:
        """Load the model at ``place`` and set the number of CPU threads."""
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

    def make_batcher(self, model: LoadedModel) -> Batcher:
        """Batcher for a model and its draft."""
        draft = self.load_draft(model)
        with compile_notice():
            return Batcher(model.engine, draft=draft)


@dataclass(frozen=True, kw_only=True)
class TextOptions:
    """Sampling and stopping options."""

    max_new_tokens: Annotated[int, typer.Option("--max-new-tokens", min=1, help="Output token limit.")] = 512
    temperature: Annotated[float, typer.Option("--temperature", help="0 takes the likeliest token.")] = 0.0
    top_k: Annotated[int, typer.Option("--top-k", help="Keep the k likeliest tokens; 0: all.")] = 0
    top_p: Annotated[float, typer.Option("--top-p", help="Probability mass of the kept tokens.")] = 1.0
    seed: Annotated[int, typer.Option("--seed", help="Sampling seed.")] = 0
    stop: Annotated[list[str] | None, typer.Option("--stop", help="Stop sequence; repeatable.")] = None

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
            is_over=stop_condition(model.tokenizer, self.stop or ()),
        )


@contextlib.contextmanager
def compile_notice() -> Iterator[None]:
    """Print a notice that kernels are being compiled, if the start of an engine takes long."""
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
        list[str] | None, typer.Argument(metavar="[PROMPT]...", help="Texts to continue; else stdin.")
    ] = None,
    file: Annotated[
        str,
        typer.Option("--file", metavar="FILE", help='Prompts: a line each, or JSON lines with "prompt".'),
    ] = "",
    chat: Annotated[
        bool, typer.Option("--chat", help="Answer prompts by the model's chat template.")
    ] = False,
    *,
    model_options: ModelLoadOptions,
    text_options: TextOptions,
    output: Output,
) -> None:
    """Continue or answer prompts with a model."""
    inputs: list[str | Conversation] = list(prompts or _read_prompts(file))
    if chat:
        inputs = [_message(prompt) if isinstance(prompt, str) else prompt for prompt in inputs]
    loaded = model_options.load(model)
    batcher = model_options.make_batcher(loaded)
    texts = [batcher.add(text_options.request(loaded, str(index), each)) for index, each in enumerate(inputs)]
    if len(texts) == 1 and not (output.json or output.quiet):
        if sys.stdout.isatty() and isinstance(inputs[0], str):
            print(inputs[0], end="", flush=True)
        for piece in stream_text(batcher, texts[0], loaded, text_options.stop or ()):
            print(piece, end="", flush=True)
        print()
        _print_accepted(batcher, model_options)
        return
    while batcher.num_waiting or batcher.num_growing:
        batcher.step()
    results = [
        {
            "prompt": prompt,
            "text": _decode(loaded, text, text_options.stop or ()),
            "finish_reason": text.finish_reason,
        }
        for prompt, text in zip(inputs, texts, strict=True)
    ]
    quiet = "\n".join(str(item["text"]) for item in results)
    output.show(results, lambda: _print_all(results), quiet=quiet)
    _print_accepted(batcher, model_options)


def stream_text(
    batcher: Batcher, text: SequenceState, model: LoadedModel, stops: Sequence[str]
) -> Iterator[str]:
    """Step the batcher and yield pieces of the text as they are generated."""
    stream = TextStream(model.tokenizer, stops)
    num_streamed = 0
    while not text.finish_reason:
        batcher.step()
        for token in text.ids[num_streamed:]:
            yield stream.add(token)
        num_streamed = len(text.ids)
    yield stream.finish()


def _decode(model: LoadedModel, text: SequenceState, stops: Sequence[str]) -> str:
    stream = TextStream(model.tokenizer, stops)
    for token in text.ids:
        stream.add(token)
    stream.finish()
    return stream.text


def _print_accepted(batcher: Batcher, options: ModelLoadOptions) -> None:
    """Print the draft's accepted tokens per step, if there is a draft."""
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


def _print_all(results: Sequence[dict[str, Any]]) -> None:
    for item in results:
        prompt = item["prompt"] if isinstance(item["prompt"], str) else item["prompt"][-1]["content"]
        print(f"--- {prompt}\n{item['text']}\n")

"""``tokenmill chat``."""

import contextlib
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import Annotated

import typer

from tokenmill.cli.command import Output, command
from tokenmill.cli.generate import ModelArgument, ModelLoadOptions, TextOptions, stream_text
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.inference.generation.batching import Batcher, SequenceState
from tokenmill.inference.loading import LoadedModel

_HELP = "/reset starts over, /exit or Ctrl-D ends, Ctrl-C stops an answer"


@command
def chat(
    model: ModelArgument,
    system: Annotated[str, typer.Option("--system", help="System message before the first turn.")] = "",
    *,
    model_options: ModelLoadOptions,
    text_options: TextOptions,
    output: Output,
) -> None:
    """Talk to a model in the terminal."""
    with model_options.open(model, output, max_rows=1) as (loaded, batcher):
        if not loaded.tokenizer.special.chat_template:
            raise ConfigError(
                "the model has no chat template, so it cannot chat",
                where=model,
                fix=f"tokenmill generate {model} 'The beginning of a text'",
            )
        _talk(loaded, batcher, system, text_options)


def _talk(loaded: LoadedModel, batcher: Batcher, system: str, text_options: TextOptions) -> None:
    first = [{"role": "system", "content": system}] if system else []
    history: list[dict[str, str]] = list(first)
    print(f"{loaded.name}: {_HELP}", file=sys.stderr)
    while (line := _read_line()) is not None and line != "/exit":
        if line == "/reset":
            history = list(first)
            continue
        if not line:
            continue
        history.append({"role": "user", "content": line})
        try:
            text = batcher.add(text_options.request(loaded, str(len(history)), history))
        except TokenmillError as error:  # the conversation is too long, or a character cannot be encoded
            print(f"error: {error}\n  /reset starts over", file=sys.stderr)
            history.pop()
            continue
        history.append(
            {"role": "assistant", "content": _answer(batcher, text, loaded, text_options.stop or ())}
        )


def _answer(batcher: Batcher, text: SequenceState, model: LoadedModel, stops: Sequence[str]) -> str:
    """Stream an answer to stdout and return it; Ctrl-C stops it."""
    answer = ""
    with _deferred_interrupt() as interrupted:
        for piece in stream_text(batcher, text, model, stops):
            print(piece, end="", flush=True)
            answer += piece
            if interrupted.is_set():
                batcher.cancel(text)
                break
    print()
    return answer


@contextlib.contextmanager
def _deferred_interrupt() -> Iterator[threading.Event]:
    """Let the first Ctrl-C set an event: within a step it would leave the other ranks in a collective."""
    interrupted = threading.Event()
    if threading.current_thread() is not threading.main_thread():  # which alone gets signals
        yield interrupted
        return

    def note(*_: object) -> None:
        interrupted.set()
        signal.signal(signal.SIGINT, before)

    before = signal.signal(signal.SIGINT, note)
    try:
        yield interrupted
    finally:
        signal.signal(signal.SIGINT, before)


def _read_line() -> str | None:
    """The next line that is typed; None at the end of the input."""
    try:
        return input("> " if sys.stdin.isatty() else "").strip()
    except EOFError:
        return None

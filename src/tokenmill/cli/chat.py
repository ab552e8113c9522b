"""``tokenmill chat``."""

import sys
from collections.abc import Sequence
from typing import Annotated

import typer

from tokenmill.cli.command import Output, command
from tokenmill.cli.generate import ModelArgument, ModelLoadOptions, TextOptions, stream_text
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.inference.batching import Batcher, SequenceState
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
    loaded = model_options.load(model)
    if not loaded.tokenizer.special.chat_template:
        raise ConfigError(
            "the model has no chat template, so it cannot chat",
            where=model,
            fix=f"tokenmill generate {model} 'The beginning of a text'",
        )
    batcher = model_options.make_batcher(loaded)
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
    try:
        for piece in stream_text(batcher, text, model, stops):
            print(piece, end="", flush=True)
            answer += piece
    except KeyboardInterrupt:
        batcher.cancel(text)
    print()
    return answer


def _read_line() -> str | None:
    """The next line that is typed; None at the end of the input."""
    try:
        return input("> " if sys.stdin.isatty() else "").strip()
    except EOFError:
        return None

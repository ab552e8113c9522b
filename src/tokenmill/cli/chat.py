"""``tokenmill chat``."""

import contextlib
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import Annotated

import typer

from tokenmill.cli.command import Output, command
from tokenmill.cli.generate import ModelArgument, ModelLoadOptions, TemplateOption, TextOptions, stream_text
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.inference.api.sampling_defaults import read_sampling_defaults
from tokenmill.inference.generation.batching import Batcher, SequenceState
from tokenmill.inference.loading import LoadedModel
from tokenmill.tokens.chat.messages import Chat, Message, template_options
from tokenmill.tokens.chat.parsing import reply_parser

__all__: list[str] = []

_HELP = "/reset starts over, /exit or Ctrl-D ends, Ctrl-C stops an answer"


@command
def chat(
    model: ModelArgument,
    system: Annotated[str, typer.Option("--system", help="System message before the first turn.")] = "",
    *,
    chat_template_kwargs: TemplateOption = "",
    model_options: ModelLoadOptions,
    text_options: TextOptions,
    output: Output,
) -> None:
    """Talk to a model in the terminal; its reasoning goes to stderr."""
    first = Chat((Message("system", system),) if system else (), (), template_options(chat_template_kwargs))
    with model_options.open(model, output, max_rows=1) as (loaded, batcher):
        if not loaded.tokenizer.special.chat_template:
            raise ConfigError(
                "the model has no chat template, so it cannot chat",
                where=model,
                fix=f"tokenmill generate {model} 'The beginning of a text'",
            )
        defaults = read_sampling_defaults(loaded.generation_config)
        if (line := defaults.describe()) and not output.quiet:
            print(line, file=sys.stderr)
        _talk(loaded, batcher, first, text_options.with_defaults(defaults))


def _talk(loaded: LoadedModel, batcher: Batcher, first: Chat, text_options: TextOptions) -> None:
    history = first
    print(f"{loaded.name}: {_HELP}", file=sys.stderr)
    while (line := _read_line()) is not None and line != "/exit":
        if line == "/reset":
            history = first
            continue
        if not line:
            continue
        asked = history.then(Message("user", line))
        try:
            text = batcher.add(text_options.request(loaded, str(len(asked.messages)), asked))
        except TokenmillError as error:  # the conversation is too long, or a character cannot be encoded
            print(f"error: {error}\n  /reset starts over", file=sys.stderr)
            continue
        history = asked.then(_answer(batcher, text, loaded, text_options.stop or ()))


def _answer(batcher: Batcher, text: SequenceState, model: LoadedModel, stops: Sequence[str]) -> Message:
    """Stream an answer and return it; Ctrl-C stops it."""
    parser, is_reasoning = reply_parser(model.tokenizer, text.request.ids), False
    with _deferred_interrupt() as interrupted:
        for piece in stream_text(batcher, text, model, stops):
            is_reasoning = _show(parser.add(piece), is_reasoning=is_reasoning)
            if interrupted.is_set():
                batcher.cancel(text)
                break
    _show(parser.finish(), is_reasoning=is_reasoning)
    print()
    if parser.is_reasoning and text.finish_reason == "length":
        print("the reasoning has not ended: raise --max-new-tokens", file=sys.stderr)
    return parser.reply.message


def _show(news: Message, *, is_reasoning: bool) -> bool:
    """Print reasoning dimmed to stderr, and content to stdout; returns whether reasoning came last."""
    if news.reasoning:
        typer.secho(news.reasoning, err=True, nl=False, dim=True)
    is_reasoning = is_reasoning or bool(news.reasoning)
    if news.content and is_reasoning:
        print("\n", file=sys.stderr, flush=True)
    print(news.content, end="", flush=True)
    return is_reasoning and not news.content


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

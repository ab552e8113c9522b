"""``tokenmill chat``."""

import contextlib
import sys
from typing import Annotated

import typer

from tokenmill.api.model import Model, deferred_interrupt
from tokenmill.api.model_options import ModelLoadOptions, TextOptions
from tokenmill.cli.command import Output, command
from tokenmill.cli.generate import ModelArgument, TemplateOption
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.inference.api.sampling_defaults import read_sampling_defaults
from tokenmill.inference.generation.batching import SequenceState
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
        _talk(Model(loaded, batcher), first, text_options.with_defaults(defaults))


def _talk(model: Model, first: Chat, text_options: TextOptions) -> None:
    history = first
    print(f"{model.name}: {_HELP}", file=sys.stderr)
    while (line := _read_line()) is not None and line != "/exit":
        if line == "/reset":
            history = first
            continue
        if not line:
            continue
        asked = history.then(Message("user", line))
        try:
            text = model.submit(asked, text_options, name=str(len(asked.messages)))
        except TokenmillError as error:  # the conversation is too long, or a character cannot be encoded
            print(f"error: {error}\n  /reset starts over", file=sys.stderr)
            continue
        history = asked.then(_answer(model, text, text_options))


def _answer(model: Model, text: SequenceState, text_options: TextOptions) -> Message:
    """Stream an answer and return it; Ctrl-C stops it."""
    parser, is_reasoning = reply_parser(model.tokenizer, text.request.ids), False
    with deferred_interrupt() as interrupted, contextlib.closing(model.follow(text, text_options)) as pieces:
        for piece in pieces:
            is_reasoning = _show(parser.add(piece), is_reasoning=is_reasoning)
            if interrupted.is_set():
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


def _read_line() -> str | None:
    """The next line that is typed; None at the end of the input."""
    try:
        return input("> " if sys.stdin.isatty() else "").strip()
    except EOFError:
        return None

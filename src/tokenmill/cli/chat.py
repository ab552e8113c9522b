"""``tokenmill chat``: load a model and talk to it in the terminal.

In a terminal, input goes through the line editor and the slash commands of ``cli.conversation``. If stdin is
a pipe, each line is one message.
"""

import contextlib
import itertools
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated

import typer

from tokenmill.api.model_options import ModelLoadOptions, TextOptions
from tokenmill.api.options import Output
from tokenmill.cli.command import command
from tokenmill.cli.conversation.screen import print_note
from tokenmill.cli.generate import (
    ModelArgument,
    NoTrainedPromptOption,
    TemplateOption,
    importing_engine,
    print_accepted,
)
from tokenmill.errors import ConfigError, GangError, TokenmillError
from tokenmill.inference.api.sampling_defaults import read_sampling_defaults
from tokenmill.inference.trained_prompt import PromptChoice
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.messages import Chat

if TYPE_CHECKING:  # imports that need an extra are inside the functions, so that --help works without it
    from tokenmill.cli.conversation.session import ChatSession


@dataclass(frozen=True, kw_only=True)
class ChatOptions(TextOptions):
    """The options of ``tokenmill chat`` that control how answers are generated."""

    no_trained_prompt: NoTrainedPromptOption = False


@command
def chat(
    model: ModelArgument,
    system: Annotated[
        str | None,
        typer.Option(
            "--system",
            metavar="TEXT",
            help='Use this system prompt, or "" for none. The default is the prompt that the model was '
            "trained with.",
        ),
    ] = None,
    *,
    chat_template_kwargs: TemplateOption = "",
    no_history: Annotated[
        bool, typer.Option("--no-history", help="Do not read or save the history of what you type.")
    ] = False,
    model_options: ModelLoadOptions,
    text_options: ChatOptions,
    output: Output,
) -> None:
    """Talk to a model in the terminal.

    Type /help to list the commands. If the input is a pipe, each line is one message.
    """
    with importing_engine(output):
        from tokenmill.api.model import Model
        from tokenmill.cli.conversation.session import ChatSession

    # The session saves its options, so it gets only the generation options.
    generation_options = dict(vars(text_options))
    no_trained_prompt = generation_options.pop("no_trained_prompt")
    prompt = PromptChoice.from_flags(system, chat_template_kwargs, no_trained_prompt=no_trained_prompt)
    with model_options.open(model, output, max_rows=1, prompt=prompt) as (loaded, batcher):
        if not loaded.tokenizer.special.chat_template:
            raise ConfigError(
                "the model has no chat template, so it cannot chat",
                where=model,
                fix=f"tokenmill generate {model} 'The beginning of a text'",
            )
        defaults = read_sampling_defaults(loaded.generation_config)
        defaults_note = defaults.describe()
        if defaults_note and not output.quiet:
            print(defaults_note, file=sys.stderr)
        # Move the tokenizer's prompt defaults into the conversation, where /set can change them and /save
        # writes them.
        initial_chat = loaded.tokenizer.prompt_defaults.apply(Chat(()))
        without_defaults = replace(loaded, tokenizer=loaded.tokenizer.with_prompt_defaults(PromptDefaults()))
        session = ChatSession(
            model=Model(without_defaults, batcher),
            chat=initial_chat,
            options=TextOptions(**generation_options).with_defaults(defaults),
            context_tokens=batcher.max_tokens,
            is_interactive=sys.stdin.isatty() and (sys.stdout.isatty() or sys.stderr.isatty()),
            is_quiet=output.quiet,
        )
        if session.is_interactive:
            _talk(session, keeps_history=not no_history)
        else:
            _answer_lines(session)
        if not output.quiet:
            print_accepted(batcher, model_options)


def _talk(session: "ChatSession", *, keeps_history: bool) -> None:
    """Run the interactive conversation until the user ends it."""
    from tokenmill.cli.conversation.editor import open_editor

    print_note(f"{session.model.name}: /help lists commands and keys, Ctrl-D exits")
    with open_editor(keeps_history=keeps_history) as read, contextlib.suppress(EOFError):
        while True:
            _take_turn(session, read)


def _take_turn(session: "ChatSession", read: Callable[[], str]) -> None:
    """Read and handle one user input, keeping the conversation after an error or Ctrl-C."""
    from tokenmill.cli.conversation.commands import handle_input

    try:
        print_note("")
        handle_input(session, read())
    except GangError:
        raise
    except TokenmillError as error:
        print_note(f"error: {error}")
    except KeyboardInterrupt:
        # With tensor parallelism, Ctrl-C may have interrupted a step in which other ranks are still waiting.
        if session.model.engine.config.tp > 1:
            raise
        print_note("\n[stopped]")


def _answer_lines(session: "ChatSession") -> None:
    """Answer each line of stdin as a message.

    Piped lines are data, so only ``/reset`` and ``/exit`` are treated as commands.
    """
    print_note(f"{session.model.name}: each line is a message; /reset starts over, /exit quits")
    for line in itertools.takewhile(lambda line: line != "/exit", map(str.strip, sys.stdin)):
        if line == "/reset":
            session.reset()
        elif line:
            try:
                pending = session.submit(line)
            except TokenmillError as error:  # the context is full, or a character cannot be encoded
                print_note(f"error: {error}\n  /reset starts over")
            else:
                session.answer(*pending)

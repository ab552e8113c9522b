"""A conversation with a model: its messages and options, and the generation of the next answer."""

import bisect
import contextlib
import time
from dataclasses import dataclass, replace

from tokenmill.api.model import Model, deferred_interrupt
from tokenmill.api.model_options import TextOptions
from tokenmill.cli.conversation.screen import AnswerPrinter, print_note
from tokenmill.errors import ContextLengthError, InputError
from tokenmill.inference.generation.sequences import SequenceState
from tokenmill.run_folder.reporting.units import counted
from tokenmill.tokens.chat.messages import Chat, Message
from tokenmill.tokens.chat.parsing import reply_parser
from tokenmill.tokens.prompts import prompt_ids

_MAX_RESERVED_SHARE = 0.25
"""The largest share of the context that is reserved for the answer when old messages are dropped."""


@dataclass(kw_only=True)
class ChatSession:
    """The state of ``tokenmill chat``."""

    model: Model
    chat: Chat
    options: TextOptions
    context_tokens: int
    """Maximum length of prompt and answer together."""
    is_interactive: bool = False
    """Whether a person is typing. If not, a full context is an error, since a script reads no notes."""
    is_quiet: bool = False
    file: str = ""
    """The file that this conversation was last saved to or loaded from."""
    _num_retries: int = 0

    @property
    def system(self) -> str:
        """The system prompt; empty if there is none."""
        return "".join(message.content for message in self.chat.messages[:1] if message.role == "system")

    def set_system(self, text: str) -> None:
        """Replace the system prompt; an empty text removes it."""
        messages = self.chat.messages
        other_messages = messages[1:] if messages and messages[0].role == "system" else messages
        self.chat = replace(
            self.chat, messages=(Message("system", text), *other_messages) if text else other_messages
        )

    def reset(self) -> None:
        """Begin a new conversation with the same system prompt and options."""
        self.chat = self.chat.first(1 if self.system else 0)
        self.file = ""

    def submit(self, text: str) -> tuple[Chat, SequenceState]:
        """Queue a user message for generation, and return the arguments for ``answer``.

        The session's conversation does not change until ``answer`` is called.
        """
        chat_with_question = self.chat.then(Message("user", text))
        prompt = self._fit_into_context(chat_with_question) if self.is_interactive else chat_with_question
        return chat_with_question, self.model.submit(
            prompt, self.options, name=str(len(chat_with_question.messages))
        )

    def retry(self) -> None:
        """Replace the last answer by a new sample."""
        chat_with_question = self.chat.first(self._find_last_question() + 1)
        self._num_retries += 1
        # The random numbers of a request depend on its name.
        self.answer(
            chat_with_question,
            self.model.submit(
                self._fit_into_context(chat_with_question), self.options, f"retry {self._num_retries}"
            ),
        )

    def undo(self) -> None:
        """Remove the last message and its answer."""
        self.chat = self.chat.first(self._find_last_question())

    def _find_last_question(self) -> int:
        questions = _find_questions(self.chat)
        if not questions:
            raise InputError("the conversation has no message yet", fix="send a message first")
        return questions[-1]

    def answer(self, asked: Chat, sequence: SequenceState) -> None:
        """Generate an answer, print it, and add it to the conversation. Ctrl-C stops the generation.

        ``asked`` is the conversation up to and including the question.
        """
        parser = reply_parser(self.model.tokenizer, sequence.request.ids)
        printer = AnswerPrinter()
        arrival_times: dict[int, float] = {}  # by the number of generated tokens
        pieces = self.model.follow(sequence, self.options)
        with deferred_interrupt() as interrupted, contextlib.closing(pieces):
            for piece in pieces:
                if sequence.ids:
                    arrival_times.setdefault(len(sequence.ids), time.perf_counter())
                printer.add(parser.add(piece))
                if interrupted.is_set():
                    break
        printer.add(parser.finish())
        printer.finish()
        self.chat = asked.then(parser.reply.message)
        if sequence.finish_reason == "length":
            print_note(self._describe_truncation(sequence, is_reasoning=parser.is_reasoning))
        elif interrupted.is_set():
            print_note("[stopped]")
        if self.is_interactive and not self.is_quiet:
            context_usage = f"context {sequence.num_tokens:,} of {self.context_tokens:,}"
            print_note(f"{_describe_speed(arrival_times)}, {context_usage}", is_dim=True)

    def _fit_into_context(self, asked: Chat) -> Chat:
        """Return the conversation without as many of its oldest turns as must go to leave room for an answer.

        Raises:
            ContextLengthError: the last message is too long even alone.
        """
        question_indices = _find_questions(asked)
        first_question = question_indices[0]

        def keep_from(index: int) -> Chat:
            # The messages before the first question, such as the system prompt, are always kept.
            return asked.first(first_question).then(*asked.messages[index:])

        def count_free_tokens(index: int) -> int:
            return self.context_tokens - len(prompt_ids(self.model.tokenizer, keep_from(index)))

        reserved_tokens = min(self.options.max_new_tokens, int(self.context_tokens * _MAX_RESERVED_SHARE))
        if count_free_tokens(first_question) >= reserved_tokens:
            return asked

        # Find the earliest question from which on enough tokens are free, or else take the last question.
        position = bisect.bisect_left(
            question_indices, reserved_tokens, hi=len(question_indices) - 1, key=count_free_tokens
        )
        first_kept = question_indices[position]
        num_free = count_free_tokens(first_kept)
        if num_free < 1:
            raise ContextLengthError(
                "the message does not fit into the context, and was not sent",
                expected=f"at most {self.context_tokens - 1:,} tokens, with template and system prompt",
                got=f"{self.context_tokens - num_free:,} tokens",
                fix="press Up to recall the message, and shorten it",
            )
        if first_kept > first_question:
            dropped = counted(first_kept - first_question, "message")
            print_note(f"[the context is full: the model no longer sees the first {dropped}]")
        return keep_from(first_kept)

    def _describe_truncation(self, sequence: SequenceState, *, is_reasoning: bool) -> str:
        limit = self.options.max_new_tokens
        what = "truncated during reasoning" if is_reasoning else "truncated"
        if sequence.num_tokens >= self.context_tokens:
            return f"[{what}, since the context of {self.context_tokens:,} tokens is full; /reset empties it]"
        fix = f"/set max_new_tokens {2 * limit}, then /retry" if self.is_interactive else "raise this limit"
        return f"[{what} at --max-new-tokens {limit}; {fix}]"


def _find_questions(chat: Chat) -> list[int]:
    """Return the indices of the user's messages."""
    return [index for index, message in enumerate(chat.messages) if message.role == "user"]


def _describe_speed(arrivals: dict[int, float]) -> str:
    """Describe an answer's length and decoding speed, given the time at which it reached each length.

    >>> _describe_speed({1: 7.0, 4: 7.5, 21: 9.0}), _describe_speed({1: 7.0}), _describe_speed({})
    ('21 tokens, 10.0 tokens/s', '1 token', '0 tokens')
    """
    first = min(arrivals, default=0)
    last = max(arrivals, default=0)
    if first == last:
        return counted(last, "token")
    return f"{counted(last, 'token')}, {(last - first) / (arrivals[last] - arrivals[first]):.1f} tokens/s"

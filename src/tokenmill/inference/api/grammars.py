"""Structured outputs with llguidance: a JSON schema, a regular expression, choices, or tool calls.

The server and batch jobs compile a request's ``OutputConstraint`` into one matcher per sequence. Before each
token is sampled, the matcher gives the mask of the tokens that keep the text valid.
"""

import json
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from tokenmill.errors import InputError, MissingExtraError
from tokenmill.inference.api.grammar_trial import trial_problem
from tokenmill.inference.generation.detokenise import TextStream
from tokenmill.tokens.chat.parsing import ReplyParser
from tokenmill.tokens.tokenizer import Tokenizer

Mask = npt.NDArray[np.bool_]
Kind = Literal["json_schema", "regex", "choice", "tools"]
_MAX_COPY_SECONDS = 0.4
"""CPU time limit for copying a matcher for the sequences of one request."""
_SPACE = r"[ \n\t]{0,20}"
"""Pattern of the white space allowed in JSON. Without a limit, some models generate nothing else."""


@dataclass(frozen=True, kw_only=True)
class OutputConstraint:
    """Constraint on the generated text."""

    kind: Kind
    value: Any
    """The definition of the constraint, which depends on ``kind``.

    It is a JSON schema, a regular expression in the syntax of Rust's regex crate, a list of strings, or for
    tools a grammar in llguidance's Lark syntax.
    """
    reasoning: Callable[[], ReplyParser] | None = None
    """For a reply that starts with reasoning, a factory of parsers that detect the reasoning's end.

    The constraint applies only after that point.
    """


class ConstraintMatcher:
    """Computes the allowed next tokens of one sequence.

    It wraps an ``llguidance.LLMatcher`` that has not consumed any tokens yet.
    """

    def __init__(self, matcher: Any) -> None:
        self._matcher = matcher
        self._num_read = 0

    def __call__(self, ids: Sequence[int]) -> Mask:
        """Return the mask [V] of the tokens that may follow ``ids``, the tokens generated so far."""
        self._matcher.consume_tokens(list(ids[self._num_read :]))
        self._num_read = len(ids)
        return np.frombuffer(self._matcher.compute_logit_bias(), dtype=np.uint8) > 0

    @property
    def problem(self) -> str:
        """The error that ended generation early because the constraint is too complex, or empty."""
        return _short_error(self._matcher.get_error()) if self._matcher.is_error() else ""


class _AfterReasoning(ConstraintMatcher):
    """A matcher that applies its constraint only after the model's reasoning has ended.

    Until then, it allows the tokens in the mask ``free``.
    """

    def __init__(self, matcher: Any, parser: ReplyParser, stream: TextStream, free: Mask) -> None:
        super().__init__(matcher)
        self._parser = parser
        self._stream = stream
        self._free = free

    def __call__(self, ids: Sequence[int]) -> Mask:
        while self._parser.is_reasoning and self._num_read < len(ids):
            self._parser.add(self._stream.add(ids[self._num_read]))
            self._num_read += 1
        return self._free if self._parser.is_reasoning else super().__call__(ids)


class Grammars:
    """Compiles constraints for one model's tokenizer and vocabulary size."""

    def __init__(self, tokenizer: Tokenizer, vocab_size: int) -> None:
        self._tokenizer = tokenizer
        self._vocab_size = vocab_size

    @cached_property
    def _vocabulary(self) -> Any:
        """The vocabulary in llguidance's form. It is cached, because building it takes about a second."""
        stop_ids = [*self._tokenizer.special.stop_ids]
        data = self._tokenizer.backend().to_str()
        return _llguidance().LLTokenizer(data, n_vocab=self._vocab_size, eos_token=stop_ids)

    def matchers(self, rule: OutputConstraint, count: int) -> list[ConstraintMatcher]:
        """Compile a constraint, and return an independent matcher for each of ``count`` sequences.

        Raises:
            InputError: the constraint is invalid, unsatisfiable or too complex.
            MissingExtraError: llguidance is not installed.
        """
        grammar = _grammar(rule)
        if problem := trial_problem(grammar):
            raise _constraint_error(rule, problem)
        first_matcher = _llguidance().LLMatcher(self._vocabulary, grammar, log_level=0)
        if first_matcher.is_error():
            raise _constraint_error(rule, _short_error(first_matcher.get_error()))
        first_matcher.compute_logit_bias()
        if first_matcher.is_stopped() and not first_matcher.is_accepting():
            raise _constraint_error(rule, "no first token satisfies it")
        if rule.reasoning is None:
            return [ConstraintMatcher(matcher) for matcher in _copies(first_matcher, count, rule)]
        # During reasoning, every token is allowed except those that would end the reply.
        free = np.isin(np.arange(self._vocab_size), self._tokenizer.special.stop_ids, invert=True)
        return [
            _AfterReasoning(matcher, rule.reasoning(), TextStream(self._tokenizer), free)
            for matcher in _copies(first_matcher, count, rule)
        ]


def _copies(matcher: Any, count: int, rule: OutputConstraint) -> list[Any]:
    """Return ``count`` matchers: the given one and copies of it.

    llguidance does not report a matcher's size, so a limit on CPU time bounds the memory of the copies.
    """
    copies = [matcher]
    deadline = time.thread_time() + _MAX_COPY_SECONDS
    while len(copies) < count:
        if time.thread_time() > deadline:
            raise _constraint_error(rule, f"it is too large for {count:,} completions in one request")
        copies.append(matcher.deep_copy())
    return copies[:count]


def lark_text(text: str, added: Mapping[str, int]) -> str:
    """Return the Lark expression that matches exactly ``text``.

    ``added`` maps the tokenizer's added tokens to their ids. Added tokens that start with ``<`` or ``[`` are
    matched by id, not by their characters.
    """
    present = sorted((token for token in added if token.strip() and token in text), key=len, reverse=True)
    # Other added tokens are ordinary words, which may occur inside a tool's name.
    present = [token for token in present if token[0] in "<["]
    # Split the text at those tokens, and keep them as pieces. The pattern (?!) matches nothing.
    pieces = re.split(f"({'|'.join(map(re.escape, present)) or '(?!)'})", text)
    return " ".join(
        f"<[{added[piece]}]>" if piece in present else json.dumps(piece, ensure_ascii=False)
        for piece in pieces
        if piece
    )


def lark_json(schema: Any) -> str:
    """Return the Lark expression that matches a JSON schema.

    Raises:
        InputError: ``schema`` is neither a JSON object nor the text of one.
    """
    try:
        schema_object = {**(json.loads(schema) if isinstance(schema, str) else schema)}
    except (ValueError, TypeError) as error:
        raise _constraint_error(OutputConstraint(kind="json_schema", value=schema), str(error)) from error
    return f"%json {json.dumps({**schema_object, 'x-guidance': {'whitespace_pattern': _SPACE}})}"


def _grammar(rule: OutputConstraint) -> str:
    """Translate a constraint into an llguidance grammar."""
    package = _llguidance()
    value = rule.value
    if rule.kind == "json_schema":
        schema = value if isinstance(value, str) else json.dumps(value)
        try:
            grammar = package.LLMatcher.grammar_from_json_schema(schema, {"whitespace_pattern": _SPACE})
        except ValueError as error:
            raise _constraint_error(rule, str(error)) from error
    elif rule.kind == "tools":
        grammar = package.LLMatcher.grammar_from_lark(value)
    elif rule.kind == "regex" and isinstance(value, str):
        grammar = package.LLMatcher.grammar_from_regex(value)
    elif (
        rule.kind == "choice"
        and isinstance(value, list)
        and value
        and all(isinstance(choice, str) for choice in value)
    ):
        grammar = package.grammar_from("choice", json.dumps(value))
    else:
        raise _constraint_error(rule, f"{str(value)[:100]} is not a {rule.kind}")
    return str(grammar)


def _constraint_error(rule: OutputConstraint, reason: str) -> InputError:
    return InputError(
        "no text can be generated under this constraint",
        where=rule.kind,
        got=reason,
        fix="change the constraint, or send the request without it",
    )


def _short_error(error: str) -> str:
    """Shorten an llguidance error by cutting off the dump of its parser state."""
    return error.partition("<state>")[0].strip()[:300]


def _llguidance() -> Any:
    try:
        import llguidance
    except ImportError as error:
        raise MissingExtraError.of("llguidance", "structured", "structured outputs") from error
    return llguidance

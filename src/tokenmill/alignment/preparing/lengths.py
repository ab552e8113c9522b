"""Let the length limit of examples follow the rows, up to the model's context (``max_tokens: auto``).

    rows of 300 to 5,000 tokens, a context of 8,192 ──▶ all rows are kept, and the limit is 5,000

The rows are encoded with the context as their limit, less the tokens of an answer that will be sampled.
``RowLengths`` measures them meanwhile, and is stored in the header of each shard's held-out file. Later jobs
plan their memory for its ``max_tokens``.
"""

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from tokenmill.alignment.examples import Example, Kind, read_shared_origin
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.tokens.chat.row_formats import MAX_MESSAGES

MAX_LENGTH_OPTION = "--max-length "
"""The text that a user types before a number to choose the limit."""
MAX_DROPPED_SHARE = 0.05
"""Share of the rows that may be dropped as too long, unless the user has chosen the limit."""
USUAL_TOKENS: Mapping[Kind, int] = {
    "conversations": 2048,
    "preferences": 1024,
    "labelled": 1024,
    "prompts": 512,
}
"""The limit if all rows are shorter, so that short rows shorten neither packed sequences nor validations."""


@dataclass(kw_only=True)
class RowLengths:
    """The lengths of the rows of one shard, or of a whole job."""

    kind: Kind
    context_tokens: int
    """The model's context, or 0 if it is unknown."""
    reserved_tokens: int = 0
    """Tokens of the context that a prompt must leave for its sampled answer."""
    longest_tokens: int = 0
    """Tokens of the longest prompt plus one answer that is kept."""
    num_kept: int = 0
    num_too_long: int = 0

    @classmethod
    def read(cls, pieces: Sequence[Piece]) -> Self | None:
        """Read the lengths of all shards of an input ``examples``, or return None if their limit was set."""
        shards = [cls(**fields) for fields in read_shared_origin(pieces).get("lengths", ())]
        if not shards:
            return None
        return cls(
            kind=shards[0].kind,
            context_tokens=shards[0].context_tokens,
            reserved_tokens=shards[0].reserved_tokens,
            longest_tokens=max(shard.longest_tokens for shard in shards),
            num_kept=sum(shard.num_kept for shard in shards),
            num_too_long=sum(shard.num_too_long for shard in shards),
        )

    @property
    def allowed_tokens(self) -> int:
        """The length beyond which a row is dropped or truncated."""
        if self.context_tokens > self.reserved_tokens:
            return self.context_tokens - self.reserved_tokens
        # No prompt would be short enough, so the sampler decides whether the model can go beyond its context.
        return self.context_tokens or sys.maxsize

    @property
    def max_tokens(self) -> int:
        """The limit that later jobs plan for."""
        return min(max(self.longest_tokens, USUAL_TOKENS[self.kind]), self.allowed_tokens)

    @property
    def has_long_rows(self) -> bool:
        """Whether the rows have raised the limit above the usual one."""
        return self.longest_tokens > USUAL_TOKENS[self.kind]

    def add(self, examples: Iterable[Example]) -> None:
        """Count a row that is kept, given its examples."""
        self.num_kept += 1
        for example in examples:
            self.longest_tokens = max(self.longest_tokens, example.longest_tokens)

    def check_dropped(self, key_prefix: str = "") -> None:
        """Raise InputError if so many rows were too long that the rest may not represent the data.

        ``key_prefix`` precedes the options of the job that prepares the examples, in the error's fix.
        """
        num_rows = self.num_kept + self.num_too_long
        if self.num_too_long <= MAX_DROPPED_SHARE * num_rows:
            return
        limit = self.allowed_tokens if self.context_tokens else self.max_tokens
        where = f"a context of {self.context_tokens or limit:,} tokens"
        more_space = "use a model with a longer context"
        if limit < self.context_tokens:
            where += f", of which the answer may take {self.reserved_tokens:,}"
            more_space = f"lower --max-new-tokens; or {more_space}"
        cut = f"max_prompt_tokens={limit}" if self.kind == "prompts" else "truncation=keep_start"
        raise InputError(
            "too many rows are too long, and would be left out of the training",
            where=f"{where}, and at most {MAX_MESSAGES:,} messages",
            expected=f"at most {MAX_DROPPED_SHARE:.0%} of {num_rows:,} rows",
            got=f"{self.num_too_long:,}",
            fix=f"continue without these rows: --max-length {limit}; or cut them: "
            f"--set {key_prefix}{cut}; or {more_space}",
        )

    def check_answer_space(self, max_new_tokens: int) -> None:
        """Raise InputError if the prompts were kept for shorter answers, and one leaves too few tokens."""
        free_tokens = self.context_tokens - self.longest_tokens
        if self.kind == "prompts" and free_tokens < max_new_tokens < self.context_tokens:
            raise InputError(
                "the longest prompt and its answer would exceed the model's context",
                where=f"a context of {self.context_tokens:,} tokens",
                expected=f"answers of at most {free_tokens:,} tokens",
                got=f"max_new_tokens {max_new_tokens:,}",
                fix=f"--max-new-tokens {free_tokens}; or train from the start without the long prompts: "
                f"--max-length {self.context_tokens - max_new_tokens}",
            )


def read_context(pieces: Sequence[Piece]) -> int:
    """Return the context length of the model in an input, or 0 if it is unknown."""
    from tokenmill.models.stored import find_model, read_model  # deferred: it imports all model families

    model = find_model({piece.name: piece.url for piece in pieces})
    if model is None:
        return 0
    summary = read_model(model)
    return choose_context(summary.sizes, summary.seq_len)


def choose_context(sizes: Mapping[str, Any], seq_len: int) -> int:
    """Return a model's number of learned positions, or else ``seq_len``, the length it was trained with."""
    return int(sizes.get("learned_positions") or seq_len)

"""A job that measures the held-out loss of n-gram models, as a baseline for a language model.

The inputs ``tokens`` and ``heldout`` are token shards. The optional input ``metrics`` comes from a training
job. With it, the report also shows the trained model's loss on the same tokens, and its loss before and after
the bigram initialization. The output is ``baseline/baseline.json``.

The models are interpolated Kneser-Ney with one discount (Chen and Goodman 1998, section 3). N-grams are
identified by 64-bit hashes.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.operations.results import UNTRAINED_ROW
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.tokens.shards import TokenShard, check_tokenizer, open_shards

_Ids = NDArray[np.uint64]
_DISCOUNT = 0.8
"""The absolute discount that Kneser-Ney subtracts from the count of each n-gram."""
# The multiplier and the shift of the hash function.
_MIX = np.uint64(0x9E3779B97F4A7C15)
_SHIFT = np.uint64(31)
_MAX_ORDER = 8
_STAGES = {"untrained": UNTRAINED_ROW, "bigram_init": "after bigram initialization, step 0"}
"""Table row labels for the held-out losses that the trainer measures before its first step."""
_NAMES = {1: "unigram", 2: "bigram", 3: "trigram"}


@dataclass(frozen=True, kw_only=True)
class NgramConfig:
    """Options of the n-gram baselines."""

    orders: tuple[int, ...] = (1, 2, 4)
    """The n of each n-gram model."""
    max_tokens: int = 20_000_000
    """Maximum number of training tokens to count, taken from the start of every shard.

    Each token needs 130 bytes of memory.
    """

    def __post_init__(self) -> None:
        if not self.orders:
            raise ConfigError("no n-gram order is given", where="orders", expected="a list such as [1, 2]")
        check_range(self, "orders", at_least=1, at_most=_MAX_ORDER)
        check_range(self, "max_tokens", at_least=2)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for counting few tokens."""
        return replace(self, max_tokens=min(self.max_tokens, 100_000))


def _workload(config: NgramConfig) -> Workload:
    """Return the job's estimated workload, assuming that a token takes two bytes in a shard."""
    return Workload(
        over="tokens",
        seconds_per_gb=1200,
        max_read_bytes=2 * config.max_tokens,
        memory_per_byte=65,
        outputs={"baseline": 0},
    )


@workload(_workload)
@role("analysis")
@ports(lambda _: Ports(needs=("tokens", "heldout"), takes=("metrics",), gives=("baseline",)))
def run(config: NgramConfig, task: Task) -> None:
    """Measure the held-out loss of n-gram models. The job runs as one shard (``mode: whole``).

    Raises:
        InputError: there are no tokens to count.
        ConfigError: the shards are of several tokenizers.
    """
    train_shards, heldout = (
        open_shards([piece.url for piece in task.inputs(name)]) for name in ("tokens", "heldout")
    )
    check_tokenizer([*train_shards, *heldout])
    train_ids = _read_ids(train_shards, config.max_tokens)
    heldout_ids = _read_ids(heldout, config.max_tokens)
    if not len(train_ids):
        raise InputError("there are no tokens to count", where="tokens", fix="pass non-empty token shards")
    if len(heldout_ids) < 2:
        task.log.warning("no tokens are held out, so the n-gram baseline cannot be computed")
        return
    last_record = _last_record(task)
    # Score the same tokens as the trainer did, unless the held-out text was cut to `max_tokens`.
    if len(heldout_ids) < config.max_tokens:
        positions = _measured_positions(len(heldout_ids), last_record)
    else:
        positions = np.arange(1, len(heldout_ids))
    losses = {
        _NAMES.get(order, f"{order}-gram"): float(token_losses[positions].mean())
        for order, token_losses in ngram_losses(
            train_ids, heldout_ids, train_shards[0].vocab_size, config.orders
        )
    }
    losses |= {_STAGES[stage]: loss for stage, loss in last_record.get("heldout_loss_before", {}).items()}
    if last_record.get("heldout_loss") is not None:
        losses["the trained model"] = last_record["heldout_loss"]
    rows = [[name, f"{loss:.2f}"] for name, loss in sorted(losses.items(), key=lambda item: -item[1])]
    title = "Held-out loss compared with n-gram models"
    task.report.table(title, columns=["model", "nats per token"], rows=rows)
    if warning := _find_warning(losses):
        task.warn(warning)
    with task.output("baseline/baseline.json") as file:
        values = {
            "nats_per_token": losses,
            "counted_tokens": len(train_ids),
            "heldout_tokens": len(positions),
        }
        file.write(storage.dump_json(values, indent=1))


def _find_warning(losses: Mapping[str, float]) -> str:
    """Return a warning if the trained model is worse than at step 0, or worse than a bigram model.

    Returns an empty string otherwise.
    """
    trained = losses.get("the trained model", 0.0)
    if trained > losses.get(_STAGES["bigram_init"], np.inf):
        return (
            "Training has raised the held-out loss above the loss at step 0. This is common in the first few "
            "dozen steps, so train for more steps. If the loss was rising at the end, the model needs more "
            "text."
        )
    if trained > losses.get("bigram", np.inf):
        return (
            "The model predicts held-out text worse than a bigram model does. Train it longer, "
            "or on more text if its held-out loss has started to rise."
        )
    return ""


def ngram_losses(
    counted: _Ids, text: _Ids, vocab_size: int, orders: Sequence[int]
) -> Iterator[tuple[int, NDArray[np.float64]]]:
    """Yield each order with the negative log-probability of every token of ``text``.

    The n-gram counts come from ``counted``. Both token sequences wrap around, so that their first tokens have
    a context too.
    """
    # A context is the hash of the tokens before a position. It starts empty, and grows by one token with each
    # order. Order 1 backs off to a uniform distribution.
    lower_probabilities = np.full(len(text), 1 / vocab_size)
    train_contexts = np.zeros_like(counted)
    text_contexts = np.zeros_like(text)
    for order in range(1, max(orders) + 1):
        train_hashes = _hash(train_contexts, counted)
        queries = _Ngrams(_hash(text_contexts, text), text_contexts)

        # Sort the training n-grams, so that equal ones form a run. The table has one entry for each run.
        positions = np.argsort(train_hashes)
        train_hashes = train_hashes[positions]
        preceding_tokens = counted[positions - order]
        run_starts = np.flatnonzero(np.r_[True, train_hashes[1:] != train_hashes[:-1]])
        table = _Ngrams(train_hashes[run_starts], train_contexts[positions[run_starts]])
        counts = np.diff(np.r_[run_starts, len(train_hashes)])

        # The highest order of a model uses plain counts. An order that is backed off to uses continuation
        # counts.
        if order in orders:
            yield order, -np.log(_interpolate(table, counts, queries, lower_probabilities))
        if order < max(orders):
            counts = _count_continuations(counts, preceding_tokens, vocab_size)
            lower_probabilities = _interpolate(table, counts, queries, lower_probabilities)

        # The n-gram that ends at a position is the context of the next position in the next order.
        train_contexts = np.roll(_hash(train_contexts, counted), 1)
        text_contexts = np.roll(queries.hashes, 1)


class _Ngrams(NamedTuple):
    """N-grams as two parallel arrays."""

    hashes: _Ids
    contexts: _Ids
    """The hash of each n-gram without its last token."""


def _count_continuations(counts: NDArray[Any], preceding_tokens: _Ids, vocab_size: int) -> NDArray[Any]:
    """Return the number of distinct tokens that precede each distinct n-gram.

    ``counts`` has the number of occurrences of each n-gram. ``preceding_tokens`` has the token before each
    occurrence, grouped by n-gram in the same order.
    """
    ngram_indices = np.repeat(np.arange(len(counts), dtype=np.uint64), counts)
    # Encode each pair of n-gram and preceding token as one number, and drop the repeated pairs.
    pairs = np.sort(ngram_indices * np.uint64(vocab_size) + preceding_tokens)
    indices_of_distinct_pairs = pairs[np.r_[True, pairs[1:] != pairs[:-1]]] // np.uint64(vocab_size)
    return np.bincount(indices_of_distinct_pairs.astype(np.int64))


def _interpolate(
    table: _Ngrams, counts: NDArray[Any], queries: _Ngrams, lower_probabilities: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Return the discounted probability of each queried n-gram, interpolated with the next lower order.

    ``table`` holds the distinct training n-grams, sorted by hash, and ``counts`` holds their counts. A query
    with an unseen context keeps its probability of the lower order.
    """
    contexts, context_indices = np.unique(table.contexts, return_inverse=True)
    context_counts = _look_up(contexts, np.bincount(context_indices, counts), queries.contexts)
    num_followers = _look_up(contexts, np.bincount(context_indices), queries.contexts)  # distinct next tokens
    discounted_counts = (_look_up(table.hashes, counts, queries.hashes) - _DISCOUNT).clip(min=0)
    return np.where(
        context_counts > 0,
        (discounted_counts + _DISCOUNT * num_followers * lower_probabilities) / context_counts.clip(min=1),
        lower_probabilities,
    )


def _look_up(keys: _Ids, values: NDArray[Any], queries: _Ids) -> NDArray[Any]:
    """Return the value of each key in ``queries``, or 0 if it is not among the sorted ``keys``."""
    indices = np.searchsorted(keys, queries).clip(max=len(keys) - 1)
    return np.where(keys[indices] == queries, values[indices], 0)


def _hash(contexts: _Ids, ids: _Ids) -> _Ids:
    """Extend each context's hash by one token."""
    mixed = (contexts + ids + np.uint64(1)) * _MIX
    return (mixed ^ (mixed >> _SHIFT)) * _MIX


def _read_ids(shards: Sequence[TokenShard], max_tokens: int) -> _Ids:
    """Read about ``max_tokens`` token ids at most, taking the same share from the start of each shard."""
    total_tokens = sum(shard.num_tokens for shard in shards)
    if not total_tokens:
        return np.zeros(0, np.uint64)
    parts = []
    for shard in shards:
        num_wanted = -(-shard.num_tokens * max_tokens // total_tokens)  # rounded up
        parts.append(shard.read(0, num_wanted).astype(np.uint64))
    return np.concatenate(parts)


def _last_record(task: Task) -> dict[str, Any]:
    """Return the trainer's last metrics record, or {} if the job has no input ``metrics``."""
    pieces = task.inputs("metrics")
    return dict(json.loads(storage.read_bytes(pieces[0].url).splitlines()[-1])) if pieces else {}


def _measured_positions(num_tokens: int, record: dict[str, Any]) -> NDArray[np.int64]:
    """Return the positions of the held-out tokens on which the trainer measured its loss.

    ``record`` is the trainer's last metrics record. If it is empty, all positions but the first are returned.
    """
    seq_len = record.get("seq_len", num_tokens)
    num_windows = (num_tokens - 1) // seq_len
    if not num_windows:
        return np.arange(1, num_tokens)
    # The trainer scores `heldout_sequences` windows at most, spread evenly over the text.
    num_used = min(num_windows, record["heldout_sequences"])
    window_starts = np.arange(num_used) * num_windows // num_used * seq_len
    positions: NDArray[np.int64] = (window_starts[:, None] + np.arange(1, seq_len + 1)).ravel()
    return positions

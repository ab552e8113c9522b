"""Inference engine: log-likelihoods of continuations, and generation with static batching.

    requests ──rows──▶ stage ──▶ scores          (requests, stage)
    prompts ──────────▶ stage ──▶ texts          (decoding, kv_cache, sampling)

A prefix that requests or prompts share is prefilled once. In a gang, all ranks of a model make the same calls
and get the same results.
"""

import contextlib
import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from tokenmill.checkpoint import Checkpoint, State, open_pieces
from tokenmill.errors import ConfigError, IdentityError, InputError
from tokenmill.executors.job import Piece
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.decoding import Decoding, Generated, Prompt, StoppingCriteria
from tokenmill.inference.kv_cache import StaticCache
from tokenmill.inference.packed_rows import PackedScoreRows
from tokenmill.inference.quantised import quantise_layers
from tokenmill.inference.requests import (
    ROW_MULTIPLE,
    Ids,
    ScoreRequest,
    ScoreRow,
    batches,
    by_prefix,
    plan,
    row_length,
)
from tokenmill.inference.sampling import SamplingConfig
from tokenmill.inference.stage import Stage, TargetScores, load_stage
from tokenmill.kernels.memory import keep_freed_memory
from tokenmill.kernels.packed_products import KINDS
from tokenmill.models.parameters import set_dtype
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.tokens.tokenizer import Tokenizer

DTYPES = {"float64": torch.float64, "float32": torch.float32, "bfloat16": torch.bfloat16}
_UNKNOWN_SEQ_LEN = 2048
"""Context length of a model whose training length is unknown."""
_LOGIT_VALUES = 1 << 24
"""Maximum logits in memory; larger batches pass the output layer in chunks."""
_BATCH_TOKENS = {"cpu": 2048, "cuda": 1 << 15}
_CACHE_TOKENS = {"cpu": 1 << 14, "cuda": 1 << 17}


@dataclass(frozen=True, kw_only=True)
class Score:
    """Score of a continuation."""

    logprob: float
    """Log-probability in nats."""
    is_greedy: bool
    """True if every token is the model's first choice."""


class Engine:
    """A model on a device, or a rank's part of it.

    Attributes:
        state: checkpoint metadata, if the model comes from one.
        seq_len: context length.
        batch_tokens: maximum positions of one forward pass.
        cache_tokens: capacity of the KV cache.
        stage: this rank's layers.

    Raises:
        ConfigError: the config names an unknown dtype or device, or leaves no room for a token.
    """

    def __init__(self, model: Transformer, config: EngineConfig, state: State | None = None) -> None:
        check_engine(config)
        self.config, self.state = config, state
        self.seq_len = config.seq_len or _trained_seq_len(state)
        device = torch.device(config.device).type
        if device == "cpu":
            keep_freed_memory()
        self.batch_tokens = config.batch_tokens or _BATCH_TOKENS.get(device, _BATCH_TOKENS["cuda"])
        self.cache_tokens = config.cache_tokens or _CACHE_TOKENS.get(device, _CACHE_TOKENS["cuda"])
        self.vocab_size = model.config.vocab_size
        if not any(group.size > 1 for group in (model.layout.tp, model.layout.pp)):
            model = set_dtype(model, DTYPES[config.dtype]).to(torch.device(config.device))
        self.model = model.eval().requires_grad_(False)
        if config.weights:
            quantise_layers(self.model, config.weights)
        self.stage = Stage(self.model)
        self._is_recurrent, self._switch_len = model.config.mamba is not None, model.config.switch_len
        self._caches_prefixes = not self._is_recurrent and not model.config.sliding_window

    @classmethod
    def from_checkpoint(
        cls, checkpoint: Checkpoint, config: EngineConfig, world: World | None = None
    ) -> Self:
        """Engine with a checkpoint's weights, or a rank's part of them; raises what reading it raises."""
        check_engine(config)
        world = world or World(
            rank=0, mesh=Mesh(), device=torch.device(config.device), store=None, timeout_seconds=0
        )
        return cls(load_stage(checkpoint, world, DTYPES[config.dtype]).model, config, checkpoint.state)

    def check_tokenizer(self, tokenizer: Tokenizer) -> None:
        """Reject a tokenizer that the model was not trained with.

        A vocabulary smaller than the model's passes, because models pad theirs.

        Raises:
            IdentityError: the tokenizer has ids that the model lacks, or is not the one the checkpoint names.
        """
        trained = (
            self.state.extra.get("tokenizer_sha256", tokenizer.sha256) if self.state else tokenizer.sha256
        )
        if tokenizer.vocab_size > self.vocab_size:
            expected, got = f"at most {self.vocab_size} ids", f"{tokenizer.vocab_size} ids"
        elif trained != tokenizer.sha256:
            expected, got = f"sha256 {trained}", f"sha256 {tokenizer.sha256}"
        else:
            return
        raise IdentityError(
            "the model was trained with another tokenizer",
            expected=expected,
            got=got,
            fix="give the tokenizer of the checkpoint's run",
        )

    def loglikelihood(self, requests: Sequence[ScoreRequest]) -> list[tuple[Score, ...]]:
        """Scores of each request's continuations, in the order given; requests need not be sorted by length.

        Raises:
            InputError: a request is empty, too long, or holds an id outside the vocabulary.
        """
        scores = dict(self.scores(requests))
        return [scores[index] for index in range(len(requests))]

    @torch.inference_mode()
    def scores(self, requests: Sequence[ScoreRequest]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """Yield each request's index and scores as they are ready; errors as in ``loglikelihood``.

        With pipeline parallelism all come at the end, so that the stages need not wait for results.
        """
        for request in requests:
            self._check_request(request)
        distinct = [replace(one, continuations=tuple(dict.fromkeys(one.continuations))) for one in requests]
        if not self._caches_prefixes:
            distinct = [replace(request, num_shared=0) for request in distinct]
        for index, scores in self._score_distinct(distinct):
            score_of = dict(zip(distinct[index].continuations, scores, strict=True))
            # duplicates share one score, so that rounding cannot rank them
            yield index, tuple(score_of[continuation] for continuation in requests[index].continuations)

    def _score_distinct(self, requests: Sequence[ScoreRequest]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """As ``scores``; continuations share their context's row unless Mamba or LongRoPE forbids it."""
        is_long = [request.is_long(self._switch_len) for request in requests]
        # a shared prefix is prefilled with LongRoPE's short factors
        requests = [
            replace(request, num_shared=0) if long else request
            for request, long in zip(requests, is_long, strict=True)
        ]
        alone = [index for index, long in enumerate(is_long) if self._is_recurrent or long is None]
        together = sorted({*range(len(requests))} - {*alone})
        for indices, score in ((together, self._score_packed), (alone, self._score_separately)):
            for offset, scores in score([requests[index] for index in indices]):
                yield indices[offset], scores

    def _score_packed(self, requests: Sequence[ScoreRequest]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """As ``scores``, with one row for all continuations of a request; this needs masks."""
        waiting: list[tuple[list[int], TargetScores | None]] = []
        for prefix, planned in plan(requests, self.batch_tokens):
            cache = self._prefill_prefix(prefix)
            for batch in planned:
                waiting.append((batch, self._score_batch([requests[index] for index in batch], cache)))
                if self.model.layout.pp.size == 1:
                    yield from self._collect(waiting.pop(), requests)
        for one in waiting:
            yield from self._collect(one, requests)

    def _score_separately(self, requests: Sequence[ScoreRequest]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """As ``scores``, with a row of its own for every continuation."""
        singles = [replace(alone, num_shared=0) for request in requests for alone in request.apart()]
        lengths = {index: row_length(request) for index, request in enumerate(singles)}
        scores: dict[int, Score] = {}
        for batch in batches(lengths, lengths, self.batch_tokens):
            scored = self._score_batch([singles[index] for index in batch], None)
            scores |= {index: score for index, (score,) in self._collect((batch, scored), singles)}
        start = 0
        for index, request in enumerate(requests):
            end = start + len(request.continuations)
            yield index, tuple(scores[each] for each in range(start, end))
            start = end

    def _prefill_prefix(self, prefix: Ids) -> StaticCache | None:
        """KV cache of a shared prefix."""
        if not prefix:
            return None
        cache = self.stage.cache(len(prefix))
        for start in range(0, len(prefix), self.batch_tokens):
            part = self._tensor(prefix[start : start + self.batch_tokens])[None]
            positions = torch.arange(start, start + part.shape[1], device=self.stage.device)[None]
            self.stage.hidden(part, positions=positions, cache=cache)
        return cache

    def _check_request(self, request: ScoreRequest) -> None:
        parts = (request.context, *request.continuations)
        if len(parts) == 1 or not all(parts):
            raise InputError("a request without context or without continuation", got=str(request)[:200])
        if len(request.fit(self.seq_len).context) != len(request.context):
            raise InputError(
                "a context is longer than the model's limit",
                expected=f"at most {self.seq_len} positions",
                got=f"{len(request.context)} context tokens",
                fix="use Request.fit",
            )
        self._check_ids(max(max(part) for part in parts))

    def _check_ids(self, largest: int) -> None:
        if largest >= self.vocab_size:
            raise InputError(
                "a token id is not in the model's vocabulary",
                expected=f"less than {self.vocab_size}",
                got=str(largest),
                fix="use the tokenizer the model was trained with",
            )

    def _score_batch(
        self, requests: Sequence[ScoreRequest], prefix: StaticCache | None
    ) -> TargetScores | None:
        """Scores of all target tokens of a batch; None except on the last stage."""
        rows = [ScoreRow(request) for request in requests]
        hidden_rh, rows_t = (
            self._forward_padded(rows) if self._is_recurrent else self._forward_packed(rows, prefix)
        )
        targets = self._tensor([id for row in rows for id in row.targets])
        return None if hidden_rh is None else self._score_targets(hidden_rh, rows_t, targets)

    def _forward_packed(
        self, rows: Sequence[ScoreRow], prefix: StaticCache | None
    ) -> tuple[Tensor | None, Tensor]:
        """Hidden states [R, H] that predict targets, and each target's index in them, from packed rows."""
        has_options = self.model.config.has_score_options
        packed = PackedScoreRows(rows, self.stage.device, prefix, has_options=has_options)
        positions_r, rows_t = self._scored_positions(rows, packed.starts)
        options = {"positions": packed.positions, "wanted": positions_r, **packed.options}
        if window := self.model.config.sliding_window:
            windowed = PackedScoreRows(rows, self.stage.device, window=window, has_options=has_options)
            options["attend"] = packed.attend, windowed.attend
        if self._switch_len:
            lengths = [row.end for row in rows for _ in row.ids]
            padding = [0] * (packed.ids.shape[1] - len(lengths))
            options["lengths"] = self._tensor([[*lengths, *padding]])
        hidden_bsh = self.stage.hidden(packed.ids, **options)
        return None if hidden_bsh is None else hidden_bsh[0], rows_t

    def _forward_padded(self, rows: Sequence[ScoreRow]) -> tuple[Tensor | None, Tensor]:
        """As ``_forward_packed``, from right-padded rows."""
        longest = -(-max(len(row.ids) for row in rows) // ROW_MULTIPLE) * ROW_MULTIPLE
        ids = self._tensor([[*row.ids, *[0] * (longest - len(row.ids))] for row in rows])
        positions = torch.arange(longest, device=self.stage.device)[None]
        positions_r, rows_t = self._scored_positions(rows, range(0, len(rows) * longest, longest))
        hidden_bsh = self.stage.hidden(ids, positions=positions)
        return None if hidden_bsh is None else hidden_bsh.flatten(0, 1)[positions_r], rows_t

    def _scored_positions(self, rows: Sequence[ScoreRow], starts: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Distinct positions [R] that predict targets, padded to ``ROW_MULTIPLE``; each target's index."""
        wanted = [start + at for start, row in zip(starts, rows, strict=True) for at in row.scored_at]
        positions = sorted(set(wanted))
        row_of = {position: row for row, position in enumerate(positions)}
        rows_t = self._tensor([row_of[position] for position in wanted])
        return self._tensor(positions + positions[-1:] * (-len(positions) % ROW_MULTIPLE)), rows_t

    def _score_targets(self, hidden_rh: Tensor, rows_t: Tensor, targets_t: Tensor) -> TargetScores:
        """Score target tokens, given the row of the hidden state that predicts each."""
        result = TargetScores(
            logprob=torch.zeros(len(targets_t), dtype=torch.float64, device=self.stage.device),
            is_first=torch.zeros(len(targets_t), dtype=torch.bool, device=self.stage.device),
        )
        step = max(_LOGIT_VALUES // self.vocab_size // ROW_MULTIPLE, 1) * ROW_MULTIPLE
        for start in range(0, len(hidden_rh), step):
            inside = ((rows_t >= start) & (rows_t < start + step)).nonzero().squeeze(1)
            part = hidden_rh[start : start + step]
            scored = self.stage.scored(part, rows_t[inside] - start, targets_t[inside])
            result.logprob[inside], result.is_first[inside] = scored.logprob, scored.is_first
        return result

    def _collect(
        self, batch: tuple[list[int], TargetScores | None], requests: Sequence[ScoreRequest]
    ) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """Scores of a batch's requests, on every rank."""
        indices, scored = batch
        num_targets = sum(len(ids) for index in indices for ids in requests[index].continuations)
        both = None if scored is None else torch.stack([scored.logprob, scored.is_first.double()])
        like = torch.empty((2, num_targets), dtype=torch.float64, device=self.stage.device)
        logprobs, is_greedy = self.stage.broadcast(both, like).tolist()
        start = 0
        for index in indices:
            yield index, tuple(_sum_scores(requests[index], logprobs[start:], is_greedy[start:]))
            start += sum(map(len, requests[index].continuations))

    def _tensor(self, values: Sequence[int] | Sequence[Sequence[int]]) -> Tensor:
        return torch.tensor(values, dtype=torch.int64, device=self.stage.device)

    def generate(
        self,
        prompts: Sequence[Prompt],
        *,
        max_new_tokens: int,
        sampling: SamplingConfig,
        num_samples: int = 1,
        stop_id: int | None = None,
    ) -> list[tuple[Generated, ...]]:
        """Continuations of every prompt, in the order given; arguments and errors as in ``texts``."""
        limits = StoppingCriteria(max_new_tokens=max_new_tokens, stop_id=stop_id)
        outputs = dict(self.texts(prompts, limits=limits, sampling=sampling, num_samples=num_samples))
        return [outputs[index] for index in range(len(prompts))]

    @torch.inference_mode()
    def texts(
        self,
        prompts: Sequence[Prompt],
        *,
        limits: StoppingCriteria,
        sampling: SamplingConfig,
        num_samples: int = 1,
    ) -> Iterator[tuple[int, tuple[Generated, ...]]]:
        """Yield each prompt's index and its ``num_samples`` continuations as they finish.

        A prompt is prefilled once for all its samples. A sequence that fills the context ends there.

        Raises:
            ConfigError: a value is out of range.
            InputError: a prompt is empty, too long, or holds an id outside the vocabulary.
        """
        sampling.check()
        if not 0 < limits.max_new_tokens < self.seq_len:
            raise ConfigError(
                "the number of new tokens is out of range",
                where="max_new_tokens",
                expected=f"from 1 to {self.seq_len - 1}",
                got=str(limits.max_new_tokens),
            )
        for prompt in prompts:
            self.check_prompt(prompt.name, prompt.ids)
        limits = replace(limits, max_positions=self.seq_len)
        prompts = [
            prompt
            if self._caches_prefixes and not 0 < self._switch_len < len(prompt.ids) + limits.max_new_tokens
            else replace(prompt, num_shared=0)
            for prompt in prompts
        ]
        cache_lengths = {
            index: (len(prompt.ids) - len(prompt.prefix) + limits.max_new_tokens) * num_samples
            for index, prompt in enumerate(prompts)
        }
        for prefix, indices in by_prefix([prompt.prefix for prompt in prompts]):
            cache = self._prefill_prefix(prefix)
            for batch in batches(indices, cache_lengths, 0 if self._is_recurrent else self.cache_tokens):
                chosen = [prompts[index] for index in batch]
                decoding = Decoding(self.stage, chosen, num_samples, limits, cache)
                outputs = decoding.run(sampling, self.batch_tokens)
                for offset, index in enumerate(batch):
                    yield index, tuple(outputs[offset * num_samples : (offset + 1) * num_samples])

    def check_prompt(self, name: str, ids: Ids) -> None:
        """Raise InputError if a prompt is empty, too long, or has an id outside the vocabulary."""
        if not ids:
            raise InputError("a prompt without tokens", where=name)
        if len(ids) >= self.seq_len:
            raise InputError(
                "a prompt is longer than the model's limit, or leaves no room for a new token",
                where=name,
                expected=f"at most {self.seq_len - 1} tokens",
                got=f"{len(ids)} tokens",
                fix="shorten the prompt",
            )
        self._check_ids(max(ids))


def _trained_seq_len(state: State | None) -> int:
    trained = state.extra.get("config", {}).get("seq_len") if state else None
    return int(trained) if trained else _UNKNOWN_SEQ_LEN


def check_engine(config: EngineConfig) -> None:
    """Validate engine options; raises ConfigError."""
    if config.dtype not in DTYPES:
        raise ConfigError("unknown dtype", where="dtype", expected=", ".join(DTYPES), got=config.dtype)
    if config.weights and config.weights not in KINDS:
        raise ConfigError("unknown weights", where="weights", expected=", ".join(KINDS), got=config.weights)
    for name, minimum in {"batch_tokens": 0, "cache_tokens": 0, "seq_len": 0, "tp": 1, "pp": 1}.items():
        if getattr(config, name) < minimum:
            got = str(getattr(config, name))
            raise ConfigError("a size is too small", where=name, expected=f"{minimum} or more", got=got)
    try:
        torch.empty(0, device=config.device)
    except (RuntimeError, AssertionError) as error:  # torch built without the device asserts
        raise ConfigError(
            "the device is not available", where="device", got=config.device, fix="use cpu"
        ) from error


def _sum_scores(
    request: ScoreRequest, logprobs: Sequence[float], is_greedy: Sequence[float]
) -> Iterator[Score]:
    start = 0
    for continuation in request.continuations:
        end = start + len(continuation)
        logprob = math.fsum(logprobs[start:end])
        if not math.isfinite(logprob):
            raise InputError(
                "the model gives a log-probability that is not finite",
                got=str(logprob),
                fix="use an earlier checkpoint: training has diverged",
            )
        yield Score(logprob=logprob, is_greedy=all(is_greedy[start:end]))
        start = end


@contextlib.contextmanager
def threads(count: int) -> Iterator[None]:
    """Limit torch's CPU threads in a block; two processes with a thread per core would stall each other."""
    before = torch.get_num_threads()
    torch.set_num_threads(max(count, 1))
    try:
        yield
    finally:
        torch.set_num_threads(before)


@functools.lru_cache(maxsize=1)
def load_engine(pieces: tuple[Piece, ...], config: EngineConfig) -> Engine:
    """Engine of the checkpoint among an input's files; kept for the next shard of this process."""
    return Engine.from_checkpoint(open_pieces(pieces), config)

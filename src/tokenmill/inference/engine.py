"""A model that answers: log-likelihoods of continuations, and generated text.

    requests ──rows──▶ stage ──▶ scores          (requests, stage)
    prompts ──────────▶ stage ──▶ texts          (decoding, kv_cache, sampling)

What several requests or prompts begin with is read once for all of them. In a gang every rank of a model asks
the same and gets the same answers.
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
from tokenmill.inference.decoding import Decoding, Generated, Limits, Prompt
from tokenmill.inference.kv_cache import StaticCache
from tokenmill.inference.packed import Packed
from tokenmill.inference.quantised import pack_layers
from tokenmill.inference.requests import ROW_MULTIPLE, Ids, Request, Row, batches, by_prefix, plan, row_length
from tokenmill.inference.sampling import SamplingConfig
from tokenmill.inference.stage import Scored, Stage, load_stage
from tokenmill.kernels.memory import keep_freed_memory
from tokenmill.kernels.packed_products import KINDS
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.tokens.tokenizer import Tokenizer

DTYPES = {"float64": torch.float64, "float32": torch.float32, "bfloat16": torch.bfloat16}
_UNKNOWN_SEQ_LEN = 2048
"""Limit of a model of which nobody says how it was trained."""
_LOGIT_VALUES = 1 << 24
"""Logits held at once; larger batches meet the output layer in parts."""
_BATCH_TOKENS = {"cpu": 2048, "cuda": 1 << 15}
_CACHE_TOKENS = {"cpu": 1 << 14, "cuda": 1 << 17}


@dataclass(frozen=True, kw_only=True)
class Score:
    """What a model says of a continuation."""

    logprob: float
    """Log-probability in nats."""
    is_greedy: bool
    """True if every token is the model's first choice."""


class Engine:
    """A model on a device, or a rank's part of it.

    Args:
        model: the model.
        config: how to run it.
        state: what its checkpoint says beside the weights, if it comes from one.

    Attributes:
        seq_len: most positions a token may attend.
        batch_tokens: most positions of one forward pass.
        cache_tokens: most positions whose keys and values are held for texts that grow together.
        stage: the model's layers here.
        vocab_size: number of ids the model knows.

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
            model = model.to(device=torch.device(config.device), dtype=DTYPES[config.dtype])
        self.model = model.eval().requires_grad_(False)
        if config.weights:
            pack_layers(self.model, config.weights)
        self.stage = Stage(self.model)
        self._is_recurrent, self._switch_len = model.config.mamba is not None, model.config.switch_len
        self._shares = not self._is_recurrent and not model.config.sliding_window  # else no prefix is kept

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
        """Refuse a tokenizer that the model was not trained with.

        A vocabulary smaller than the model's passes, because models pad theirs.

        Raises:
            IdentityError: the tokenizer has ids that the model lacks, or is not the one the checkpoint names.
        """
        trained = (
            self.state.extra.get("tokenizer_sha256", tokenizer.sha256) if self.state else tokenizer.sha256
        )
        facts = [
            (f"at most {self.vocab_size} ids", f"{tokenizer.vocab_size} ids"),
            (f"sha256 {trained}", f"sha256 {tokenizer.sha256}"),
        ]
        good = [tokenizer.vocab_size <= self.vocab_size, trained == tokenizer.sha256]
        for (expected, got), passed in zip(facts, good, strict=True):
            if not passed:
                raise IdentityError(
                    "the model was trained with another tokenizer",
                    expected=expected,
                    got=got,
                    fix="give the tokenizer of the checkpoint's run",
                )

    def loglikelihood(self, requests: Sequence[Request]) -> list[tuple[Score, ...]]:
        """Score the continuations of every request.

        Args:
            requests: what to score; long and short ones may come in any order.

        Returns:
            for every request a score per continuation, in the order given.

        Raises:
            InputError: a request is empty, too long, or holds an id the model does not know.
        """
        found = dict(self.scores(requests))
        return [found[index] for index in range(len(requests))]

    @torch.inference_mode()
    def scores(self, requests: Sequence[Request]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """Index of a request and the scores of its continuations, as soon as they are known.

        Arguments and errors as in ``loglikelihood``. With a pipeline all come at the end: its stages do not
        wait for answers.
        """
        for request in requests:
            self._check_request(request)
        distinct = [replace(one, continuations=tuple(dict.fromkeys(one.continuations))) for one in requests]
        if not self._shares:
            distinct = [replace(request, num_shared=0) for request in distinct]
        for index, found in self._each(distinct):
            score_of = dict(zip(distinct[index].continuations, found, strict=True))
            # one that comes twice has one score: rounding must not choose between them
            yield index, tuple(score_of[continuation] for continuation in requests[index].continuations)

    def _each(self, requests: Sequence[Request]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """As ``scores``: continuations share the row of their context wherever the model reads it alike."""
        is_long = [request.is_long(self._switch_len) for request in requests]
        # what several requests begin with is read as a short text
        requests = [
            replace(request, num_shared=0) if long else request
            for request, long in zip(requests, is_long, strict=True)
        ]
        alone = [index for index, long in enumerate(is_long) if self._is_recurrent or long is None]
        together = sorted({*range(len(requests))} - {*alone})
        for indices, score in ((together, self._packed), (alone, self._apart)):
            for place, found in score([requests[index] for index in indices]):
                yield indices[place], found

    def _packed(self, requests: Sequence[Request]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """As ``scores``, with one row for all continuations of a request; this needs masks."""
        waiting: list[tuple[list[int], Scored | None]] = []
        for prefix, planned in plan(requests, self.batch_tokens):
            cache = self._read(prefix)
            for batch in planned:
                waiting.append((batch, self._score([requests[index] for index in batch], cache)))
                if self.model.layout.pp.size == 1:
                    yield from self._settle(waiting.pop(), requests)
        for one in waiting:
            yield from self._settle(one, requests)

    def _apart(self, requests: Sequence[Request]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """As ``scores``, with a row of its own for every continuation."""
        apart = [replace(alone, num_shared=0) for request in requests for alone in request.apart()]
        lengths = {index: row_length(request) for index, request in enumerate(apart)}
        found: dict[int, Score] = {}
        for batch in batches(lengths, lengths, self.batch_tokens):
            scored = self._score([apart[index] for index in batch], None)
            found |= {index: score for index, (score,) in self._settle((batch, scored), apart)}
        place = 0
        for index, request in enumerate(requests):
            end = place + len(request.continuations)
            yield index, tuple(found[each] for each in range(place, end))
            place = end

    def _read(self, prefix: Ids) -> StaticCache | None:
        """What the model keeps of a text that several rows go on from."""
        if not prefix:
            return None
        cache = self.stage.cache(len(prefix))
        for start in range(0, len(prefix), self.batch_tokens):
            part = self._tensor(prefix[start : start + self.batch_tokens])[None]
            positions = torch.arange(start, start + part.shape[1], device=self.stage.device)[None]
            self.stage.hidden(part, positions=positions, cache=cache)
        return cache

    def _check_request(self, request: Request) -> None:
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

    def _score(self, requests: Sequence[Request], prefix: StaticCache | None) -> Scored | None:
        """What the model says of all targets of some requests; None on a rank that does not see it."""
        rows = [Row(request) for request in requests]
        hidden_rh, rows_t = self._in_rows(rows) if self._is_recurrent else self._in_one(rows, prefix)
        targets = self._tensor([id for row in rows for id in row.targets])
        return None if hidden_rh is None else self._at(hidden_rh, rows_t, targets)

    def _in_one(self, rows: Sequence[Row], prefix: StaticCache | None) -> tuple[Tensor | None, Tensor]:
        """States [R, H] that predict targets, and for every target its row; the model reads one sequence."""
        has_options = self.model.config.has_score_options
        packed = Packed(rows, self.stage.device, prefix, has_options=has_options)
        places_r, rows_t = self._places(rows, packed.starts)
        options = {"positions": packed.positions, "wanted": places_r, **packed.options}
        if window := self.model.config.sliding_window:
            near = Packed(rows, self.stage.device, window=window, has_options=has_options)
            options["attend"] = packed.attend, near.attend
        if self._switch_len:
            of_rows = [row.end for row in rows for _ in row.ids]
            padding = [0] * (packed.ids.shape[1] - len(of_rows))
            options["lengths"] = self._tensor([[*of_rows, *padding]])
        hidden_bsh = self.stage.hidden(packed.ids, **options)
        return None if hidden_bsh is None else hidden_bsh[0], rows_t

    def _in_rows(self, rows: Sequence[Row]) -> tuple[Tensor | None, Tensor]:
        """As ``_in_one``, of rows padded at their ends."""
        longest = -(-max(len(row.ids) for row in rows) // ROW_MULTIPLE) * ROW_MULTIPLE
        ids = self._tensor([[*row.ids, *[0] * (longest - len(row.ids))] for row in rows])
        positions = torch.arange(longest, device=self.stage.device)[None]
        places_r, rows_t = self._places(rows, range(0, len(rows) * longest, longest))
        hidden_bsh = self.stage.hidden(ids, positions=positions)
        return None if hidden_bsh is None else hidden_bsh.flatten(0, 1)[places_r], rows_t

    def _places(self, rows: Sequence[Row], starts: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Places [R] that predict targets, each once and a multiple of them, and for every target its own."""
        wanted = [start + at for start, row in zip(starts, rows, strict=True) for at in row.scored_at]
        places = sorted(set(wanted))
        row_of = {place: row for row, place in enumerate(places)}
        rows_t = self._tensor([row_of[place] for place in wanted])
        return self._tensor(places + places[-1:] * (-len(places) % ROW_MULTIPLE)), rows_t

    def _at(self, hidden_rh: Tensor, rows_t: Tensor, targets_t: Tensor) -> Scored:
        """What some states say of tokens; for every token the row of the state that predicts it."""
        found = Scored(
            logprob=torch.zeros(len(targets_t), dtype=torch.float64, device=self.stage.device),
            is_first=torch.zeros(len(targets_t), dtype=torch.bool, device=self.stage.device),
        )
        step = max(_LOGIT_VALUES // self.vocab_size // ROW_MULTIPLE, 1) * ROW_MULTIPLE
        for start in range(0, len(hidden_rh), step):
            inside = ((rows_t >= start) & (rows_t < start + step)).nonzero().squeeze(1)
            part = hidden_rh[start : start + step]
            scored = self.stage.scored(part, rows_t[inside] - start, targets_t[inside])
            found.logprob[inside], found.is_first[inside] = scored.logprob, scored.is_first
        return found

    def _settle(
        self, batch: tuple[list[int], Scored | None], requests: Sequence[Request]
    ) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """Scores of a batch's requests, on every rank."""
        indices, scored = batch
        num_targets = sum(len(ids) for index in indices for ids in requests[index].continuations)
        both = None if scored is None else torch.stack([scored.logprob, scored.is_first.double()])
        like = torch.empty((2, num_targets), dtype=torch.float64, device=self.stage.device)
        logprobs, firsts = self.stage.everywhere(both, like).tolist()
        place = 0
        for index in indices:
            yield index, tuple(_sum_scores(requests[index], logprobs[place:], firsts[place:]))
            place += sum(map(len, requests[index].continuations))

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
        limits = Limits(max_new_tokens=max_new_tokens, stop_id=stop_id)
        found = dict(self.texts(prompts, limits=limits, sampling=sampling, num_samples=num_samples))
        return [found[index] for index in range(len(prompts))]

    @torch.inference_mode()
    def texts(
        self,
        prompts: Sequence[Prompt],
        *,
        limits: Limits,
        sampling: SamplingConfig,
        num_samples: int = 1,
    ) -> Iterator[tuple[int, tuple[Generated, ...]]]:
        """Continue every prompt; a text that fills all the positions of the model ends there.

        Args:
            prompts: what to continue; a prompt is read once for all its samples.
            limits: when a continuation ends.
            sampling: how the next token is chosen.
            num_samples: continuations per prompt.

        Yields:
            the index of a prompt and its continuations, as soon as they are written.

        Raises:
            ConfigError: a value is out of range.
            InputError: a prompt is empty, too long, or holds an id the model does not know.
        """
        sampling.check()
        if not 0 < limits.max_new_tokens < self.seq_len:
            raise ConfigError(
                "a number of new tokens that the model cannot write",
                where="max_new_tokens",
                expected=f"from 1 to {self.seq_len - 1}",
                got=str(limits.max_new_tokens),
            )
        for prompt in prompts:
            self.check_prompt(prompt.name, prompt.ids)
        limits = replace(limits, max_positions=self.seq_len)
        prompts = [
            prompt
            if self._shares and not 0 < self._switch_len < len(prompt.ids) + limits.max_new_tokens
            else replace(prompt, num_shared=0)
            for prompt in prompts
        ]
        held = {
            index: (len(prompt.ids) - len(prompt.prefix) + limits.max_new_tokens) * num_samples
            for index, prompt in enumerate(prompts)
        }
        for prefix, indices in by_prefix([prompt.prefix for prompt in prompts]):
            cache = self._read(prefix)
            for batch in batches(indices, held, 0 if self._is_recurrent else self.cache_tokens):
                chosen = [prompts[index] for index in batch]
                decoding = Decoding(self.stage, chosen, num_samples, limits, cache)
                found = decoding.run(sampling, self.batch_tokens)
                for place, index in enumerate(batch):
                    yield index, tuple(found[place * num_samples : (place + 1) * num_samples])

    def check_prompt(self, name: str, ids: Ids) -> None:
        """Refuse a prompt that the model cannot go on with.

        Raises:
            InputError: it is empty, too long, or holds an id that the model does not know.
        """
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
    """Refuse values that have no meaning; raises ConfigError."""
    if config.dtype not in DTYPES:
        raise ConfigError("unknown dtype", where="dtype", expected=", ".join(DTYPES), got=config.dtype)
    if config.weights and config.weights not in KINDS:
        raise ConfigError("unknown weights", where="weights", expected=", ".join(KINDS), got=config.weights)
    for name, least in {"batch_tokens": 0, "cache_tokens": 0, "seq_len": 0, "tp": 1, "pp": 1}.items():
        if getattr(config, name) < least:
            got = str(getattr(config, name))
            raise ConfigError("a size is too small", where=name, expected=f"{least} or more", got=got)
    try:
        torch.empty(0, device=config.device)
    except (RuntimeError, AssertionError) as error:  # torch built without the device asserts
        raise ConfigError(
            "the device is not available", where="device", got=config.device, fix="use cpu"
        ) from error


def _sum_scores(request: Request, logprobs: Sequence[float], firsts: Sequence[float]) -> Iterator[Score]:
    place = 0
    for continuation in request.continuations:
        end = place + len(continuation)
        logprob = math.fsum(logprobs[place:end])
        if not math.isfinite(logprob):
            raise InputError(
                "the model gives a log-probability that is not finite",
                got=str(logprob),
                fix="use an earlier checkpoint: training has diverged",
            )
        yield Score(logprob=logprob, is_greedy=all(firsts[place:end]))
        place = end


@contextlib.contextmanager
def threads(count: int) -> Iterator[None]:
    """Let torch use so many CPU threads; two processes with a thread per core each wait for one another."""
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

"""The inference engine: a model on its device, which computes log-likelihoods of continuations.

Evaluation, alignment and the Python API run their models through ``Engine``. A scoring request is a context
and its continuations, which are laid out together as one row of tokens (``requests``). The rows of a batch
are packed into one sequence (``packed_rows``) and pass through this rank's layers (``stage``). A prefix that
several requests share is prefilled once (``prefix``).

If a model is sharded, all its ranks make the same calls and get the same results. For text generation, see
the package ``generation``.
"""

import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Self

import numpy as np
import torch
from torch import Tensor

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, IdentityError, InputError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.decoding import Generated, Prompt, StoppingCriteria
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.gpu.first_step import EngineCheck
from tokenmill.inference.packed_rows import PackedScoreRows
from tokenmill.inference.prefix import PagedPrefix
from tokenmill.inference.quantization.quantised import quantise_layers
from tokenmill.inference.requests import (
    ROW_MULTIPLE,
    Ids,
    Score,
    ScoreRequest,
    ScoreRow,
    batches,
    plan,
    row_length,
)
from tokenmill.inference.stage import Stage, TargetScores, load_stage
from tokenmill.inference.uploads import upload
from tokenmill.kernels.checking.fast_paths import set_plain, turn_off, undo_turn_off
from tokenmill.kernels.cpu.memory import keep_freed_memory
from tokenmill.kernels.cpu.panel_products import INT6, has_panel_kernels
from tokenmill.kernels.jit import set_triton
from tokenmill.kernels.packed_products import KINDS
from tokenmill.models.checkpoint.tensor_files import Checkpoint, open_pieces
from tokenmill.models.cpu_threads import count_job_threads
from tokenmill.models.dtypes import dtype_name
from tokenmill.models.parameters import set_dtype
from tokenmill.models.transformer import Transformer
from tokenmill.parallel import devices
from tokenmill.parallel.collectives import Group, World
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.onednn import choose_matmuls
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.tokens.tokenizer import Tokenizer

__all__ = ["Score"]

DTYPES = devices.DTYPES
_UNKNOWN_SEQ_LEN = 2048
"""Context length of a model whose training length is unknown."""
_LOGIT_VALUES = 1 << 24
_GPU_LOGIT_VALUES = 1 << 27
"""Maximum number of logits in memory at once. Larger batches go through the output layer in chunks."""
# Defaults of the options batch_tokens and cache_tokens, by device type.
_BATCH_TOKENS = {"cpu": 2048, "cuda": 1 << 15}
_CACHE_TOKENS = {"cpu": 1 << 14, "cuda": 1 << 17}


class Engine:
    """A model, or one rank's shard of a model, that is ready for inference on its device.

    Attributes:
        config: the options, with device and dtype resolved.
        state: checkpoint metadata, if the model comes from a checkpoint.
        seq_len: context length.
        batch_tokens: maximum number of tokens in one forward pass.
        cache_tokens: capacity of the KV cache, in tokens.
        stage: this rank's layers.
        first_step: the check that compares the fast paths with plain mode. A job attaches its task to
            this check before the engine is used.

    Raises:
        ConfigError: an option is invalid, such as an unknown dtype or device.
    """

    def __init__(self, model: Transformer, config: EngineConfig, state: State | None = None) -> None:
        is_sharded = model.layout.tp.size > 1 or model.layout.pp.size > 1
        if is_sharded:  # a sharded model stays on the device on which its process groups communicate
            check_engine(config)
            weight = next(model.parameters())
            config = replace(config, device=str(weight.device), dtype=dtype_name(weight.dtype))
        config = resolve_engine(config)
        self.config = config
        self.state = state
        self.seq_len = config.seq_len or model.config.learned_positions or _trained_seq_len(state)
        model.config.check_seq_len(self.seq_len, where="seq_len", fix="omit the option seq_len")
        device_type = torch.device(config.device).type
        if device_type == "cpu":
            keep_freed_memory()
        self.batch_tokens = config.batch_tokens or _BATCH_TOKENS.get(device_type, _BATCH_TOKENS["cuda"])
        self.cache_tokens = config.cache_tokens or _CACHE_TOKENS.get(device_type, _CACHE_TOKENS["cuda"])
        self.vocab_size = model.config.vocab_size
        if not is_sharded:
            model = set_dtype(model, DTYPES[config.dtype]).to(torch.device(config.device))
        self.model = model.eval().requires_grad_(False)
        if config.weights:
            quantise_layers(self.model, config.weights)
        self.stage = Stage(self.model)
        choose_matmuls(self.model, model.config.hidden_size, self.stage.device, DTYPES[config.dtype])
        self.first_step = EngineCheck(is_wanted=config.check_first_step)
        self._is_recurrent = model.config.recurrent is not None
        self._switch_len = model.config.switch_len
        self._caches_prefixes = not self._is_recurrent and not model.config.sliding_window

    @classmethod
    def from_checkpoint(
        cls, checkpoint: Checkpoint, config: EngineConfig, world: World | None = None
    ) -> Self:
        """Build an engine from a checkpoint, loading only this rank's shard if ``world`` is given.

        Errors from reading the checkpoint propagate.
        """
        config = resolve_engine(config if world is None else replace(config, device=str(world.device)))
        world = world or World(
            rank=0, mesh=Mesh(), device=torch.device(config.device), store=None, timeout_seconds=0
        )
        stage = load_stage(checkpoint, world, DTYPES[config.dtype], config.weights)
        return cls(stage.model, config, checkpoint.state)

    def check_first_step(self, group: Group | None = None) -> None:
        """On a GPU, turn off the fast paths whose results differ from those of plain mode.

        Scoring and continuous batching call this method before their first step. Only the first call runs the
        comparison. The call is a collective over ``group``, by default the model's ranks.
        """
        turn_off(self.first_step.run(self, group or self.model.layout.model))

    def check_tokenizer(self, tokenizer: Tokenizer) -> None:
        """Reject a tokenizer that the model was not trained with.

        A vocabulary smaller than the model's passes, because models pad theirs.

        Raises:
            IdentityError: the tokenizer has ids that the model lacks, or is not the one the checkpoint names.
        """
        trained_sha256 = (
            self.state.extra.get("tokenizer_sha256", tokenizer.sha256) if self.state else tokenizer.sha256
        )
        if tokenizer.vocab_size > self.vocab_size:
            expected = f"at most {self.vocab_size} ids"
            got = f"{tokenizer.vocab_size} ids"
        elif trained_sha256 != tokenizer.sha256:
            expected = f"sha256 {trained_sha256}"
            got = f"sha256 {tokenizer.sha256}"
        else:
            return
        raise IdentityError(
            "the model was trained with another tokenizer",
            expected=expected,
            got=got,
            fix="use the tokenizer of the checkpoint's run",
        )

    def loglikelihood(self, requests: Sequence[ScoreRequest]) -> list[tuple[Score, ...]]:
        """Score the continuations of each request, and return the scores in the order of the requests.

        The requests need not be sorted by length.

        Raises:
            InputError: a request is empty, too long, or holds an id outside the vocabulary.
        """
        scores = dict(self.scores(requests))
        return [scores[index] for index in range(len(requests))]

    @torch.inference_mode()
    def scores(self, requests: Sequence[ScoreRequest]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """Yield the index and the scores of each request as soon as they are ready.

        With pipeline parallelism the scores come at the end, so that the stages need not wait for results.
        Raises the same errors as ``loglikelihood``.
        """
        for request in requests:
            self._check_request(request)
        self.check_first_step()
        distinct = [
            replace(request, continuations=tuple(dict.fromkeys(request.continuations)))
            for request in requests
        ]
        if not self._caches_prefixes:
            distinct = [replace(request, num_shared=0) for request in distinct]
        for index, scores in self._score_distinct(distinct):
            score_of = dict(zip(distinct[index].continuations, scores, strict=True))
            # Duplicate continuations share one score, so that rounding cannot rank one above another.
            yield index, tuple(score_of[continuation] for continuation in requests[index].continuations)

    def _score_distinct(self, requests: Sequence[ScoreRequest]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """Yield the index and the scores of requests that have no duplicate continuations.

        Normally the continuations of a request share one row with their context. Each gets a separate row if
        the model has recurrent layers, or if only some of them exceed the length at which LongRoPE switches
        to its long factors.
        """
        is_long = [request.is_long(self._switch_len) for request in requests]
        # A shared prefix is prefilled with LongRoPE's short factors, so a long request cannot use it.
        requests = [
            replace(request, num_shared=0) if long else request
            for request, long in zip(requests, is_long, strict=True)
        ]
        # is_long is None for a request that has both short and long continuations.
        separate = [index for index, long in enumerate(is_long) if self._is_recurrent or long is None]
        packed = sorted(set(range(len(requests))) - set(separate))
        for offset, scores in self._score_packed([requests[index] for index in packed]):
            yield packed[offset], scores
        for offset, scores in self._score_separately([requests[index] for index in separate]):
            yield separate[offset], scores

    def _score_packed(self, requests: Sequence[ScoreRequest]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """Yield scores, using one row for all continuations of a request."""
        uncollected: list[tuple[list[int], TargetScores | None]] = []
        for prefix, prefix_batches in plan(requests, self.batch_tokens):
            cache = self._prefill_prefix(prefix)
            for batch in prefix_batches:
                uncollected.append((batch, self._score_batch([requests[index] for index in batch], cache)))
                # With several pipeline stages, the scores are collected only after the last batch.
                if self.model.layout.pp.size == 1:
                    yield from self._collect(uncollected.pop(), requests)
        for scored_batch in uncollected:
            yield from self._collect(scored_batch, requests)

    def _score_separately(self, requests: Sequence[ScoreRequest]) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """Yield scores, using a separate row for every continuation."""
        singles = [replace(single, num_shared=0) for request in requests for single in request.apart()]
        lengths = {index: row_length(request) for index, request in enumerate(singles)}
        scores: dict[int, Score] = {}
        for batch in batches(lengths, lengths, self.batch_tokens):
            scored = self._score_batch([singles[index] for index in batch], None)
            scores |= {index: score for index, (score,) in self._collect((batch, scored), singles)}
        start = 0
        for index, request in enumerate(requests):
            end = start + len(request.continuations)
            yield index, tuple(scores[single_index] for single_index in range(start, end))
            start = end

    def _prefill_prefix(self, prefix: Ids) -> PagedPrefix | None:
        """Compute the KV cache of a shared prefix."""
        if not prefix:
            return None
        cache = PagedPrefix(self.stage, len(prefix))
        for start in range(0, len(prefix), self.batch_tokens):
            cache.extend(prefix[start : start + self.batch_tokens], keys_only=True)
        return cache

    def _check_request(self, request: ScoreRequest) -> None:
        parts = (request.context, *request.continuations)
        if len(parts) == 1 or not all(parts):
            raise InputError(
                "a scoring request needs a context and at least one continuation, none of them empty",
                got=str(request)[:200],
            )
        if len(request.fit(self.seq_len).context) != len(request.context):
            raise InputError(
                "a context is longer than the model's limit",
                expected=f"at most {self.seq_len} positions",
                got=f"{len(request.context)} context tokens",
                fix="truncate the context with ScoreRequest.fit",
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
        self, requests: Sequence[ScoreRequest], prefix: PagedPrefix | None
    ) -> TargetScores | None:
        """Score all target tokens of a batch. Returns None on all pipeline stages but the last."""
        rows = [ScoreRow(request) for request in requests]
        hidden_rh, rows_t = self._forward(rows, prefix)
        targets = [id for row in rows for id in row.targets]
        return None if hidden_rh is None else self._score_targets(hidden_rh, rows_t, targets)

    def scoring_logits(self, requests: Sequence[ScoreRequest]) -> Tensor:
        """Return the logits [T, V] that predict the T target tokens of a batch, on every rank.

        The requests must share the same prefix.
        """
        rows = [ScoreRow(request) for request in requests]
        hidden_rh, rows_t = self._forward(rows, self._prefill_prefix(requests[0].prefix))
        logits_tv = None if hidden_rh is None else self.stage.logits(hidden_rh[self._tensor(rows_t)])
        dtype = torch.promote_types(self.stage.dtype, torch.float32)
        template = torch.empty(len(rows_t), self.vocab_size, dtype=dtype, device=self.stage.device)
        return self.stage.broadcast(logits_tv, template)

    def _forward(
        self, rows: Sequence[ScoreRow], prefix: PagedPrefix | None
    ) -> tuple[Tensor | None, list[int]]:
        return self._forward_padded(rows) if self._is_recurrent else self._forward_packed(rows, prefix)

    def _forward_packed(
        self, rows: Sequence[ScoreRow], prefix: PagedPrefix | None
    ) -> tuple[Tensor | None, list[int]]:
        """Run the forward pass on rows that are packed into one sequence.

        Returns:
            The hidden states [R, H] that predict target tokens (None except on the last pipeline stage),
            and for each target token the index of its hidden state.
        """
        has_options = self.model.config.has_score_options
        packed = PackedScoreRows(rows, self.stage.device, prefix, has_options=has_options)
        positions_r, rows_t = self._scored_positions(rows, packed.starts)
        options = {"positions": packed.positions, "wanted": positions_r, **packed.options}
        if window := self.model.config.sliding_window:
            windowed = PackedScoreRows(rows, self.stage.device, window=window, has_options=has_options)
            options["attend"] = packed.attend, windowed.attend
        # LongRoPE chooses its factors by sequence length, so each token gets the length of its row.
        if self._switch_len:
            lengths = [row.end for row in rows for _ in row.ids]
            padding = [0] * (packed.ids.shape[1] - len(lengths))
            options["lengths"] = self._tensor([*lengths, *padding])[None]
        hidden_bsh = self.stage.hidden(packed.ids, **options)
        return None if hidden_bsh is None else hidden_bsh[0], rows_t

    def _forward_padded(self, rows: Sequence[ScoreRow]) -> tuple[Tensor | None, list[int]]:
        """Run the forward pass on right-padded rows, with the same results as ``_forward_packed``."""
        longest = max(len(row.ids) for row in rows)
        width = longest + -longest % ROW_MULTIPLE  # rounded up
        ids = self._tensor([id for row in rows for id in (*row.ids, *[0] * (width - len(row.ids)))])
        positions = torch.arange(width, device=self.stage.device)[None]
        positions_r, rows_t = self._scored_positions(rows, range(0, len(rows) * width, width))
        hidden_bsh = self.stage.hidden(ids.view(-1, width), positions=positions)
        return None if hidden_bsh is None else hidden_bsh.flatten(0, 1)[positions_r], rows_t

    def _scored_positions(self, rows: Sequence[ScoreRow], starts: Sequence[int]) -> tuple[Tensor, list[int]]:
        """Find the positions whose hidden states predict target tokens.

        Returns:
            The distinct positions [R], padded to a multiple of ``ROW_MULTIPLE``, and for each target token
            the index of its position among them.
        """
        target_positions = [
            start + offset for start, row in zip(starts, rows, strict=True) for offset in row.scored_at
        ]
        distinct = sorted(set(target_positions))
        index_of = {position: index for index, position in enumerate(distinct)}
        num_padding = -len(distinct) % ROW_MULTIPLE
        padded = distinct + distinct[-1:] * num_padding  # repeats the last position
        return self._tensor(padded), [index_of[position] for position in target_positions]

    def _score_targets(self, hidden_rh: Tensor, rows: Sequence[int], targets: Sequence[int]) -> TargetScores:
        """Score target tokens, given the row of the hidden state that predicts each."""
        max_logits = _LOGIT_VALUES if hidden_rh.is_cpu else _GPU_LOGIT_VALUES
        chunk_rows = max(max_logits // self.vocab_size // ROW_MULTIPLE, 1) * ROW_MULTIPLE
        # Sort the targets into chunks on the host, because doing so on a GPU would force a synchronization.
        chunk_t, row_t = np.divmod(rows, chunk_rows)
        order = np.argsort(chunk_t, kind="stable")
        targets_per_chunk = np.bincount(chunk_t).tolist()
        rows_t, targets_t, unsort_t = upload(
            [row_t[order], np.asarray(targets)[order], np.argsort(order)], self.stage.device
        )
        chunks = zip(
            torch.split(hidden_rh, chunk_rows),
            torch.split(rows_t, targets_per_chunk),
            torch.split(targets_t, targets_per_chunk),
            strict=True,
        )
        chunk_scores = [self.stage.scored(*chunk) for chunk in chunks]
        return TargetScores(
            logprob=torch.cat([scores.logprob for scores in chunk_scores])[unsort_t],
            is_first=torch.cat([scores.is_first for scores in chunk_scores])[unsort_t],
        )

    def _collect(
        self, batch: tuple[list[int], TargetScores | None], requests: Sequence[ScoreRequest]
    ) -> Iterator[tuple[int, tuple[Score, ...]]]:
        """Broadcast a batch's token scores from the last stage, and yield them summed by continuation."""
        indices, scored = batch
        num_targets = sum(len(ids) for index in indices for ids in requests[index].continuations)
        stacked = None if scored is None else torch.stack([scored.logprob, scored.is_first.double()])
        template = torch.empty((2, num_targets), dtype=torch.float64, device=self.stage.device)
        logprobs, is_greedy = self.stage.broadcast(stacked, template).tolist()
        start = 0
        for index in indices:
            end = start + sum(map(len, requests[index].continuations))
            yield index, tuple(_sum_scores(requests[index], logprobs[start:end], is_greedy[start:end]))
            start = end

    def _tensor(self, values: Sequence[int]) -> Tensor:
        return upload([values], self.stage.device)[0]

    def generate(
        self,
        prompts: Sequence[Prompt],
        *,
        max_new_tokens: int,
        sampling: SamplingConfig,
        num_samples: int = 1,
        stop_id: int | None = None,
    ) -> list[tuple[Generated, ...]]:
        """Generate from every prompt, and return the samples in the order of the prompts.

        The arguments and errors are those of ``texts``.
        """
        limits = StoppingCriteria(max_new_tokens=max_new_tokens, stop_id=stop_id)
        outputs = dict(self.texts(prompts, limits=limits, sampling=sampling, num_samples=num_samples))
        return [outputs[index] for index in range(len(prompts))]

    def texts(
        self,
        prompts: Sequence[Prompt],
        *,
        limits: StoppingCriteria,
        sampling: SamplingConfig,
        num_samples: int = 1,
    ) -> Iterator[tuple[int, tuple[Generated, ...]]]:
        """Yield the index and the generated samples of each prompt, using ``generation.generate_texts``."""
        from tokenmill.inference.generation.offline import (
            generate_texts,  # the scheduler is built on this module
        )

        return generate_texts(self, prompts, limits=limits, sampling=sampling, num_samples=num_samples)

    def check_prompt(self, name: str, ids: Ids) -> None:
        """Raise InputError if a prompt is empty, too long, or has an id outside the vocabulary."""
        if not ids:
            raise InputError("a prompt has no tokens", where=name)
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
    return (state.context_len if state else 0) or _UNKNOWN_SEQ_LEN


def check_engine(config: EngineConfig) -> None:
    """Raise ConfigError if an engine option is invalid or the device is not available."""
    devices.choose_dtype(config.dtype, torch.device("cpu"))
    is_supported_int6 = config.weights == INT6 and config.device == "cpu" and has_panel_kernels()
    if config.weights and config.weights not in KINDS and not is_supported_int6:
        raise ConfigError(
            "unknown quantization format for the weights",
            where="weights",
            expected=", ".join(KINDS),
            got=config.weights,
        )
    if config.cache_dtype not in ("auto", "bfloat16"):
        raise ConfigError(
            "unknown dtype of the KV cache",
            where="cache_dtype",
            expected="auto, bfloat16",
            got=config.cache_dtype,
        )
    check_range(config, "batch_tokens", "cache_tokens", "seq_len", at_least=0)
    check_range(config, "tp", "pp", at_least=1)
    if not _is_available(config.device):
        raise ConfigError(
            "the device is not available", where="device", got=config.device, fix="use auto or cpu"
        )


def _is_available(name: str) -> bool:
    if name == "auto":
        return True
    try:
        device = torch.device(name)
        if device.type == "cuda":  # a test tensor would give every rank a CUDA context on the first GPU
            return torch.cuda.is_available() and (device.index or 0) < torch.cuda.device_count()
        torch.empty(0, device=device)
    except (RuntimeError, AssertionError):  # torch asserts if it was built without support for the device
        return False
    return True


def resolve_engine(config: EngineConfig, local_rank: int | None = None) -> EngineConfig:
    """Return the engine options with ``auto`` replaced by a concrete device and dtype.

    If the device is a GPU, it becomes the current one. ``plain`` and ``triton: false`` also take effect here,
    before any weight is loaded.

    Args:
        config: engine options.
        local_rank: selects the GPU, unless the options name one. None selects the current GPU.

    Raises:
        ConfigError: an option is invalid.
    """
    check_engine(config)
    if config.plain:
        set_plain(plain=True)
    if not config.triton:
        set_triton(is_on=False)
    if config.device == "auto" or config.device.startswith("cuda"):
        if local_rank is None:
            local_rank = torch.cuda.current_device() if torch.cuda.is_available() else 0
        device = devices.choose_device(config.device, local_rank)
    else:
        device = torch.device(config.device)
    dtype = dtype_name(devices.choose_dtype(config.dtype, device))
    if device.type != "cpu" and config.cache_dtype not in ("auto", dtype):
        raise ConfigError(
            "on a GPU the KV cache must have the dtype of the weights",
            where="cache_dtype",
            expected=f"auto or {dtype}",
            got=config.cache_dtype,
            fix="use --dtype bfloat16, or omit --cache-dtype",
        )
    return replace(config, device=str(device), dtype=dtype)


def task_engine(config: EngineConfig, task: Task) -> EngineConfig:
    """Resolve the engine options for a task's local rank, and log the device and dtype."""
    from tokenmill.parallel.gpu_check import choose_task_device

    set_triton(is_on=config.triton)  # an earlier job of this process may have turned it off
    set_plain(plain=config.plain)
    # A single process keeps the fast paths that an earlier first-step check turned off, because the next
    # shard of an array job may reuse the cached engine, which does not repeat the check.
    if task.world_size > 1:
        undo_turn_off()
    if config.device == "auto" or config.device.startswith("cuda"):
        config = replace(config, device=str(choose_task_device(config.device, task)))
    config = resolve_engine(config, task.local_rank)
    devices.log_device(task.log, torch.device(config.device), DTYPES[config.dtype], plain=config.plain)
    num_threads = count_job_threads(task, config.num_threads, torch.device(config.device).type, trains=False)
    return replace(config, num_threads=num_threads)


def _sum_scores(
    request: ScoreRequest, logprobs: Sequence[float], is_greedy: Sequence[float]
) -> Iterator[Score]:
    """Yield the score of each continuation of a request, from the scores of its tokens."""
    start = 0
    for continuation in request.continuations:
        end = start + len(continuation)
        logprob = math.fsum(logprobs[start:end])
        if not math.isfinite(logprob):
            raise InputError(
                "the model returned a log-probability that is not finite",
                got=str(logprob),
                fix="use an earlier checkpoint: training has diverged",
            )
        yield Score(logprob=logprob, is_greedy=all(is_greedy[start:end]))
        start = end


@functools.lru_cache(maxsize=1)
def load_engine(pieces: tuple[Piece, ...], config: EngineConfig) -> Engine:
    """Load an engine from the checkpoint in a job's input files.

    The engine is cached, so the next shard that this process takes can reuse it.
    """
    load_engine.cache_clear()  # free the previous model first, because a GPU may not hold both
    checkpoint = open_pieces(pieces)
    check_buffers(checkpoint.state, config)
    return Engine.from_checkpoint(checkpoint, config)


def check_buffers(state: State, config: EngineConfig) -> None:
    """Refuse a custom model whose buffers a GPU would round, unlike in the model's training."""
    if config.dtype == "bfloat16" and config.device != "cpu":
        from tokenmill.models.whole.rounded_buffers import check_stored_buffers  # deferred: for a quick start

        check_stored_buffers(state, "or pass --dtype float32")

"""Sample many rows of logits on their device, each with its own options, with one copy to the host.

``next_tokens`` and draft models call this module on a GPU. It follows the same rules as
``generation.sampling`` and ``speculative.speculation``, and uses the same uniform numbers, which the host
computes. Probabilities are float64. They are summed as integers, which is exact in any order, so a row's
token depends neither on the other rows nor on the kernel that computes the cumulative sum.

Shapes: R rows, V vocab_size, C draft tokens after a row, T logits with a penalty.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from tokenmill.errors import InputError
from tokenmill.inference.generation.sequences import TextRequest, TokenScore
from tokenmill.inference.gpu.sizes import MAX_SAMPLED_LOGITS
from tokenmill.inference.speculative.speculation import (
    TYPICAL_DELTA,
    TYPICAL_EPSILON,
    DraftSample,
    SeededSampler,
)
from tokenmill.inference.uploads import upload_array
from tokenmill.parallel.collectives import Group, broadcast

_UNITS = float(1 << 52)
"""The integer that represents a probability of one."""


@dataclass(frozen=True, kw_only=True)
class LogitsRow:
    """One row of logits to sample a token from, with its options."""

    index: int
    """The index of the row in the logits."""
    request: TextRequest
    step: int
    """The index of the token to sample among the sequence's generated tokens."""
    mask: npt.NDArray[np.bool_] | None = None
    """The mask [V] of the allowed token ids, or None if all are allowed."""
    generated: Sequence[int] | None = None
    """The tokens generated so far, for the request's penalties. With None, no penalties apply."""
    drawn: DraftSample | None = None
    """Draft token to accept or reject."""
    typical: tuple[int, ...] = ()
    """Draft tokens for typical acceptance."""

    @property
    def is_penalized(self) -> bool:
        """Whether penalties change this row's logits."""
        return self.generated is not None and bool(self.request.penalties)

    def uniform(self, purpose: str) -> float:
        """Return the seeded uniform number of this row for a purpose, such as "draft" or "keep"."""
        return SeededSampler(seed=self.request.sampling.seed, name=self.request.name).uniform(
            self.step, purpose
        )


def sample_rows(
    logits_rv: Tensor, rows: Sequence[LogitsRow], group: Group
) -> list[tuple[int, TokenScore | None]]:
    """Sample the token of each row, with its scores if the request asks for them.

    All ranks of ``group`` get the results of its first rank. A token is -1 if the row's logits are not
    finite.
    """
    if not rows:
        return []
    num_top = max(row.request.num_top or 0 for row in rows)
    # The columns of a result are the token, its log-probability, the top ids and their log-probabilities.
    results = logits_rv.new_zeros(len(rows), 2 + 2 * num_top, dtype=torch.float64)
    for chunk, indices_2r in _chunks(rows, logits_rv):
        chunk_rv = logits_rv.index_select(0, indices_2r[1])
        tokens_r = _tokens(chunk_rv, chunk)
        columns = [tokens_r[:, None].double()]
        if any(row.request.num_top is not None for row in chunk):
            columns += _scores(chunk_rv, chunk, tokens_r, num_top)
        chunk_results = torch.cat(columns, dim=1)
        results[:, : chunk_results.shape[1]].index_copy_(0, indices_2r[0], chunk_results)
    values = broadcast(results, group).tolist()
    return [
        (int(result[0]), _score(row, result[1:], num_top)) for row, result in zip(rows, values, strict=True)
    ]


def sample_drafts(logits_rv: Tensor, rows: Sequence[LogitsRow]) -> list[DraftSample]:
    """Sample a draft token for each row, and return it with its float32 distribution on the device.

    At temperature 0 the distribution is empty.
    """
    if not rows:
        return []
    tokens_r = logits_rv.new_zeros(len(rows), dtype=torch.int64)
    distributions = dict[int, Tensor]()
    for chunk, indices_2r in _chunks(rows, logits_rv):
        chunk_rv = logits_rv.index_select(0, indices_2r[1])
        if not chunk[0].request.sampling.temperature:
            tokens_r.index_copy_(0, indices_2r[0], chunk_rv.argmax(dim=1))
            continue
        draft_rv = _distribution(chunk_rv, chunk)
        uniform_r1 = _column([row.uniform("draft") for row in chunk], chunk_rv)
        tokens_r.index_copy_(0, indices_2r[0], _draw(draft_rv, uniform_r1))
        distributions |= zip((row.index for row in chunk), draft_rv.float().unbind(), strict=True)
    empty = logits_rv.new_empty(0)
    pairs = zip(rows, tokens_r.tolist(), strict=True)
    return [DraftSample(token, distributions.get(row.index, empty)) for row, token in pairs]


def _chunks(rows: Sequence[LogitsRow], logits_rv: Tensor) -> Iterator[tuple[list[LogitsRow], Tensor]]:
    """Yield groups of rows that need the same operations, limited to ``MAX_SAMPLED_LOGITS`` each.

    Each group comes with indices [2, R]: the rows' positions in ``rows``, and their positions in the logits.
    """
    numbers_by_operations: dict[tuple[bool, ...], list[int]] = {}
    for number, row in enumerate(rows):
        sampling = row.request.sampling
        operations: tuple[bool, ...] = (row.mask is not None, row.is_penalized)
        if sampling.temperature:
            needs_sort = bool(sampling.top_k) or sampling.top_p < 1
            operations += (needs_sort, row.drawn is not None, bool(row.typical))
        numbers_by_operations.setdefault(operations, []).append(number)
    max_rows = max(MAX_SAMPLED_LOGITS // logits_rv.shape[1], 1)
    for numbers in numbers_by_operations.values():
        for start in range(0, len(numbers), max_rows):
            chunk_numbers = numbers[start : start + max_rows]
            chunk = [rows[number] for number in chunk_numbers]
            indices = np.array([chunk_numbers, [row.index for row in chunk]], np.int64)
            yield chunk, upload_array(indices, logits_rv.device)


def _column(values: Sequence[float], like: Tensor) -> Tensor:
    """Upload one value per row as a float64 column [R, 1]."""
    return upload_array(np.array(values, np.float64)[:, None], like.device)


def _tokens(logits_rv: Tensor, rows: Sequence[LogitsRow]) -> Tensor:
    """Sample the tokens [R] of rows that need the same operations. A row that fails gets -1."""
    if rows[0].is_penalized:
        logits_rv = _penalized(logits_rv, rows)
    if rows[0].mask is not None:
        logits_rv = logits_rv.masked_fill(_forbidden(rows, logits_rv), float("-inf"))
    top_r, tokens_r = logits_rv.max(dim=1)
    if rows[0].request.sampling.temperature:
        target_rv = _distribution(logits_rv, rows)
        uniform_r1 = _column([row.uniform("") for row in rows], logits_rv)
        is_verified = rows[0].drawn is not None
        tokens_r = _verify(target_rv, rows, uniform_r1) if is_verified else _draw(target_rv, uniform_r1)
        if rows[0].typical:
            tokens_r = _typical(target_rv, rows, tokens_r)
    return tokens_r.masked_fill(~top_r.isfinite(), -1)


def _penalized(logits_rv: Tensor, rows: Sequence[LogitsRow]) -> Tensor:
    """Return a float64 copy [R, V] of the logits with penalties, as in ``Penalties.apply``.

    Only the terms of the changed entries are uploaded.
    """
    flat_indices = []
    terms = []
    for number, row in enumerate(rows):
        assert row.request.penalties is not None
        ids, row_terms = row.request.penalties.terms(row.request.ids, row.generated or ())
        flat_indices.append(ids + number * logits_rv.shape[1])
        terms.append(row_terms)
    flat_indices_t = upload_array(np.concatenate(flat_indices), logits_rv.device)
    factors_t, offsets_t = upload_array(np.concatenate(terms, axis=1), logits_rv.device)
    flat = logits_rv.to(torch.float64, copy=True).flatten()
    changed_t = flat.index_select(0, flat_indices_t)
    changed_t = (changed_t / factors_t).where(changed_t > 0, changed_t * factors_t) + offsets_t
    return flat.index_copy_(0, flat_indices_t, changed_t).view(logits_rv.shape)


def _forbidden(rows: Sequence[LogitsRow], logits_rv: Tensor) -> Tensor:
    """Return the mask [R, V] of the tokens that each row forbids. Masks are uploaded as packed bits."""
    masks = [row.mask for row in rows if row.mask is not None]
    vocab_size = logits_rv.shape[1]
    for row, mask in zip(rows, masks, strict=True):
        if mask.shape != (vocab_size,):
            raise InputError(
                "a mask of allowed tokens does not fit the model's vocabulary",
                where=row.request.name,
                expected=f"{vocab_size} values",
                got=f"shape {mask.shape}",
            )
    packed = upload_array(
        np.stack([np.packbits(mask, bitorder="little") for mask in masks]), logits_rv.device
    )
    shifts = torch.arange(8, dtype=torch.uint8, device=logits_rv.device)
    return (packed[..., None] >> shifts).bitwise_and_(1).flatten(1)[:, :vocab_size] == 0


def _distribution(logits_rv: Tensor, rows: Sequence[LogitsRow]) -> Tensor:
    """Return probabilities [R, V] after temperature, top-k, top-p and min-p. Ties go to the lower id."""
    configs = [row.request.sampling for row in rows]
    vocab_size = logits_rv.shape[1]
    order_rv = None
    if configs[0].top_k or configs[0].top_p < 1:
        logits_rv, order_rv = logits_rv.sort(dim=1, descending=True, stable=True)
    temperature_r1 = _column([config.temperature for config in configs], logits_rv)
    weights_rv = (logits_rv - logits_rv.amax(dim=1, keepdim=True).double()).div_(temperature_r1).exp_()
    if order_rv is not None:
        top_k_r1 = _column([min(config.top_k or vocab_size, vocab_size) for config in configs], logits_rv)
        weights_rv.masked_fill_(torch.arange(vocab_size, device=logits_rv.device) >= top_k_r1, 0.0)
        units_rv = _units(weights_rv)
        before_rv = units_rv.cumsum(dim=1).sub_(units_rv)
        # A token is kept if the tokens before it have not reached p, so the first is always kept.
        limit_r1 = _column([config.top_p for config in configs], logits_rv).mul(_UNITS).ceil_().long()
        weights_rv.masked_fill_(before_rv >= limit_r1, 0.0)
        weights_rv = torch.empty_like(weights_rv).scatter_(1, order_rv, weights_rv)
    if any(config.min_p for config in configs):
        weights_rv.masked_fill_(weights_rv < _column([config.min_p for config in configs], logits_rv), 0.0)
    return weights_rv.div_(weights_rv.sum(dim=1, keepdim=True))


def _units(weights_rv: Tensor) -> Tensor:
    """Normalize the weights, and convert them to integers in which ``_UNITS`` is a probability of one."""
    return (weights_rv / weights_rv.sum(dim=1, keepdim=True)).mul_(_UNITS).long()


def _draw(weights_rv: Tensor, uniform_r1: Tensor) -> Tensor:
    """Sample ids [R] by inverting the CDF of unnormalized probabilities.

    The ids are within the vocabulary even if the weights are not finite.
    """
    cumulative_rv = _units(weights_rv).cumsum(dim=1)
    total_r1 = cumulative_rv[:, -1:]
    point_r1 = (uniform_r1 * total_r1).long().minimum(total_r1 - 1)
    return torch.searchsorted(cumulative_rv, point_r1, right=True)[:, 0].clamp_(max=weights_rv.shape[1] - 1)


def _verify(target_rv: Tensor, rows: Sequence[LogitsRow], uniform_r1: Tensor) -> Tensor:
    """Accept or replace each row's draft token by rejection sampling.

    The tokens [R] follow the target distribution, and equal the draft tokens as often as possible.
    """
    samples = [row.drawn for row in rows if row.drawn is not None]
    draft_rv = torch.stack(
        [torch.as_tensor(sample.distribution, device=target_rv.device) for sample in samples]
    )
    tokens_r1 = _column([sample.token for sample in samples], target_rv).long()
    acceptance_r1 = target_rv.gather(1, tokens_r1) / draft_rv.gather(1, tokens_r1)
    residual_rv = (target_rv - draft_rv).clamp_(min=0.0)
    is_kept = _column([row.uniform("keep") for row in rows], target_rv) >= 1 - acceptance_r1
    is_kept |= residual_rv.amax(dim=1, keepdim=True) == 0
    return tokens_r1[:, 0].where(is_kept[:, 0], _draw(residual_rv, uniform_r1))


def _typical(target_rv: Tensor, rows: Sequence[LogitsRow], sampled_r: Tensor) -> Tensor:
    """Apply typical acceptance: take each row's most probable draft token if it passes the threshold.

    Other rows keep their token from ``sampled_r``.
    """
    width = max(len(row.typical) for row in rows)
    padded = [row.typical + row.typical[:1] * (width - len(row.typical)) for row in rows]
    drafts_rc = upload_array(np.array(padded, np.int64), target_rv.device)
    best_r1, index_r1 = target_rv.gather(1, drafts_rc).max(dim=1, keepdim=True)
    # The threshold is min(epsilon, delta * exp(-entropy)).
    limit_r = (TYPICAL_DELTA * target_rv.xlogy(target_rv).sum(dim=1).exp()).clamp(max=TYPICAL_EPSILON)
    return drafts_rc.gather(1, index_r1)[:, 0].where(best_r1[:, 0] > limit_r, sampled_r)


def _scores(logits_rv: Tensor, rows: Sequence[LogitsRow], tokens_r: Tensor, num_top: int) -> list[Tensor]:
    """Return each token's log-probability [R, 1], then the top ids and their log-probs [R, num_top]."""
    temperature_r1 = _column([row.request.score_temperature for row in rows], logits_rv)
    logprobs_rv = (logits_rv / temperature_r1).log_softmax(dim=1)
    chosen_r1 = logprobs_rv.gather(1, tokens_r.clamp(min=0)[:, None])
    if not num_top:
        return [chosen_r1]
    ids_rk = logits_rv.topk(num_top).indices
    return [chosen_r1, ids_rk.double(), logprobs_rv.gather(1, ids_rk)]


def _score(row: LogitsRow, values: Sequence[float], num_top: int) -> TokenScore | None:
    """Convert one row of ``_scores`` to a ``TokenScore`` with as many top tokens as its request wants."""
    if (count := row.request.num_top) is None:
        return None
    ids = values[1 : 1 + count]
    logprobs = values[1 + num_top : 1 + num_top + count]
    return TokenScore(logprob=values[0], top=tuple(zip(map(int, ids), logprobs, strict=True)))

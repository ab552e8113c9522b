"""Code that the recurrent layers Mamba-2 and Gated DeltaNet share.

It covers the state that each sequence keeps during generation, the short convolution, the chunks of context
parallelism, and the initialisation of the decay rates.

With context parallelism, a rank has one or two *chunks* of each sequence. It gathers what it needs from the
other chunks: their last inputs to a convolution, and their effect on the state.

Shape letters, used as suffixes: B batch, S positions, C channels of a convolution, K the inputs before the
first position.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor, nn

from tokenmill.errors import ConfigError
from tokenmill.kernels.convolution import causal_convolution
from tokenmill.models.parameters import Initialiser
from tokenmill.parallel.autograd_collectives import gather_seq
from tokenmill.parallel.context_parallel import join_parts
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import DimSlice, Shape

RecurrentState = dict[str, Tensor]
"""A sequence's state in one layer: the scan's state and each convolution's last inputs, [B, …].

It is empty before the first token.
"""
CachedSequences = Sequence[tuple[int, RecurrentState]]
"""For each sequence of a forward pass, its number of new tokens and its state in one layer.

The sequences are concatenated along the position dim.
"""
_DECODE_BATCH = 64
"""Maximum number of sequences that are decoded at once. Each needs a few copies of its state."""


@runtime_checkable
class StateCache(Protocol):
    """A cache that holds the states of recurrent layers in addition to keys and values."""

    def states(self, layer: int, num_positions: int) -> CachedSequences:
        """Return the sequences of the current forward pass, with their states in one layer."""


class CausalConvolution(nn.Module):
    """A causal depthwise convolution followed by SiLU.

    ``name`` is the key under which a ``RecurrentState`` holds its last inputs.
    """

    def __init__(self, name: str, part: DimSlice, size: int, layout: Layout, *, bias: bool) -> None:
        super().__init__()
        self._name = name
        self._reach = size - 1  # number of earlier inputs that each output depends on
        self._layout = layout
        self.weight = nn.Parameter(torch.empty(part.length, 1, size))
        self.bias = nn.Parameter(torch.empty(part.length)) if bias else None
        bias_placement = Placement(
            shape=(part.size,), offset=(part.start,), sums=part.sums, is_owner=part.is_owner
        )
        self.placements = {
            "weight": replace(bias_placement, shape=(part.size, 1, size), offset=(part.start, 0, 0))
        }
        if bias:
            self.placements["bias"] = bias_placement
        self.draws: dict[str, Initialiser] = {"weight": _uniform(1 / math.sqrt(size))}

    def forward(self, x_bsc: Tensor, sequences: CachedSequences, positions: Tensor | None) -> Tensor:
        """Convolve [B, S, C], which continues the cached ``sequences`` or else starts new ones.

        With context parallelism, the input is this rank's chunks. ``positions`` [B, S] holds each token's
        position in its document. If it is given, no input passes from one document to the next.

        Raises:
            ConfigError: with context parallelism, a chunk has fewer tokens than the convolution looks back.
        """
        if sequences:
            return continue_sequences(self._step, [x_bsc], self._name, sequences)
        layout = self._layout
        reach = self._reach
        if layout.cp.size == 1:
            return self._convolve(x_bsc, None, positions)
        chunks = local_chunks(x_bsc, layout)
        if chunks[0].shape[1] < reach:
            raise ConfigError(
                "a context parallel chunk of a sequence is shorter than the convolution's look-back window",
                where="seq_len",
                expected=f"at least {reach} tokens in each chunk",
                got=str(chunks[0].shape[1]),
                fix="use fewer context parallel ranks",
            )
        # Each chunk needs the last inputs of the chunk before it. The first chunk gets zeros.
        local_tails = torch.stack([chunk[:, chunk.shape[1] - reach :] for chunk in chunks])
        tails = gather_chunks(local_tails, layout)
        # Use all of the gathered tensor on every rank, because all ranks must take part in its backward pass.
        previous_inputs = torch.cat([self._zeros(x_bsc)[None], tails[:-1]])
        chunk_positions = [None] * len(chunks) if positions is None else local_chunks(positions, layout)
        outputs = [
            self._convolve(chunk, previous_inputs[chunk_id], positions_bs)
            for chunk, chunk_id, positions_bs in zip(chunks, chunk_ids(layout), chunk_positions, strict=True)
        ]
        return torch.cat(outputs, dim=1)

    def _zeros(self, x_bsc: Tensor) -> Tensor:
        return x_bsc.new_zeros(len(x_bsc), self._reach, x_bsc.shape[2])

    def _step(self, before_bkc: Tensor | None, x_bsc: Tensor) -> tuple[Tensor, Tensor]:
        """Convolve new inputs after the cached ones, and return the outputs and the new last inputs."""
        before_bkc = self._zeros(x_bsc) if before_bkc is None else before_bkc
        last_bkc = torch.cat([before_bkc, x_bsc], dim=1)[:, x_bsc.shape[1] :].clone()
        return self._convolve(x_bsc, before_bkc, None), last_bkc

    def _convolve(self, x_bsc: Tensor, before_bkc: Tensor | None, positions: Tensor | None) -> Tensor:
        return causal_convolution(x_bsc, self.weight, self.bias, before_bkc, positions)


def continue_sequences(
    step: Callable[..., tuple[Tensor, Tensor]],
    inputs: Sequence[Tensor],
    name: str,
    sequences: CachedSequences,
) -> Tensor:
    """Continue each of the concatenated sequences from its cached state, and return all outputs.

    ``step`` takes ``state[name]`` and a sequence's inputs, and returns its output and its new state. On a
    GPU, adjacent sequences with one new token each run as one batch. On a CPU they do not, because batching
    would change their rounding.
    """
    may_batch = not inputs[0].is_cpu and len(inputs[0]) == 1
    batches = _batches(sequences, name) if may_batch else [(n, [state]) for n, state in sequences]
    outputs = []
    start = 0
    for length, states in batches:
        batch_inputs = [tensor[:, start : start + length * len(states)] for tensor in inputs]
        start += length * len(states)
        if len(states) == 1:
            output, states[0][name] = step(states[0].get(name), *batch_inputs)
            outputs.append(output)
            continue
        # Move the sequences' single tokens from the position dim to the batch dim, and back afterwards.
        old_states = torch.cat([state[name] for state in states])
        output, new_states = step(old_states, *(piece.transpose(0, 1) for piece in batch_inputs))
        outputs.append(output.transpose(0, 1))
        for state, new_state in zip(states, torch.split(new_states, 1), strict=True):
            state[name] = new_state
    return torch.cat(outputs, dim=1)


def _batches(sequences: CachedSequences, name: str) -> Iterator[tuple[int, list[RecurrentState]]]:
    """Yield groups of adjacent sequences that can run as one batch, as (length, states).

    Only sequences that have one new token and an existing state are grouped.
    """

    def is_decoding(sequence: tuple[int, RecurrentState]) -> bool:
        num_new_tokens, state = sequence
        return num_new_tokens == 1 and name in state

    for decodes, group in itertools.groupby(sequences, is_decoding):
        members = list(group)
        batch_size = _DECODE_BATCH if decodes else 1
        for first in range(0, len(members), batch_size):
            num_new_tokens, _ = members[first]
            yield num_new_tokens, [state for _, state in members[first : first + batch_size]]


def local_chunks(part: Tensor, layout: Layout) -> list[Tensor]:
    """Split [B, S, …] into this context parallel rank's contiguous chunks."""
    if layout.cp.size == 1:  # avoid a split, whose backward pass would copy the gradient
        return [part]
    return list(part.chunk(len(chunk_ids(layout)), dim=1))


def chunk_resets(positions: Tensor | None, layout: Layout) -> Sequence[Tensor | None]:
    """Return a mask [B, S] of the documents' first tokens for each of this rank's chunks.

    Without ``positions``, each entry is None.
    """
    return [None] * len(chunk_ids(layout)) if positions is None else local_chunks(positions == 0, layout)


def split_heads(part: Tensor, width: int) -> Tensor:
    """Reshape [B, S, heads · width] to [B, S, heads, width]."""
    return part.reshape(*part.shape[:2], -1, width)


def chunk_ids(layout: Layout) -> list[int]:
    """Return the indices, within the sequence, of this context parallel rank's chunks."""
    rank, size = layout.cp.rank, layout.cp.size
    if layout.context_order == "zigzag" and size > 1:
        return [rank, 2 * size - 1 - rank]
    return [rank]


def gather_chunks(mine: Tensor, layout: Layout) -> Tensor:
    """Gather per-chunk values [local chunks, …] from all context parallel ranks, in sequence order."""
    gathered = gather_seq(mine, layout.cp, dim=0)
    return join_parts(gathered.chunk(layout.cp.size), layout.context_order, dim=0)


def _uniform(bound: float) -> Initialiser:
    def draw(shape: Shape, generator: torch.Generator) -> Tensor:
        return torch.empty(shape, device="cpu").uniform_(-bound, bound, generator=generator)

    return draw


def draw_log_rates(shape: Shape, generator: torch.Generator) -> Tensor:
    """Sample the logarithms of decay rates that are uniform in 1 … 16, as in state-spaces/mamba."""
    return torch.empty(shape, device="cpu").uniform_(1, 16, generator=generator).log()


def draw_dt_bias(min_dt: float, max_dt: float) -> Initialiser:
    """Return an initialiser for ``dt_bias``: the inverse softplus of log-uniform time steps.

    Source: arXiv:2312.00752, section 3.6.
    """

    def draw(shape: Shape, generator: torch.Generator) -> Tensor:
        bounds = math.log(min_dt), math.log(max_dt)
        dt = torch.empty(shape, device="cpu").uniform_(*bounds, generator=generator).exp()
        return dt + (-(-dt).expm1()).log()

    return draw

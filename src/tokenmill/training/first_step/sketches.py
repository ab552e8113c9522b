"""Sketches: small summaries of a pass's tensors, from which the distance to another pass is estimated.

The first-step check compares two passes, but a second copy of all gradients would not fit into memory, and
norms alone miss a wrong direction. A sketch multiplies a tensor by a few columns of random signs. That
preserves distances in expectation (Johnson and Lindenstrauss), whatever form the error has.

Each sketch is stored under the words that name it in a message, such as "the output of block 3".
"""

import functools
import math
import re
import statistics
from collections import defaultdict
from typing import NamedTuple

import torch
from torch import Tensor

from tokenmill.parallel.collectives import Group, all_reduce, gather_objects
from tokenmill.training.optimization.clipping import all_names

LOSS = "the loss"
HEAD_INPUT = "the head's input"
ALL_TOKENS = " over all tokens"
"""Suffix of the name of a deviation that is averaged over all tokens."""
MEDIAN = " in the median block"
"""Suffix of the name of a deviation that is the median over the blocks.

Averages and medians vary less than the worst token or block, so they reveal smaller errors.
"""
MIN_MEDIAN_BLOCKS = 3
# With 16 columns a distance is known to about a fifth, and the signs' scale of 1/4 is exact in any dtype.
_COLUMNS = 16
# A loss over fewer tokens than this gets a wider limit, since a single token of a trained model can be off
# by up to ten times the limit of the loss.
_MIN_AVERAGED_TOKENS = 128
_FEW_VALUES_SPREAD = 2.0
"""Factor on the measured noise of a gradient with few values, whose error varies more between draws."""
_TINY = 1e-30


class Sketch(NamedTuple):
    """A random projection [R, K] of R vectors, which roughly keeps distances, and the vectors' norms."""

    rows: Tensor
    norms: Tensor


class Sketches:
    """One rank's summaries of the tensors of one pass in the first-step check, by the tensors' names.

    Attributes:
        has_noise: whether the pass was disturbed, to measure how much the model amplifies rounding.
        tokens: values that are compared token by token, so that one wrong row among thousands shows.
        gradients: this rank's part of each parameter's gradient, as one row.
        unmatched: the name of a value that plain mode lacks or has in another shape. Empty if there is none.
        loss_spread: the divisor of the loss's deviation, which is above 1 if few tokens are scored.
    """

    def __init__(self, *, has_noise: bool = False) -> None:
        self.has_noise = has_noise
        self.tokens: dict[str, Sketch] = {}
        self.gradients: dict[str, Sketch] = {}
        self.unmatched = ""
        self.loss_spread = 1.0
        self._signs = functools.cache(_draw_signs)

    def add_tokens(self, name: str, values: Tensor) -> None:
        """Add a sketch of per-token values [..., H], unless an earlier microbatch has added this name."""
        if name not in self.tokens and values.numel():
            rows = values.detach().reshape(-1, values.shape[-1])
            self.tokens[name] = Sketch(self._project(rows), torch.linalg.vector_norm(rows, dim=1))

    def add_scalars(self, name: str, values: Tensor) -> None:
        """Add losses or scores, to be compared value by value.

        The error of a value is measured relative to its magnitude, but at least to 1, since a value near zero
        still carries the rounding error of its logits.
        """
        if values.numel():
            self.tokens[name] = Sketch(values.reshape(-1, 1), values.abs().clamp(min=1).reshape(-1))

    def add_mean_loss(self, total: Tensor, num_tokens: int) -> None:
        """Add the mean loss over ``num_tokens`` tokens, with a wider tolerance if they are few."""
        self.add_scalars(LOSS, total / num_tokens)
        self.loss_spread = math.sqrt(max(1, _MIN_AVERAGED_TOKENS / num_tokens))
        self.tokens[LOSS].norms.mul_(self.loss_spread)

    def add_gradient(self, name: str, total: Tensor, count: int) -> None:
        """Add a sketch of a parameter's gradient, given as the sum over ``count`` copies of a microbatch."""
        if total.numel():
            # A matrix is projected along both of its dims. A vector is small enough as it is.
            projected = total if total.dim() < 2 else self._project(self._project(total.flatten(0, -2)).t())
            norm = torch.linalg.vector_norm(total).view(1)
            self.gradients[f"the gradient of {name}"] = Sketch(projected.reshape(1, -1) / count, norm / count)

    def move_to_host(self) -> None:
        """Move the sketches to the host, to free the device's memory for the next pass."""
        self._signs.cache_clear()
        for table in (self.tokens, self.gradients):
            table.update({name: Sketch(rows.cpu(), norms.cpu()) for name, (rows, norms) in table.items()})

    def _project(self, rows: Tensor) -> Tensor:
        """Project vectors [R, N] onto random signs, which leaves at most ``_COLUMNS`` values of each."""
        if rows.shape[1] <= _COLUMNS:
            return rows.clone()
        return rows @ self._signs(rows.shape[1], rows.dtype, rows.device)


def _draw_signs(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a matrix [size, _COLUMNS] of scaled random signs, which is the same in every pass."""
    bits = torch.randint(2, (size, _COLUMNS), generator=torch.Generator().manual_seed(size), dtype=dtype)
    return ((2 * bits - 1) / math.sqrt(_COLUMNS)).to(device, non_blocking=True)


def kind_of(name: str) -> str:
    """Return a tensor's name with its numbers replaced by N, so that it is the same for all layers."""
    return re.sub(r"\d+", "N", name)


class PlainSketches:
    """The reference of the first-step check: summaries of a pass that used only stock torch operators.

    Other passes are compared with it. All ranks must call the comparisons together.

    Args:
        expected: this rank's sketches of plain mode, on the host.
        everyone: the group of all ranks.
        unit: the dtype's ``rounding_unit``.
    """

    def __init__(self, expected: Sketches, everyone: Group, unit: float) -> None:
        self._expected = expected
        self._everyone = everyone
        self._token_names = all_names(expected.tokens, everyone)
        self._gradient_names = all_names(expected.gradients, everyone)

        # Compute the scale by which the distance of each gradient is divided.
        norms = self._add_squares({name: float(sketch.norms) for name, sketch in expected.gradients.items()})
        norms_by_kind = defaultdict(list)
        for name, norm in norms.items():
            norms_by_kind[kind_of(name)].append(norm)
        # A gradient whose terms cancel (by chance, or like that of a key's bias) is small but keeps their
        # rounding error. So measure its distance relative to at least the typical norm.
        min_scale = unit * statistics.median(norms.values() or [0.0])
        self._scales = {
            name: max(norm, statistics.median(norms_by_kind[kind_of(name)]), min_scale, _TINY)
            for name, norm in norms.items()
        }

        # Count the values in each gradient's sketch, over all ranks.
        local_sizes = {name: float(sketch.rows.numel()) for name, sketch in expected.gradients.items()}
        self._sizes = self._reduce(local_sizes, self._gradient_names, "sum")

    def measure_deviations(self, found: Sketches) -> dict[str, float]:
        """Return each value's relative deviation from plain mode, which is the same on all ranks.

        A deviation is infinite if a number is not finite.
        """
        # Per-token values: the worst token of any rank, and the average over the tokens.
        local_worst = {name: self._find_worst_row(name, found)[0] for name in self._expected.tokens}
        deviations = self._reduce(local_worst, self._token_names, "max")
        deviations |= self._average_tokens(found)

        # Gradients of parameters: the distance over the parts of all ranks.
        local_distances = {
            name: float(_measure_distances(sketch, found.gradients.get(name)))
            for name, sketch in self._expected.gradients.items()
        }
        for name, distance in self._add_squares(local_distances).items():
            deviations[name] = distance / self._scales[name] if math.isfinite(distance) else math.inf
            if found.has_noise and self._sizes[name] < _COLUMNS:
                deviations[name] *= _FEW_VALUES_SPREAD

        # The median over the blocks, for each kind of value that occurs often enough.
        deviations_by_kind = defaultdict(list)
        for name, deviation in deviations.items():
            if not self.has_rows(name):
                deviations_by_kind[kind_of(name)].append(deviation)
        medians = {
            kind + MEDIAN: statistics.median(values)
            for kind, values in deviations_by_kind.items()
            if len(values) >= MIN_MEDIAN_BLOCKS
        }
        return deviations | medians

    def _average_tokens(self, found: Sketches) -> dict[str, float]:
        """Return each value's deviation over all tokens together, from the rank where it is largest."""
        local = {}
        for name, sketch in self._expected.tokens.items():
            distance = float(_measure_distances(sketch, found.tokens.get(name)).sum())
            deviation = distance / max(float(sketch.norms.double().sum()), _TINY)
            local[name + ALL_TOKENS] = deviation if math.isfinite(deviation) else math.inf
        return self._reduce(local, [name + ALL_TOKENS for name in self._token_names if name != LOSS], "max")

    def has_rows(self, name: str) -> bool:
        """Return whether a value is compared token by token."""
        return name in self._token_names

    def locate(self, name: str, found: Sketches) -> str:
        """Return a tensor's name for a message, with the rank and token at which it deviates most.

        A tensor that is not compared token by token is returned with its name alone.
        """
        if not self.has_rows(name):
            return name
        # A rank without this tensor reports -1, so that it is never the worst.
        local_worst = self._find_worst_row(name, found) if name in self._expected.tokens else (-1.0, 0)
        deviations, rows = zip(*gather_objects(local_worst, self._everyone), strict=True)
        rank = deviations.index(max(deviations))
        return f"{name} on rank {rank}" if name == LOSS else f"{name} at token {rows[rank]} of rank {rank}"

    def _find_worst_row(self, name: str, found: Sketches) -> tuple[float, int]:
        """Return the largest relative deviation of any of this rank's tokens, and the index of that token."""
        expected = self._expected.tokens[name]
        norms = expected.norms.double()
        scales = norms.maximum(norms.mean()).clamp(min=_TINY)
        deviations = _measure_distances(expected, found.tokens.get(name)) / scales
        deviation, row = deviations.where(deviations.isfinite(), math.inf).max(dim=0)
        return float(deviation), int(row)

    def _add_squares(self, norms: dict[str, float]) -> dict[str, float]:
        """Combine each rank's partial norms into the norm of each whole gradient."""
        squares = {name: norm * norm for name, norm in norms.items()}
        totals = self._reduce(squares, self._gradient_names, "sum")
        return {name: math.sqrt(total) for name, total in totals.items()}

    def _reduce(self, local: dict[str, float], names: list[str], operation: str) -> dict[str, float]:
        """All-reduce the values with these names. A name that this rank lacks counts as 0."""
        if not names:
            return {}
        values = torch.tensor([local.get(name, 0.0) for name in names], dtype=torch.float64)
        reduced = all_reduce(values.to(self._everyone.device), self._everyone, operation=operation)
        return dict(zip(names, reduced.tolist(), strict=True))


def _measure_distances(expected: Sketch, found: Sketch | None) -> Tensor:
    """Return the distance [R] between each row of two sketches."""
    if found is None:  # no gradient has reached the value, which counts as zeros
        return expected.norms.double()
    distances: Tensor = torch.linalg.vector_norm(found.rows.double() - expected.rows.double(), dim=1)
    return distances

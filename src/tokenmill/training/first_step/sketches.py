"""Small summaries of what a pass computes, from which its distance to another pass can be estimated.

A second copy of the gradients would not fit, and norms alone miss a wrong direction. A product with a few
columns of random signs keeps distances in expectation (Johnson and Lindenstrauss), whatever the error's form.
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

__all__: list[str] = []

LOSS = "the loss"
HEAD_INPUT = "the head's input"
ALL_TOKENS = " over all tokens"
MEDIAN = " in the median block"
"""Endings of the names of averages. They vary less than the worst token or block, so small errors show."""
MIN_MEDIAN_BLOCKS = 3
_COLUMNS = 16  # a distance is then known to about a fifth, and the scale of the signs is exact in any dtype
_MIN_AVERAGED_TOKENS = 128  # one token of a trained model is off by up to ten times the limit of the loss
_FEW_VALUES_SPREAD = 2.0
"""Factor on the noise in a gradient of few values, whose error varies more from draw to draw."""
_TINY = 1e-30


class Sketch(NamedTuple):
    """Rows [R, K] that lie as far apart as the R vectors which they stand for, and those vectors' norms."""

    rows: Tensor
    norms: Tensor


class Sketches:
    """One rank's summaries of a pass, by the words that name them in a message.

    Attributes:
        has_noise: the pass was disturbed, to measure how far the model amplifies rounding.
        tokens: values that are compared token by token, so that one wrong row among thousands shows.
        gradients: this rank's part of each parameter's gradient, as one row.
        unmatched: the name of a value that plain mode lacks, or has in another shape; or empty.
        loss_spread: the divisor of the loss's deviation; above 1 if few tokens are scored.
    """

    def __init__(self, *, has_noise: bool = False) -> None:
        self.has_noise = has_noise
        self.tokens: dict[str, Sketch] = {}
        self.gradients: dict[str, Sketch] = {}
        self.unmatched = ""
        self.loss_spread = 1.0
        self._signs = functools.cache(_draw_signs)

    def add_tokens(self, name: str, values: Tensor) -> None:
        """Add values [..., H], unless an earlier microbatch has."""
        if name not in self.tokens and values.numel():
            rows = values.detach().reshape(-1, values.shape[-1])
            self.tokens[name] = Sketch(self._project(rows), torch.linalg.vector_norm(rows, dim=1))

    def add_scalars(self, name: str, values: Tensor) -> None:
        """Add losses or scores. One near zero has the rounding of its logits, so it counts as 1."""
        if values.numel():
            self.tokens[name] = Sketch(values.reshape(-1, 1), values.abs().clamp(min=1).reshape(-1))

    def add_mean_loss(self, total: Tensor, num_tokens: int) -> None:
        """Add the mean loss of some tokens. If they are few, their roundings average out less."""
        self.add_scalars(LOSS, total / num_tokens)
        self.loss_spread = math.sqrt(max(1, _MIN_AVERAGED_TOKENS / num_tokens))
        self.tokens[LOSS].norms.mul_(self.loss_spread)

    def add_gradient(self, name: str, total: Tensor, count: int) -> None:
        """Add a parameter's gradient, given as the sum over ``count`` copies of a microbatch."""
        if total.numel():
            small = total if total.dim() < 2 else self._project(self._project(total.flatten(0, -2)).t())
            norm = torch.linalg.vector_norm(total).view(1)
            self.gradients[f"the gradient of {name}"] = Sketch(small.reshape(1, -1) / count, norm / count)

    def move_to_host(self) -> None:
        """Free the device's memory for the next pass."""
        self._signs.cache_clear()
        for table in (self.tokens, self.gradients):
            table.update({name: Sketch(rows.cpu(), norms.cpu()) for name, (rows, norms) in table.items()})

    def _project(self, rows: Tensor) -> Tensor:
        if rows.shape[1] <= _COLUMNS:
            return rows.clone()
        return rows @ self._signs(rows.shape[1], rows.dtype, rows.device)


def _draw_signs(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    bits = torch.randint(2, (size, _COLUMNS), generator=torch.Generator().manual_seed(size), dtype=dtype)
    return ((2 * bits - 1) / math.sqrt(_COLUMNS)).to(device, non_blocking=True)


def kind_of(name: str) -> str:
    """Return what the names of a value in all layers have in common."""
    return re.sub(r"\d+", "N", name)


class PlainSketches:
    """Plain mode's sketches, with which those of other passes are compared. Comparisons are collectives.

    Args:
        expected: this rank's sketches, on the host.
        everyone: all ranks.
        unit: the dtype's ``rounding_unit``.
    """

    def __init__(self, expected: Sketches, everyone: Group, unit: float) -> None:
        self._expected = expected
        self._everyone = everyone
        self._token_names = all_names(expected.tokens, everyone)
        self._gradient_names = all_names(expected.gradients, everyone)
        norms = self._add_squares({name: float(each.norms) for name, each in expected.gradients.items()})
        by_kind = defaultdict(list)
        for name, norm in norms.items():
            by_kind[kind_of(name)].append(norm)
        # A gradient whose terms cancel, by chance or as that of a key's bias does, keeps their rounding.
        least = unit * statistics.median(norms.values() or [0.0])
        self._scales = {
            name: max(norm, statistics.median(by_kind[kind_of(name)]), least, _TINY)
            for name, norm in norms.items()
        }
        sizes = {name: float(each.rows.numel()) for name, each in expected.gradients.items()}
        self._sizes = self._reduce(sizes, self._gradient_names, "sum")

    def measure_deviations(self, found: Sketches) -> dict[str, float]:
        """Return the deviation of each value, the same on all ranks; infinite if a number is not finite."""
        local = {name: self._find_worst_row(name, found)[0] for name in self._expected.tokens}
        deviations = self._reduce(local, self._token_names, "max")
        deviations |= self._average_tokens(found)
        distances = {
            name: float(_measure_distances(each, found.gradients.get(name)))
            for name, each in self._expected.gradients.items()
        }
        for name, distance in self._add_squares(distances).items():
            deviations[name] = distance / self._scales[name] if math.isfinite(distance) else math.inf
            if found.has_noise and self._sizes[name] < _COLUMNS:
                deviations[name] *= _FEW_VALUES_SPREAD
        by_kind = defaultdict(list)
        for name, deviation in deviations.items():
            if not self.has_rows(name):
                by_kind[kind_of(name)].append(deviation)
        many = {kind: each for kind, each in by_kind.items() if len(each) >= MIN_MEDIAN_BLOCKS}
        return deviations | {kind + MEDIAN: statistics.median(each) for kind, each in many.items()}

    def _average_tokens(self, found: Sketches) -> dict[str, float]:
        """Return the deviation of all tokens together, on the rank where it is largest."""
        local = {}
        for name, each in self._expected.tokens.items():
            distance = float(_measure_distances(each, found.tokens.get(name)).sum())
            deviation = distance / max(float(each.norms.double().sum()), _TINY)
            local[name + ALL_TOKENS] = deviation if math.isfinite(deviation) else math.inf
        return self._reduce(local, [name + ALL_TOKENS for name in self._token_names if name != LOSS], "max")

    def has_rows(self, name: str) -> bool:
        """Return whether a value is compared token by token."""
        return name in self._token_names

    def locate(self, name: str, found: Sketches) -> str:
        """Return the name of a value, with the row and the rank at which it deviates most, if it has rows."""
        if not self.has_rows(name):
            return name
        local = self._find_worst_row(name, found) if name in self._expected.tokens else (-1.0, 0)
        deviations, rows = zip(*gather_objects(local, self._everyone), strict=True)
        rank = deviations.index(max(deviations))
        return f"{name} on rank {rank}" if name == LOSS else f"{name} at token {rows[rank]} of rank {rank}"

    def _find_worst_row(self, name: str, found: Sketches) -> tuple[float, int]:
        expected = self._expected.tokens[name]
        norms = expected.norms.double()
        scales = norms.maximum(norms.mean()).clamp(min=_TINY)
        deviations = _measure_distances(expected, found.tokens.get(name)) / scales
        deviation, row = deviations.where(deviations.isfinite(), math.inf).max(dim=0)
        return float(deviation), int(row)

    def _add_squares(self, norms: dict[str, float]) -> dict[str, float]:
        squares = {name: norm * norm for name, norm in norms.items()}
        totals = self._reduce(squares, self._gradient_names, "sum")
        return {name: math.sqrt(total) for name, total in totals.items()}

    def _reduce(self, local: dict[str, float], names: list[str], operation: str) -> dict[str, float]:
        if not names:
            return {}
        values = torch.tensor([local.get(name, 0.0) for name in names], dtype=torch.float64)
        reduced = all_reduce(values.to(self._everyone.device), self._everyone, operation=operation)
        return dict(zip(names, reduced.tolist(), strict=True))


def _measure_distances(expected: Sketch, found: Sketch | None) -> Tensor:
    if found is None:  # no gradient has reached it
        return expected.norms.double()
    distances: Tensor = torch.linalg.vector_norm(found.rows.double() - expected.rows.double(), dim=1)
    return distances

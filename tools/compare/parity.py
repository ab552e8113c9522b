"""Train tiny models in every parallel layout and compare them with one process.

Processes of this machine play the ranks. Errors are relative, the largest over ranks, steps and tensors;
gradients are those of the first step, parameters those after the last. A pipeline must be bit-identical.

    python -m tools.compare.parity --quick
    python -m tools.compare.parity --only "moe, ep" "hybrid, tp2 pp2"
"""

import argparse
import functools
import itertools
import math
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from tools.lib import parity_runs
from tools.lib.parity_runs import (
    EIGHT_RANKS,
    FOUR_RANKS,
    MODELS,
    SIX_RANKS,
    TWO_RANKS,
    Case,
    Differences,
    Trace,
)
from tools.lib.program import new_parser, report
from tools.lib.ranks import Ranks, succeeded
from tools.lib.runs import print_versions

LIMITS: Mapping[str, Mapping[str, float]] = {
    "float64": {
        "first_loss": 1e-14,
        "loss": 1e-12,
        "first_norm": 1e-13,
        "gradients": 1e-12,
        "parameters": 1e-10,
        "heldout": 1e-12,
    },
    "float32": {"loss": 5e-6, "gradients": 1e-5},
}
"""Largest error by dtype; what is missing is measured alone."""
COLUMNS = ("first_loss", "loss", "first_norm", "gradients", "parameters", "heldout")
MODEL_OF_MANY_RANKS = "hybrid"
"""It has every part that the others have."""


@dataclass(frozen=True, kw_only=True)
class Cell:
    """A model in a layout."""

    model: str
    layout: str
    case: Case

    @property
    def label(self) -> str:
        """As it is printed."""
        return f"{self.model}, {self.layout}"


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """Measurements of a cell."""

    cell: Cell
    errors: Differences | None
    """None: there is nothing to compare."""
    seconds: float
    problem: str = ""
    """Error message if there is nothing to compare."""

    @property
    def is_bitwise(self) -> bool:
        """Whether gradients and parameters have equal bits."""
        return self.errors is not None and self.errors.gradients == self.errors.parameters == 0

    def share(self, limits: Mapping[str, float]) -> float:
        """The largest error, as a share of its limit."""
        if self.errors is None:
            return float("inf")
        return parity_runs.largest(vars(self.errors)[name] / limit for name, limit in limits.items())

    def is_ok(self, limits: Mapping[str, float]) -> bool:
        """Whether every error is within its limit; NaN is not."""
        return self.share(limits) <= 1 and (self.is_bitwise or not self.cell.case.is_exact)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="2 ranks alone, 3 steps")
    parser.add_argument("--steps", type=int, help="(default: 20, with --quick 3)")
    parser.add_argument("--dtype", choices=sorted(LIMITS), default="float64", help="(default: %(default)s)")
    parser.add_argument("--only", nargs="+", default=[], metavar="CELL", help='such as "moe, ep" or "tp"')
    return parser.parse_args(arguments)


def cells_of(options: argparse.Namespace) -> list[Cell]:
    """Cells to measure, in order of the number of ranks."""
    pairs = [(model, *item) for model, item in itertools.product(MODELS, TWO_RANKS.items())]
    if not options.quick:
        many = {**FOUR_RANKS, **SIX_RANKS, **EIGHT_RANKS}
        pairs += [(MODEL_OF_MANY_RANKS, *item) for item in many.items()]
    cells = [Cell(model=model, layout=layout, case=case) for model, layout, case in pairs]
    wanted = set(options.only)
    return [
        cell
        for cell in cells
        if cell.case.fits(MODELS[cell.model])
        and (not wanted or wanted & {cell.label, cell.model, cell.layout})
    ]


def measure(cells: Sequence[Cell], num_steps: int, dtype: torch.dtype) -> Iterator[Outcome]:
    """Train in every cell and compare; the processes of a size end before the next begin."""

    @functools.cache
    def alone(model: str) -> Trace:
        return parity_runs.alone(MODELS[model], num_steps, dtype)

    for size, group in itertools.groupby(cells, lambda cell: cell.case.mesh.world_size):
        ranks = Ranks(size)
        try:
            for cell in group:
                start = time.monotonic()
                errors, problem = compare(ranks, cell, alone(cell.model), (num_steps, dtype))
                yield Outcome(cell=cell, errors=errors, problem=problem, seconds=time.monotonic() - start)
        finally:
            ranks.close()


def compare(
    ranks: Ranks, cell: Cell, want: Trace, what: tuple[int, torch.dtype]
) -> tuple[Differences | None, str]:
    """Numerical errors of one cell, or None and an error message."""
    mesh = cell.case.mesh
    results = ranks.run(parity_runs.train, MODELS[cell.model], cell.case.parallel, *what, mesh=mesh)
    try:
        return parity_runs.compare(succeeded(results), want), ""
    except AssertionError as error:
        return None, str(error)


def row_of(outcome: Outcome, dtype: str) -> dict[str, Any]:
    """A row of the JSON document."""
    limits = LIMITS[dtype]
    value = outcome.share(limits)
    return {
        "work": f"{outcome.cell.label}, {dtype}",
        "value": value if math.isfinite(value) else None,
        "unit": "largest error in its limit",
        "peer": "one process",
        "ratio": None,
        "at_most": 1,
        "errors": vars(outcome.errors) if outcome.errors else None,
        "is_bitwise": outcome.is_bitwise,
        "must_be_bitwise": outcome.cell.case.is_exact,
        "seconds": round(outcome.seconds, 2),
        "ok": outcome.is_ok(limits),
    }


def line_of(outcome: Outcome, limits: Mapping[str, float]) -> str:
    """A line of the table."""
    if outcome.errors is None:
        return f"{outcome.cell.label:<30} NOT OK: {outcome.problem.splitlines()[0]}"
    numbers = "".join(f"{vars(outcome.errors)[name]:>12.1e}" for name in COLUMNS)
    verdict = "" if outcome.is_ok(limits) else "  NOT OK"
    bitwise = "yes" if outcome.is_bitwise else "no"
    return f"{outcome.cell.label:<30}{numbers}{bitwise:>9}{outcome.seconds:>7.1f}{verdict}"


def head(limits: Mapping[str, float]) -> str:
    """Names of the columns, and the limits."""
    names = "".join(f"{name.replace('_', ' '):>12}" for name in COLUMNS)
    bounds = "".join(f"{limits[name]:>12.0e}" if name in limits else f"{'-':>12}" for name in COLUMNS)
    return f"{'model, layout':<30}{names}{'bitwise':>9}{'s':>7}\n{'at bounds':<30}{bounds}{'pp':>9}"


def main() -> int:
    """Measure, print the table and its rows."""
    options = parse(sys.argv[1:])
    num_steps = options.steps or (3 if options.quick else 20)
    cells, limits = cells_of(options), LIMITS[options.dtype]
    torch.set_num_threads(1)
    print_versions(f"torch {torch.__version__}, gloo")
    print(f"{len(cells)} cells, {num_steps} steps, {options.dtype}; errors relative to one process")
    print(head(limits))
    rows = []
    for outcome in measure(cells, num_steps, getattr(torch, options.dtype)):
        print(line_of(outcome, limits), flush=True)
        rows.append(row_of(outcome, options.dtype))
    return report("parity", rows)


if __name__ == "__main__":
    sys.exit(main())

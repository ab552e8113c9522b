"""Check that activations keep their size as a model grows wider with muP, and do not without it.

    python -m tools.compare.coordinate_check
    python -m tools.compare.coordinate_check --models dense --widths 64 128 256 512 1024 --page check.html

Models of growing width train on one batch for a few steps. For every type of layer, the mean absolute
activation (for output-like layers: its learned part) is fitted against the width on logarithmic scales
(coordinate check: arXiv:2203.03466, appendix D.1). The page shows the lines.
"""

import argparse
import math
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from tools.compare.coordinate_check.model import MODELS, measure, slope, with_mup
from tools.lib.program import Row, new_parser, new_row, report
from tools.lib.runs import print_versions

from tokenmill.run_folder.reporting import svg
from tokenmill.run_folder.reporting.markup import Html
from tokenmill.run_folder.reporting.page import card, full_page

MAX_SLOPE = 0.1
"""Largest slope that counts as none."""
MIN_SLOPE_WITHOUT = 0.3
"""Slope that some type of layer must reach without muP."""
Lines = Mapping[str, list[float]]


def both(name: str, args: argparse.Namespace) -> dict[str, Lines]:
    """Sizes of the activations of a model with muP and without."""
    options = {"learning_rate": args.learning_rate, "num_steps": args.steps, "seeds": range(args.seeds)}
    make = MODELS[name]
    ways: dict[str, Callable[[int], Any]] = {"muP": lambda width: with_mup(make(width)), "usual": make}
    return {way: measure(ways[way], args.widths, **options) for way in ways}


def rows_of(name: str, sizes: Mapping[str, Lines], options: argparse.Namespace) -> list[Row]:
    """With muP a row for every kind of layer; without it one for the steepest."""
    slopes = {
        way: {kind: slope(options.widths, values) for kind, values in lines.items()}
        for way, lines in sizes.items()
    }
    unit, usual = "of the width", slopes["usual"]
    rows = [
        new_row(f"{name}, {kind}: slope with muP", abs(value), unit, peer=usual[kind], at_most=MAX_SLOPE)
        for kind, value in slopes["muP"].items()
    ]
    return [
        *rows,
        new_row(f"{name}: steepest slope without muP", max(usual.values()), unit, at_least=MIN_SLOPE_WITHOUT),
    ]


def section(name: str, way: str, lines: Lines, options: argparse.Namespace) -> Html:
    """A plot, both axes logarithmic."""
    points = {
        kind: [
            (math.log2(width), math.log2(value)) for width, value in zip(options.widths, values, strict=True)
        ]
        for kind, values in lines.items()
    }
    return card(f"{name}, {way}", svg.line_plot("log2 width", "log2 mean |activation|", points))


def main() -> int:
    """Measure, draw, print a table and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--widths", nargs="+", type=int, default=[64, 128, 256, 512])
    parser.add_argument("--steps", type=int, default=4, help="of AdamW (%(default)s)")
    parser.add_argument("--learning-rate", type=float, default=2e-3, help="at the base width (%(default)s)")
    parser.add_argument("--seeds", type=int, default=2, help="models of each width (%(default)s)")
    parser.add_argument("--page", type=Path, help="file for the plots, HTML")
    options = parser.parse_args()
    print_versions(f"torch {torch.__version__}")
    rows: list[Row] = []
    sections: list[Html] = []
    for name in options.models:
        began = time.monotonic()
        sizes = both(name, options)
        rows += rows_of(name, sizes, options)
        sections += [section(name, way, lines, options) for way, lines in sizes.items()]
        print(f"{name}: {time.monotonic() - began:.0f} s", flush=True)
    if options.page:
        options.page.write_text(full_page("Coordinate check", sections), encoding="utf-8")
        print(f"plots: {options.page}")
    return report("coordinate_check", rows, table=True)


if __name__ == "__main__":
    torch.set_num_threads(1)  # the matrices are small: threads would wait for each other
    sys.exit(main())

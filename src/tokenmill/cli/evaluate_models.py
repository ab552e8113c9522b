"""``tokenmill evaluate MODEL…``."""

from typing import Annotated

import typer

from tokenmill.api.evaluation_run import (
    BenchmarkOptions,
    EvaluationRunOptions,
    default_run_dir,
    name_models,
    score_models,
)
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.command import Output
from tokenmill.cli.run import serve_torchrun_rank

__all__ = ["evaluate_models"]


def evaluate_models(
    models: Annotated[
        list[str],
        typer.Argument(
            metavar="[NAME=]MODEL...",
            help="A run, a checkpoint, a folder of Hugging Face, a GGUF file, or OWNER/NAME on the Hub; "
            "with --endpoint, a name on that server.",
        ),
    ],
    *,
    benchmarks: BenchmarkOptions,
    options: EvaluationRunOptions,
    placement: PlacementOptions,
    telling: NotifyOptions,
    output: Output,
) -> None:
    """Score models on a suite or on benchmarks, which are fetched once; the same command continues.

    To compare two runs that are scored: tokenmill evaluate compare RUN_A RUN_B

    For their training curves and options side by side: tokenmill ui RUN_A RUN_B
    """
    places = name_models(models)
    if not options.dry_run:
        serve_torchrun_rank(placement, options.run_dir or default_run_dir(places, benchmarks.section()))
    score_models(places, benchmarks, options, placement, telling, output)

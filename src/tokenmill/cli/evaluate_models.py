"""``tokenmill evaluate MODEL…``: score models on benchmarks.

This is the default command of the ``evaluate`` group. It checks the command-line options, and leaves the
evaluation itself to ``api.evaluation_run``.
"""

import functools
from dataclasses import dataclass, replace
from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.api.evaluation_models import name_models
from tokenmill.api.evaluation_options import BenchmarkOptions, EvaluationRunOptions
from tokenmill.api.evaluation_run import default_run_dir, score_models
from tokenmill.api.evaluation_table import Evaluation
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output, print_warning
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.resources import NO_RESOURCES, ResourceOptions, with_resources
from tokenmill.cli.result_files import check_result_file, write_result_file
from tokenmill.cli.run import serve_torchrun_rank
from tokenmill.config.yaml_values import parse_overrides
from tokenmill.errors import ConfigError
from tokenmill.recipes.benchmarks import MAX_SHARDS


@dataclass(frozen=True, kw_only=True)
class _CommandOptions(EvaluationRunOptions):
    output_file: Annotated[
        str,
        typer.Option(
            "--output-file",
            metavar="FILE",
            help="Also write the scores to a .json, .jsonl or .csv file. --output with such a name does the "
            "same.",
        ),
    ] = ""


def evaluate_models(
    models: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME=]MODEL...",
            help="A run, its checkpoints as RUN@STEP, RUN@best or RUN@all, a Hugging Face folder, a GGUF "
            "file, or OWNER/NAME on the Hub. With --endpoint, pass the model's name on that server. "
            "With --answers, no model is needed.",
            show_default=False,
        ),
    ] = None,
    *,
    benchmarks: BenchmarkOptions,
    options: _CommandOptions,
    resources: ResourceOptions = NO_RESOURCES,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Score models on benchmarks, or on your own test rows.

    Benchmarks are downloaded once. If an evaluation is interrupted, the same command continues it. With the
    same --run-dir, only new models and checkpoints are scored.

    To score each checkpoint during a training run: tokenmill evaluate RUN --follow

    To compare two runs that have been scored: tokenmill evaluate compare RUN_A RUN_B

    For their training curves and options side by side: tokenmill ui RUN_A RUN_B
    """
    model_paths = name_models(models or ())
    scores_path = options.output_file
    if scores_path:
        check_result_file(scores_path, "--output-file", ("benchmark", "model", "metric", "value", "stderr"))
    if (
        scores_path
        and options.output_items
        and storage.absolute(scores_path) == storage.absolute(options.output_items)
    ):
        raise ConfigError(
            "the scores and the per-item results cannot be written to the same file",
            where="--output, --output-items",
            got=scores_path,
        )
    if options.endpoint and any("engine" in override.path for override in parse_overrides(options.overrides)):
        raise ConfigError(
            "engine options such as --dtype have no effect with --endpoint, since the server runs the model",
            fix="remove these options, and pass them to the server",
        )
    options = _apply_resources(options, resources)
    resources.check_site(placement, has_gpus=options.device.startswith("cuda"))
    num_shards = benchmarks.shards or MAX_SHARDS
    if resources.gpus and resources.gpus > num_shards:
        print_warning(
            f"warning: each model is scored in at most {num_shards} shards, and each shard uses one GPU. "
            f"To use all GPUs, pass --shards {resources.gpus}"
        )
    if not options.dry_run:
        default_dir = default_run_dir(
            model_paths, benchmarks.section(), options.answers or (), follows=options.follow
        )
        serve_torchrun_rank(placement, options.run_dir or default_dir)
    write_scores = functools.partial(_write_scores, scores_path) if scores_path else None
    score_models(model_paths, benchmarks, options, placement, notify_options, output, write_scores)


def _write_scores(scores_path: str, evaluation: Evaluation) -> None:
    if evaluation.rows:
        write_result_file(scores_path, evaluation.rows)
    else:
        print_warning(f"note: {scores_path} is not written, since there are no scores yet")


def _apply_resources(options: _CommandOptions, resources: ResourceOptions) -> _CommandOptions:
    """Apply ``--gpus``, ``--time`` and ``--mem`` to the jobs that run a model, with one GPU per task."""
    if options.endpoint and resources != NO_RESOURCES:
        raise ConfigError(
            "resource options have no effect with --endpoint, since no job of this run loads a model",
            where="--gpus, --time, --mem",
            fix="omit these flags; --set jobs.JOB.resources.time_seconds=2h changes a single job",
        )
    values = resources.limits() | ({"tasks": resources.gpus} if resources.gpus else {})
    overrides = with_resources("benchmarks", values, options.overrides)
    return replace(options, device=resources.choose_device(options.device), overrides=overrides)

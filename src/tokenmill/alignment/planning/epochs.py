"""The epochs of each weighted source of a fine-tuning, for its plan."""

from collections.abc import Callable, Sequence

from tokenmill.alignment.configs import ModelOptions, OfflineConfig
from tokenmill.alignment.preparing.sources import plan_sources
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.planning.estimate import InputOrigin, JobEstimate, problem_text
from tokenmill.training.samples.source_use import WeightedUse, with_sources

__all__: list[str] = []


def estimate_weighted(
    config: ModelOptions,
    preparer: InputOrigin,
    estimate_with: Callable[[Sequence[tuple[float, list[str]]]], JobEstimate],
) -> JobEstimate:
    """Return an estimate with the table of sources; ``estimate_with`` gets the weight and URLs of each."""
    rows = preparer.inputs.get("rows", InputOrigin()).source
    key = preparer.option_key("source_weights")
    given = preparer.options["source_weights"]
    all_splits = bool(preparer.option("all_splits", False))
    try:
        sources = plan_sources(given, rows, key, all_splits=all_splits) if rows else {}
    except ConfigError as error:
        return JobEstimate(tables=(), values={}, problem=problem_text(error), is_certain=True, error=error)
    except TokenmillError:  # the job that reads the input reports it in full
        sources = {}
    estimate = estimate_with(list(sources.values()))
    if not (sources and estimate.tables and isinstance(config, OfflineConfig)):
        return estimate
    passes = estimate.duration.num_epochs if estimate.duration else 0.0
    if config.num_epochs != "auto" and not (config.num_steps or config.max_total_tokens):
        passes = config.num_epochs
    uses = {name: WeightedUse(weight, passes) for name, (weight, _) in sources.items()}
    return with_sources(estimate, uses)

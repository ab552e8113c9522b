"""Add a table to a fine-tuning job's plan that shows the epochs over each weighted data source."""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.alignment.configs import ModelOptions, OfflineConfig
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.preparing.sources import describe_left_out, plan_sources
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.planning.estimate import InputOrigin, JobEstimate, problem_text
from tokenmill.run_folder.jobs.plan import make_whole_pieces
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import input_files
from tokenmill.training.samples.source_use import WeightedUse, with_sources

_MAX_COUNTED_BYTES = 1_000_000
"""Maximum size of a source whose rows a plan counts.

For a larger source, the rounding to whole rows rarely matters.
"""


def estimate_weighted(
    config: ModelOptions,
    preparer: InputOrigin,
    estimate_with: Callable[[Sequence[tuple[float, list[str]]]], JobEstimate],
) -> JobEstimate:
    """Return the job's estimate, extended by the table of weighted sources.

    ``estimate_with`` computes the basic estimate from the weight and the URLs of each source.
    """
    rows = preparer.inputs.get("rows", InputOrigin()).source
    key = preparer.option_key("source_weights")
    configured_weights = preparer.options["source_weights"]
    all_splits = bool(preparer.option("all_splits", False))
    try:
        sources = plan_sources(configured_weights, rows, key, all_splits=all_splits) if rows else {}
        num_rows = _count_rows(preparer, rows, sources) if rows else {}
    except ConfigError as error:
        return JobEstimate(tables=(), values={}, problem=problem_text(error), is_certain=True, error=error)
    except TokenmillError:  # the job that reads the input reports it in full
        sources = {}
        num_rows = {}
    estimate = estimate_with(list(sources.values()))
    weights = {name: weight for name, (weight, _) in sources.items()}
    estimate = replace(estimate, warnings=tuple(describe_left_out(weights, num_rows)))
    if not (sources and estimate.tables and isinstance(config, OfflineConfig)):
        return estimate
    passes = estimate.duration.num_epochs if estimate.duration else 0.0
    is_estimate = True
    if config.num_epochs != "auto" and not (config.num_steps or config.max_total_tokens):
        passes = config.num_epochs
        is_estimate = False
    uses = {
        name: WeightedUse(weight, passes, num_rows.get(name), is_estimate) for name, weight in weights.items()
    }
    return with_sources(estimate, uses)


def _count_rows(
    preparer: InputOrigin, rows: Source, sources: Mapping[str, tuple[float, list[str]]]
) -> dict[str, int]:
    """Return the number of rows of each small local source whose weight is not a whole number."""
    sampled = {
        name: urls
        for name, (weight, urls) in sources.items()
        if weight % 1 and all(map(storage.is_local, urls))
    }
    if not sampled:
        return {}
    config = preparer.build_options()
    if not isinstance(config, PrepareConfig):
        return {}
    pieces = {piece.url: piece for piece in make_whole_pieces(input_files(rows, "rows"))}
    counts = {}
    for name, urls in sampled.items():
        source_pieces = [pieces[url] for url in urls]
        if sum(piece.num_bytes for piece in source_pieces) <= _MAX_COUNTED_BYTES:
            with contextlib.suppress(TokenmillError, OSError):  # the job reports a bad file in full
                counts[name] = sum(
                    1 for _ in read_chat_rows(source_pieces, config.reader, config.columns, Account())
                )
    return counts

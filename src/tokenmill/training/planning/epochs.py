"""Predict the epochs that a pretraining job makes over each data source, for ``tokenmill plan``.

The count includes the tokens that earlier pretraining stages have read from the same source, whether those
stages have already run or are only planned.
"""

import contextlib
import functools
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.executors.planning.estimate import InputOrigin, JobEstimate
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.tokens.origins import shards_at
from tokenmill.training.mixture_weights import INPUT as WEIGHTS_INPUT
from tokenmill.training.planning.text_size import estimate_tokens
from tokenmill.training.samples.positions import build_mixture
from tokenmill.training.samples.source_use import (
    SourceKey,
    SourceUse,
    count_tokens,
    identify,
    select_files,
    with_sources,
)
from tokenmill.training.schedules.mixture import Share
from tokenmill.training.trainer_config import SIZE_INPUT, TrainerConfig

# The size of a source with more shards is extrapolated from this many.
_MAX_LOCAL_SHARDS = 256
_MAX_REMOTE_SHARDS = 16


@dataclass(frozen=True)
class _Progress:
    """The steps and tokens that a checkpoint has been trained on, in total and by source."""

    step: int = 0
    consumed_tokens: int = 0
    by_source: Counter[SourceKey] = field(default_factory=Counter)


def with_epochs(
    estimate: JobEstimate, config: TrainerConfig, origins: Mapping[str, InputOrigin]
) -> JobEstimate:
    """Add the table of sources and epochs to an estimate, unless another job will choose the shares."""
    has_chosen_weights = WEIGHTS_INPUT in origins and WEIGHTS_INPUT not in config.mixture
    if has_chosen_weights:
        return estimate
    job_tokens, final_progress = _predict_training(config, origins)
    uses = {}
    for name, tokens in job_tokens.items():
        earlier_tokens = final_progress.by_source[_identify(name, origins)] - tokens
        source_tokens, is_estimate = _measure(name, origins)
        uses[name] = SourceUse(tokens, earlier_tokens, source_tokens, is_estimate)
    return with_sources(estimate, uses)


def _predict_training(
    config: TrainerConfig, origins: Mapping[str, InputOrigin]
) -> tuple[Mapping[str, int], _Progress]:
    """Return the tokens that a job will read from each source, and the totals at its last checkpoint."""
    before = _find_progress(origins.get("checkpoint"))
    batches = config.batches
    if config.start == "state":
        batches = batches.after(step=before.step, consumed_tokens=before.consumed_tokens)
    consumed_tokens = batches.consumed_tokens(config.num_steps)
    first_sample = batches.step(batches.done_steps + 1).first_sample
    samples = range(first_sample, max(first_sample, consumed_tokens // config.seq_len))
    job_tokens = _count_planned(
        tuple(config.mixture.items()), config.seq_len, samples, exact_shares=config.exact_shares
    )
    total = before.by_source.copy()
    for name, tokens in job_tokens.items():
        total[_identify(name, origins)] += tokens
    return job_tokens, _Progress(config.num_steps, consumed_tokens, total)


@functools.lru_cache(maxsize=64)
def _count_planned(
    shares: tuple[tuple[str, Share], ...], seq_len: int, samples: range, *, exact_shares: bool
) -> Mapping[str, int]:
    """Return the tokens that a range of samples takes from each source.

    The result is cached, since every later stage asks again, and fine shares need a large table.
    """
    options = {"mixture": dict(shares), "seq_len": seq_len, "seed": 0, "exact_shares": exact_shares}
    return count_tokens(build_mixture(options, {}), [samples], seq_len)


def _find_progress(origin: InputOrigin | None) -> _Progress:
    """Return what an input checkpoint has been trained on, from its files or from its job's config."""
    if origin is None:
        return _Progress()
    if url := next((url for name, url in origin.files().items() if name.endswith(INDEX_NAME)), ""):
        from tokenmill.training.samples.epochs import count_recorded  # deferred: few plans read job folders

        with contextlib.suppress(TokenmillError, OSError):  # the checks report a damaged checkpoint
            state = state_of(read_index(url))
            return _Progress(state.step, state.consumed_tokens, count_recorded(origin.files()))
    # Without files, predict a pretraining job from its config, unless other jobs choose its size or weights.
    if origin.role.name == "pretraining" and not origin.inputs.keys() & {SIZE_INPUT, WEIGHTS_INPUT}:
        config = origin.build_options()
        if isinstance(config, TrainerConfig):
            _, progress = _predict_training(config, origin.inputs)
            return progress
    # For any other job, only the tokens that its own input checkpoint has read are known.
    return _Progress(by_source=_find_progress(origin.inputs.get("checkpoint")).by_source)


def _identify(source: str, origins: Mapping[str, InputOrigin]) -> SourceKey:
    """Return a key that identifies a source's data across jobs."""
    name, _, folder = source.partition("/")
    origin = origins.get(name, InputOrigin(name=name))
    return identify(source, origin.files(), f"{origin.name}/{folder}")


def _measure(source: str, origins: Mapping[str, InputOrigin]) -> tuple[int, bool]:
    """Return the number of tokens in a source (0 if unknown), and whether that is an estimate."""
    name, _, folder = source.partition("/")
    origin = origins.get(name, InputOrigin())
    if not (files := select_files(source, origin.files())):
        # If the input's folders are not known yet, this is the origin of the whole input.
        source_origin = origins.get(source)
        is_unknown_folder = bool(folder) and source_origin is origin
        return (0 if is_unknown_folder else estimate_tokens(source_origin)), True
    max_read = _MAX_LOCAL_SHARDS if all(map(storage.is_local, files.values())) else _MAX_REMOTE_SHARDS
    try:
        shards = shards_at(replace(origin, files=files.copy), max_read=max_read)
    except TokenmillError:  # the job may read documents instead, and the checks report damaged shards
        return 0, True
    return sum(shard.num_tokens for shard in shards), len(files) > max_read

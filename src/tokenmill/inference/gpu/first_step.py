"""The first-step check of an engine, which compares its fast paths with plain mode.

A *fast path* is an optimized kernel or CUDA graph, and *plain mode* runs without any of them. Before an
``Engine`` is first used on a GPU, this check runs the fixed batch of ``probe`` both ways and compares the
logits. If they differ by more than rounding can explain, it searches for the faulty fast paths, which the
engine then turns off. A job stores the verdict, so that its later attempts and other tasks skip the
comparison.

Shapes: R scored tokens, V vocab_size.
"""

import contextlib
import functools
import logging
import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from tokenmill.config.values import plain
from tokenmill.errors import TokenmillError
from tokenmill.inference.gpu.probe import MIN_LENGTH, ScoringEngine, adding_noise, probe_length, run_probe
from tokenmill.kernels.checking.failed_passes import (
    describe_error,
    doubt_mismatch,
    find_memory_error,
    is_sticky,
    raise_if_only_the_check_ran_out,
    spare_next_attempt,
)
from tokenmill.kernels.checking.fast_paths import (
    FAST_PATHS,
    FastPath,
    in_plain_mode,
    recording_use,
    turned_off,
)
from tokenmill.kernels.checking.search import find_faulty
from tokenmill.kernels.checking.tolerance import rounding_unit, tolerance
from tokenmill.kernels.checking.verdicts import (
    CheckVerdict,
    device_model,
    is_check_due,
    read_verdicts,
    verdicts_url,
    write_verdict,
)
from tokenmill.kernels.jit import reporting_compilations
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.run_folder.jobs.job import Task

_log = logging.getLogger("tokenmill.inference")
_SUBJECT = "engine"
"""The key under which the verdict of the engine's comparison is stored."""
_NOISE_FACTOR = 2
"""A deviation counts as rounding up to this multiple of the effect of rounding-sized noise."""
_MAX_NOISE_PASSES = 3  # several, because the worst deviation under one sample of noise can be small by chance
_MAX_PASSING_DEVIATION = 0.5
"""A relative deviation above this value never passes, even if rounding could explain it."""

_OnError = Callable[[Exception, int], None]
"""A callback for an error that ends the comparison. It gets the error and the number of its pass.

It is called while the fast paths are still set as they were for that pass.
"""


class EngineCheck:
    """The first-step check of one model. It runs once, even if engines are rebuilt for new weights.

    Attributes:
        task: the task whose job stores the verdict for later attempts and other tasks. With None, nothing
            is stored.
        verdict: the result, or None until the check has run.
    """

    def __init__(self, task: Task | None = None, *, is_wanted: bool = True) -> None:
        self.task = task
        self.verdict: CheckVerdict | None = None
        self._is_wanted = is_wanted
        self._off: list[FastPath] = []

    def run(self, engine: ScoringEngine, group: Group) -> tuple[FastPath, ...]:
        """Run the check if it is due, and return the fast paths to turn off.

        This is a collective over ``group``, which holds the ranks of one or more replicas of the model.
        """
        if self.verdict is None and self._is_wanted and is_check_due(engine.stage.device):
            verdicts = self._find_verdicts(engine, group)
            self.verdict = verdicts[_SUBJECT]
            for verdict in verdicts.values():
                self._off += verdict.off
                if group.rank == 0:
                    self._report(verdict)
        return tuple(self._off)

    def _find_verdicts(self, engine: ScoringEngine, group: Group) -> dict[str, CheckVerdict]:
        """Load the stored verdicts, and run the comparison unless its verdict is among them.

        The other stored verdicts name fast paths that have crashed earlier attempts.
        """
        setup = _describe_setup(engine, group)
        url = ""
        # Only rank 0 reads the file, because nodes may see a new file at different times.
        if self.task is not None and group.rank == 0:
            url = verdicts_url(self.task.progress_url, engine.stage.device, setup)
        verdicts: dict[str, CheckVerdict]
        url, verdicts = gather_objects((url, read_verdicts(url) if url else {}), group)[0]
        if _SUBJECT in verdicts:
            return verdicts
        task = self.task
        with (
            turned_off(name for stored in verdicts.values() for name in stored.off),
            reporting_compilations(lambda: task.tell("first-step check") if task else None),
        ):
            verdict = compare_with_plain(engine, group, functools.partial(_advise, url, group.rank))
        # An unchecked outcome is not stored, because the check may succeed with the next checkpoint.
        if url and group.rank == 0 and verdict.outcome != "unchecked":
            write_verdict(url, _SUBJECT, verdict)
        return verdicts | {_SUBJECT: verdict}

    def _report(self, verdict: CheckVerdict) -> None:
        text = f"the engine's {verdict.describe()}"
        if verdict.outcome == "passed":
            (self.task.log if self.task else _log).info("%s", text)
        elif self.task is None:
            _log.warning("warning: %s", text)
        else:
            key = "/".join([_SUBJECT, *verdict.off])
            self.task.alert("first_step_check", text, key=key, outcome=verdict.outcome, off=verdict.off)


def _advise(url: str, rank: int, error: Exception, num_passes: int) -> None:
    """Add advice to an error raised during the check, and record it for the job's next attempt."""
    is_out_of_memory = find_memory_error(error) is not None
    if isinstance(error, TokenmillError) and not is_out_of_memory:
        return
    if url:
        spare_next_attempt(url, _SUBJECT, error, rank=rank, num_passes=num_passes)
        raise_if_only_the_check_ran_out(error, num_passes=num_passes)
    if in_plain_mode() or is_out_of_memory:
        advice = f"to skip the check, use {'check_first_step: false' if url else '--no-check-first-step'}"
    else:
        advice = f"to rule out all fast paths, use {'plain: true' if url else '--plain'}"
    error.add_note(f"This happened during the first-step check; {advice}")


def _describe_setup(engine: ScoringEngine, group: Group) -> dict[str, Any]:
    """Return the properties that determine an engine's kernels. Verdicts are stored under them."""
    config = engine.config
    layout = engine.model.layout
    return {
        "model": plain(engine.model.config),
        "options": [config.dtype, config.weights, config.cuda_graphs, config.compile, probe_length(engine)],
        "layout": [layout.tp.size, layout.pp.size, layout.expert.size],
        "devices": sorted(set(gather_objects(device_model(engine.stage.device), group))),
    }


def compare_with_plain(engine: ScoringEngine, group: Group, on_error: _OnError | None = None) -> CheckVerdict:
    """Compare an engine's logits with those of plain mode, and return the same verdict on all ranks.

    Nothing is stored or turned off.

    Raises:
        GangError: a rank is lost. A kernel's error is raised only if the model is sharded, or if the error
            has destroyed the CUDA context. Otherwise it becomes part of the verdict.
    """
    if probe_length(engine) < MIN_LENGTH:
        return CheckVerdict(outcome="unchecked", detail=f"the model has fewer than {MIN_LENGTH} positions")
    device = engine.stage.device
    with torch.cuda.device(device) if device.type == "cuda" else contextlib.nullcontext():
        return _Comparison(engine, group, on_error).judge()


class _Deviation(NamedTuple):
    """The relative deviation of one probe run's logits from those of plain mode."""

    worst: float
    """The worst token's deviation, which reveals a fault in a single row. Infinite if the run failed."""
    text: str
    median: float = 0.0
    """The median token's deviation, which reveals smaller faults that affect all rows.

    The worst token cannot show those, because trained weights amplify the rounding of a few tokens a lot.
    """
    is_out_of_memory: bool = False


class _Comparison:
    """One comparison of an engine with plain mode, including the search for faulty fast paths."""

    def __init__(self, engine: ScoringEngine, group: Group, on_error: _OnError | None) -> None:
        self._engine = engine
        self._group = group
        self._on_error = on_error
        self._expected: Mapping[str, Tensor] = {}
        self._num_passes = 0
        self._noise_failure = ""
        limit = tolerance(engine.stage.dtype, engine.model.config.num_layers)
        self._worst_limit = limit
        self._median_limit = limit

    def judge(self) -> CheckVerdict:
        """Run the comparison, and return its verdict."""
        # The first run, in plain mode, gives the expected logits.
        with turned_off(FAST_PATHS):
            reference = self._measure()
        if reference.worst == math.inf:
            return CheckVerdict(outcome="unchecked", detail=f"in plain mode, {reference.text}")
        # Run as configured, and record which fast paths are used on any rank.
        with recording_use() as local_paths:
            deviation = self._measure()
        if deviation.is_out_of_memory:
            return CheckVerdict(outcome="unchecked", detail=deviation.text)
        paths_by_rank = gather_objects(sorted(local_paths), self._group)
        used = tuple(name for name in FAST_PATHS if any(name in rank_paths for rank_paths in paths_by_rank))
        # An excess of at most 1 means that the deviation is within the limits.
        self._widen_limits(deviation)
        excess, detail = self._find_excess(deviation)
        if excess <= 1 and deviation.worst > _MAX_PASSING_DEVIATION:
            detail = f"{deviation.text}, but rounding alone may deviate as much"
            return CheckVerdict(outcome="unchecked", used=used, detail=detail)
        if excess <= 1:
            return CheckVerdict(outcome="passed", used=used, detail=detail, excess=excess)
        # The deviation is too large. Find the fast paths that cause it, or else turn all of them off.
        faulty = find_faulty(lambda: self._find_excess(self._measure())[0], used, excess)
        return CheckVerdict(
            outcome="faulty" if faulty else "unexplained",
            off=faulty or tuple(FAST_PATHS),
            used=used,
            detail=doubt_mismatch(detail, self._noise_failure) if excess < math.inf else detail,
            excess=excess if excess < math.inf else None,
        )

    def _find_excess(self, found: _Deviation) -> tuple[float, str]:
        """Return how many times a run's deviation exceeds its limit, and a description.

        Of the worst token and the median token, the one with the larger ratio counts.
        """
        if found.worst == math.inf:
            return math.inf, found.text
        value = found.worst
        limit = self._worst_limit
        text = found.text
        if found.median / self._median_limit > value / limit:
            value = found.median
            limit = self._median_limit
            text = f"the logits of the median token deviate from plain mode by {value:.2g}"
        return value / limit, f"{text}, and the limit is {limit:.2g}"

    def _widen_limits(self, found: _Deviation) -> None:
        """Raise the limits by measuring how much these weights amplify rounding-sized noise.

        Stops as soon as the deviation ``found`` is within the limits.
        """
        engine = self._engine
        for seed in range(_MAX_NOISE_PASSES):
            if self._find_excess(found)[0] <= 1:
                return
            with turned_off(FAST_PATHS), adding_noise(engine, rounding_unit(engine.stage.dtype), seed):
                noise = self._measure()
            if noise.worst < math.inf:
                self._worst_limit = max(self._worst_limit, _NOISE_FACTOR * noise.worst)
                self._median_limit = max(self._median_limit, _NOISE_FACTOR * noise.median)
            else:
                self._noise_failure = noise.text

    def _measure(self) -> _Deviation:
        """Run the probe, and return the largest deviations on any rank from the logits of the first run."""
        layout = self._engine.model.layout
        self._num_passes += 1
        try:
            logits = run_probe(self._engine)
            self._expected = self._expected or logits
            local_deviation = _compare(logits, self._expected)
        except Exception as error:  # whatever a kernel, its compiler or the capture of a graph raises
            # With a sharded model, other ranks are stuck in a collective, so the comparison cannot continue.
            others_wait = layout.model.size > 1 or layout.expert.size > 1
            if others_wait or is_sticky(error):
                if self._on_error:
                    self._on_error(error, self._num_passes)
                raise
            text = f"a pass raised {describe_error(error)}"
            local_deviation = _Deviation(
                math.inf, text, is_out_of_memory=find_memory_error(error) is not None
            )
        by_rank = [_Deviation(*values) for values in gather_objects(list(local_deviation), self._group)]
        return max(by_rank)._replace(median=max(deviation.median for deviation in by_rank))


def _compare(actual: Mapping[str, Tensor], expected: Mapping[str, Tensor]) -> _Deviation:
    """Compare the logits [R, V] of each pass token by token."""
    deviations = {}
    for name, expected_rv in expected.items():
        norms_r = expected_rv.norm(dim=1).clamp(min=torch.finfo(expected_rv.dtype).tiny)
        deviations[name] = (actual[name] - expected_rv).norm(dim=1) / norms_r
        if not deviations[name].isfinite().all():
            return _Deviation(math.inf, f"the logits of {name} are not finite")
    worst, name = max((float(size_r.max()), name) for name, size_r in deviations.items())
    median = float(torch.cat(list(deviations.values())).median())
    return _Deviation(worst, f"the logits of {name} deviate from plain mode by {worst:.2g}", median)

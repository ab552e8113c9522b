"""The first-step check of an engine: the logits of ``probe`` as configured, against those in plain mode.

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

__all__: list[str] = []

_log = logging.getLogger("tokenmill.inference")
_SUBJECT = "engine"
_NOISE_FACTOR = 2
"""A deviation counts as rounding up to this multiple of what noise of a rounding's size does."""
_MAX_NOISE_PASSES = 3  # the worst token of one draw can be small by chance
_MAX_PASSING = 0.5
"""A larger deviation is no agreement, even if rounding explains it."""

_OnError = Callable[[Exception, int], None]
"""Gets an error that ends the comparison and the number of its pass, under the switches of that pass."""


class EngineCheck:
    """The check of one model. It is made once, also if new engines are built as the weights change.

    Attributes:
        task: its job keeps the verdict for later attempts and other tasks; None: nothing is stored.
        verdict: None until the check is made.
    """

    def __init__(self, task: Task | None = None, *, is_wanted: bool = True) -> None:
        self.task = task
        self.verdict: CheckVerdict | None = None
        self._is_wanted = is_wanted
        self._off: list[FastPath] = []

    def run(self, engine: ScoringEngine, group: Group) -> tuple[FastPath, ...]:
        """Return the fast paths to turn off. A collective of ``group``: the ranks of one or more replicas."""
        if self.verdict is None and self._is_wanted and is_check_due(engine.stage.device):
            verdicts = self._find_verdicts(engine, group)
            self.verdict = verdicts[_SUBJECT]
            for verdict in verdicts.values():
                self._off += verdict.off
                if group.rank == 0:
                    self._report(verdict)
        return tuple(self._off)

    def _find_verdicts(self, engine: ScoringEngine, group: Group) -> dict[str, CheckVerdict]:
        """Return the comparison's verdict, and those on fast paths that have ended earlier attempts."""
        setup = _describe_setup(engine, group)
        url = ""
        if self.task is not None and group.rank == 0:  # nodes see a new file at different times
            url = verdicts_url(self.task.progress_url, engine.stage.device, setup)
        verdicts: dict[str, CheckVerdict]
        url, verdicts = gather_objects((url, read_verdicts(url) if url else {}), group)[0]
        if _SUBJECT in verdicts:
            return verdicts
        task = self.task
        with (
            turned_off(name for each in verdicts.values() for name in each.off),
            reporting_compilations(lambda: task.tell("first-step check") if task else None),
        ):
            verdict = compare_with_plain(engine, group, functools.partial(_advise, url, group.rank))
        if url and group.rank == 0 and verdict.outcome != "unchecked":  # the next checkpoint may be sound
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
    """Tell the user, and a job's next attempt, how to get past an error."""
    is_out_of_memory = find_memory_error(error) is not None
    if isinstance(error, TokenmillError) and not is_out_of_memory:
        return
    if url:
        spare_next_attempt(url, _SUBJECT, error, rank=rank, num_passes=num_passes)
        raise_if_only_the_check_ran_out(error, num_passes=num_passes)
    if in_plain_mode() or is_out_of_memory:
        advice = f"to leave it out, use {'check_first_step: false' if url else '--no-check-first-step'}"
    else:
        advice = f"to rule out all fast paths, use {'plain: true' if url else '--plain'}"
    error.add_note(f"This was in the first-step check; {advice}")


def _describe_setup(engine: ScoringEngine, group: Group) -> dict[str, Any]:
    """Return what selects an engine's kernels; its weights do not."""
    config = engine.config
    layout = engine.model.layout
    return {
        "model": plain(engine.model.config),
        "options": [config.dtype, config.weights, config.cuda_graphs, config.compile, probe_length(engine)],
        "layout": [layout.tp.size, layout.pp.size, layout.expert.size],
        "devices": sorted(set(gather_objects(device_model(engine.stage.device), group))),
    }


def compare_with_plain(engine: ScoringEngine, group: Group, on_error: _OnError | None = None) -> CheckVerdict:
    """Return the same verdict on all ranks of a group. Nothing is stored or turned off.

    Raises:
        GangError: a rank is lost. The error of a kernel is raised only if ranks divide the model,
            or if it has ended CUDA's context.
    """
    if probe_length(engine) < MIN_LENGTH:
        return CheckVerdict(outcome="unchecked", detail=f"the model has fewer than {MIN_LENGTH} positions")
    device = engine.stage.device
    with torch.cuda.device(device) if device.type == "cuda" else contextlib.nullcontext():
        return _Comparison(engine, group, on_error).judge()


class _Deviation(NamedTuple):
    """The result of one run of the probe."""

    worst: float
    """That of the worst token, which shows a fault in one row; infinite if there are no finite logits."""
    text: str
    median: float = 0.0
    """Trained weights amplify the rounding of a few tokens most, so this shows smaller faults of all rows."""
    is_out_of_memory: bool = False


class _Comparison:
    def __init__(self, engine: ScoringEngine, group: Group, on_error: _OnError | None) -> None:
        self._engine = engine
        self._group = group
        self._on_error = on_error
        self._expected: Mapping[str, Tensor] = {}
        self._num_passes = 0
        self._noise_failure = ""
        self._worst_limit = self._median_limit = tolerance(engine.stage.dtype, engine.model.config.num_layers)

    def judge(self) -> CheckVerdict:
        with turned_off(FAST_PATHS):
            reference = self._measure()
        if reference.worst == math.inf:
            return CheckVerdict(outcome="unchecked", detail=f"in plain mode, {reference.text}")
        with recording_use() as own:
            found = self._measure()
        if found.is_out_of_memory:
            return CheckVerdict(outcome="unchecked", detail=found.text)
        taken = gather_objects(sorted(own), self._group)
        used = tuple(name for name in FAST_PATHS if any(name in each for each in taken))
        self._widen_limits(found)
        excess, detail = self._find_excess(found)
        if excess <= 1 and found.worst > _MAX_PASSING:
            return CheckVerdict(outcome="unchecked", used=used, detail=f"{found.text}, but so may rounding")
        if excess <= 1:
            return CheckVerdict(outcome="passed", used=used, detail=detail, excess=excess)
        faulty = find_faulty(lambda: self._find_excess(self._measure())[0], used, excess)
        return CheckVerdict(
            outcome="faulty" if faulty else "unexplained",
            off=faulty or tuple(FAST_PATHS),
            used=used,
            detail=doubt_mismatch(detail, self._noise_failure) if excess < math.inf else detail,
            excess=excess if excess < math.inf else None,
        )

    def _find_excess(self, found: _Deviation) -> tuple[float, str]:
        """Return the larger of a run's deviations in multiples of its limit, and its description."""
        if found.worst == math.inf:
            return math.inf, found.text
        size, limit, text = found.worst, self._worst_limit, found.text
        if found.median / self._median_limit > size / limit:
            size, limit = found.median, self._median_limit
            text = f"the logits of the median token deviate from plain mode by {size:.2g}"
        return size / limit, f"{text}, where {limit:.2g} is allowed"

    def _widen_limits(self, found: _Deviation) -> None:
        """Measure how far these weights amplify rounding, for as long as a deviation is unexplained."""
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
        """Run the probe, and return the largest deviations of any rank from its first run."""
        layout = self._engine.model.layout
        self._num_passes += 1
        try:
            logits = run_probe(self._engine)
            self._expected = self._expected or logits
            own = _compare(logits, self._expected)
        except Exception as error:  # whatever a kernel, its compiler or the capture of a graph raises
            others_wait = layout.model.size > 1 or layout.expert.size > 1  # within a forward pass
            if others_wait or is_sticky(error):
                if self._on_error:
                    self._on_error(error, self._num_passes)
                raise
            text = f"a pass raised {describe_error(error)}"
            own = _Deviation(math.inf, text, is_out_of_memory=find_memory_error(error) is not None)
        by_rank = [_Deviation(*each) for each in gather_objects(list(own), self._group)]
        return max(by_rank)._replace(median=max(each.median for each in by_rank))


def _compare(actual: Mapping[str, Tensor], expected: Mapping[str, Tensor]) -> _Deviation:
    """Compare the logits [R, V] of each pass token by token."""
    sizes = {}
    for name, expected_rv in expected.items():
        norms_r = expected_rv.norm(dim=1).clamp(min=torch.finfo(expected_rv.dtype).tiny)
        sizes[name] = (actual[name] - expected_rv).norm(dim=1) / norms_r
        if not sizes[name].isfinite().all():
            return _Deviation(math.inf, f"the logits of {name} are not finite")
    worst, name = max((float(each.max()), name) for name, each in sizes.items())
    median = float(torch.cat(list(sizes.values())).median())
    return _Deviation(worst, f"the logits of {name} deviate from plain mode by {worst:.2g}", median)

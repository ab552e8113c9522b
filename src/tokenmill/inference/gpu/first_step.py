"""The first-step check of an engine: the logits of ``probe`` as configured, against those in plain mode.

Shapes: R scored tokens, V vocab_size.
"""

import contextlib
import logging
import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from tokenmill.errors import TokenmillError
from tokenmill.executors.job import Task
from tokenmill.inference.gpu.probe import MIN_LENGTH, ScoringEngine, adding_noise, probe_length, run_probe
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, FastPath, recording_use, turned_off
from tokenmill.kernels.checking.search import find_faulty, find_suspect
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
from tokenmill.values import plain

__all__: list[str] = []

_log = logging.getLogger("tokenmill.inference")
_SUBJECT = "engine"
_NOISE_FACTOR = 2
"""Two draws of rounding errors differ in their worst token by less than this factor."""
_MAX_TOLERANCE = 0.5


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
        with turned_off(name for each in verdicts.values() for name in each.off), self._watching(url):
            verdict = compare_with_plain(engine, group)
        if url and group.rank == 0 and verdict.outcome != "unchecked":  # the next checkpoint may be sound
            write_verdict(url, _SUBJECT, verdict)
        return verdicts | {_SUBJECT: verdict}

    @contextlib.contextmanager
    def _watching(self, url: str) -> Iterator[None]:
        """Count compilations as progress, and spare the next attempt a fast path that raises an error."""
        task = self.task
        try:
            with reporting_compilations(lambda: task.tell("first-step check") if task else None):
                yield
        except TokenmillError:
            raise
        except Exception as error:
            suspect = None if _is_out_of_memory(error) else find_suspect(error)
            if url and suspect:
                verdict = CheckVerdict(outcome="faulty", off=(suspect,), detail=_describe_error(error))
                write_verdict(url, suspect, verdict)
            error.add_note("This was in the first-step check; to rule out all fast paths, use plain mode.")
            raise

    def _report(self, verdict: CheckVerdict) -> None:
        text = f"the engine's {verdict.describe()}"
        if verdict.outcome == "passed":
            (self.task.log if self.task else _log).info("%s", text)
        elif self.task is None:
            _log.warning("warning: %s", text)
        else:
            key = "/".join([_SUBJECT, *verdict.off])
            self.task.alert("first_step_check", text, key=key, outcome=verdict.outcome, off=verdict.off)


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


def compare_with_plain(engine: ScoringEngine, group: Group) -> CheckVerdict:
    """Return the same verdict on all ranks of a group. Nothing is stored or turned off.

    Raises:
        GangError: a rank is lost. The error of a kernel is raised only if ranks divide the model.
    """
    if probe_length(engine) < MIN_LENGTH:
        return CheckVerdict(outcome="unchecked", detail=f"the model has fewer than {MIN_LENGTH} positions")
    device = engine.stage.device
    with torch.cuda.device(device) if device.type == "cuda" else contextlib.nullcontext():
        return _Comparison(engine, group).judge()


class _Deviation(NamedTuple):
    """The result of one run of the probe."""

    size: float
    """That of the worst token; infinite for an error, or for logits that are not finite."""
    text: str
    is_out_of_memory: bool = False


class _Comparison:
    def __init__(self, engine: ScoringEngine, group: Group) -> None:
        self._engine = engine
        self._group = group
        self._expected: Mapping[str, Tensor] = {}

    def judge(self) -> CheckVerdict:
        with turned_off(FAST_PATHS):
            reference = self._measure()
        if reference.size == math.inf:
            return CheckVerdict(outcome="unchecked", detail=f"in plain mode, {reference.text}")
        with recording_use() as own:
            found = self._measure()
        if found.is_out_of_memory:
            return CheckVerdict(outcome="unchecked", detail=found.text)
        taken = gather_objects(sorted(own), self._group)
        used = tuple(name for name in FAST_PATHS if any(name in each for each in taken))
        limit = self._choose_tolerance(found.size)
        excess = found.size / limit if found.size < math.inf else None
        detail = found.text if excess is None else f"{found.text}, where {limit:.2g} is allowed"
        if found.size <= limit:
            return CheckVerdict(outcome="passed", used=used, detail=detail, excess=excess)
        faulty = find_faulty(lambda: self._measure().size / limit, used, found.size / limit)
        return CheckVerdict(
            outcome="faulty" if faulty else "unexplained",
            off=faulty or tuple(FAST_PATHS),
            used=used,
            detail=detail,
            excess=excess,
        )

    def _choose_tolerance(self, deviation: float) -> float:
        """Return that of the dtype. If it is exceeded, measure how much these weights amplify rounding."""
        engine = self._engine
        limit = tolerance(engine.stage.dtype, engine.model.config.num_layers)
        if deviation <= limit:
            return limit
        with turned_off(FAST_PATHS), adding_noise(engine, rounding_unit(engine.stage.dtype)):
            return max(limit, min(_NOISE_FACTOR * self._measure().size, _MAX_TOLERANCE))

    def _measure(self) -> _Deviation:
        """Run the probe, and return the largest deviation of any rank from its first run."""
        layout = self._engine.model.layout
        try:
            logits = run_probe(self._engine)
            self._expected = self._expected or logits
            own = max(_compare(name, logits[name], each) for name, each in self._expected.items())
        except Exception as error:  # whatever a kernel, its compiler or the capture of a graph raises
            if layout.model.size > 1 or layout.expert.size > 1:  # the others wait within a forward pass
                raise
            own = _Deviation(math.inf, _describe_error(error), _is_out_of_memory(error))
        return max(_Deviation(*each) for each in gather_objects(list(own), self._group))


def _describe_error(error: Exception) -> str:
    return f"a pass raised {type(error).__name__}: {' '.join(str(error).split()):.300}"


def _is_out_of_memory(error: Exception) -> bool:
    return any(isinstance(each, torch.OutOfMemoryError) for each in (error, error.__cause__))


def _compare(name: str, actual_rv: Tensor, expected_rv: Tensor) -> _Deviation:
    """Compare token by token, so that a fault in one row of a batch is not lost in the mean."""
    norms_r = expected_rv.norm(dim=1).clamp(min=torch.finfo(expected_rv.dtype).tiny)
    size = float(((actual_rv - expected_rv).norm(dim=1) / norms_r).max())
    if not math.isfinite(size):
        return _Deviation(math.inf, f"the logits of {name} are not finite")
    return _Deviation(size, f"the logits of {name} deviate from plain mode by {size:.2g}")

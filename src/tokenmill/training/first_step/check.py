"""Compare a model's forward and backward pass with plain mode, block by block, and give a verdict.

``JobCheck`` calls this module for the first-step check. Plain mode uses only stock torch operators.

    plain mode ──► as configured ──► within the dtype's tolerance? ──► passed
                                     └► plain mode with noise: does this model amplify rounding so much?
                                        ├► yes: passed, or not checked if it is above the ceiling
                                        └► no: search for the faulty fast paths

A *deviation* is the relative distance of a tensor from plain mode's. Its *limit* starts at the dtype's
tolerance, and is widened by the effect of the noise, but never beyond a fixed *ceiling*. The *excess* is the
deviation divided by the limit, so an excess of up to 1 passes.

All ranks see the same deviations, so they run the same passes and reach the same verdict.
"""

import contextlib
import gc
import math
from collections.abc import Callable

import torch

from tokenmill.errors import TokenmillError
from tokenmill.kernels.checking.failed_passes import describe_error, doubt_mismatch, find_memory_error
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, FastPath, off_now, recording_use, turned_off
from tokenmill.kernels.checking.search import find_faulty
from tokenmill.kernels.checking.tolerance import rounding_unit, tolerance
from tokenmill.kernels.checking.verdicts import CheckVerdict
from tokenmill.parallel.collectives import gather_objects
from tokenmill.training.first_step.blocks import Tape
from tokenmill.training.first_step.passes import CheckWorkload, comparable_passes, run_pass
from tokenmill.training.first_step.sketches import (
    ALL_TOKENS,
    HEAD_INPUT,
    LOSS,
    MEDIAN,
    MIN_MEDIAN_BLOCKS,
    PlainSketches,
    Sketches,
    kind_of,
)

AroundPass = Callable[[], contextlib.AbstractContextManager[object]]
"""A function that returns the context for one pass, in which a job reports progress and records errors."""

_NOISE_MARGIN = 3.0
"""A deviation counts as rounding up to this multiple of the deviation that rounding-sized noise causes."""
_MEDIAN_NOISE_MARGIN = 2.0  # a median varies little from draw to draw
_WORST_BLOCK_SPREAD = 2.0
"""Factor on the tolerance for single tokens and parameters, if there are enough blocks for a median."""
_NUM_NOISE_PASSES = 3  # one draw can be small by chance, above all for a parameter of few values
_MAX_NOISE_PASSES = 8
"""Number of noise passes for a near miss.

The error of the worst token has a long tail, which a few draws of noise can miss.
"""
_MAX_NEAR_EXCESS = 2.0
"""Largest excess of a single token that counts as a near miss, and so earns more noise passes."""
_CEILING = 0.25
"""Largest deviation of a whole tensor that can pass, however much the noise explains.

Single tokens and averages have their own ceilings.
"""
_TOKEN_CEILING = 0.5
_AVERAGE_CEILING = 0.1  # for the loss, and for the median over the blocks
_FP8_MEDIAN_CEILING = 0.15  # gradients keep two mantissa bits, so correct passes differ by about a tenth
_HEAD_GRADIENT = f"the gradient of {HEAD_INPUT}{ALL_TOKENS}"
"""Name of the gradient of the head's input, whose limit is not widened by noise.

Noise changes the rounding of all logits, whereas the two compared modes round nearly all of them alike.
"""


def check_workload(work: CheckWorkload, around_pass: AroundPass = contextlib.nullcontext) -> CheckVerdict:
    """Compare a microbatch as configured with plain mode, and return the verdict. All ranks must call it.

    It works on any device, turns no fast path off, and changes nothing in the model but the gradients. With
    one rank, an error in a pass becomes part of the verdict. With more ranks it is raised, since the other
    ranks are waiting in some collective.
    """
    with comparable_passes(work):
        return _Comparison(work, around_pass).judge()


class _Comparison:
    """Runs the passes of one check, and keeps the limits for their deviations."""

    def __init__(self, work: CheckWorkload, around_pass: AroundPass) -> None:
        self._work = work
        self._around_pass = around_pass
        self._everyone = work.model.layout.everyone
        # Run two copies of the microbatch if the job accumulates gradients, to check the accumulation too.
        self._count = 2 if work.learns and work.accumulates else 1
        self._unit = rounding_unit(work.model.dtype)
        self._tolerance = tolerance(work.model.dtype, num_layers=1)
        self._worst_block_spread = (
            _WORST_BLOCK_SPREAD if work.model.config.num_layers >= MIN_MEDIAN_BLOCKS else 1.0
        )
        # Limits by the kind of value (see `kind_of`). Kinds without an entry get the dtype's tolerance.
        self._limits = {LOSS: self._unit}  # the roundings of the tokens average out in the loss
        self._tape = Tape()
        self._error = ""  # description of the error of the last failed pass
        self._noise_failure = ""  # the same, for the last failed pass with noise
        self._is_out_of_memory = False

    def judge(self) -> CheckVerdict:
        """Run plain mode and then the configured pass, and return the verdict."""
        # 1. Plain mode gives the reference. Comparing it with itself reveals values that are not finite.
        plain = self._run_plain()
        if plain is None:
            return CheckVerdict(outcome="unchecked", detail=f"plain mode raised {self._error}")
        reference = PlainSketches(plain, self._everyone, self._unit)
        name, excess = self._find_worst(reference.measure_deviations(plain))
        if math.isinf(excess):
            return CheckVerdict(outcome="unchecked", detail=f"{name} is not finite even in plain mode")

        # 2. Run the pass as configured, and record which fast paths it uses.
        with recording_use() as local_paths:
            configured = self._run(self._count, recomputes=False)  # None if the pass has failed
        if self._is_out_of_memory:
            return CheckVerdict(outcome="unchecked", detail=f"the pass raised {self._error}")
        paths_by_rank = gather_objects(sorted(local_paths), self._everyone)
        used = tuple(path for path in FAST_PATHS if any(path in rank_paths for rank_paths in paths_by_rank))
        # `max` picks a non-empty name if any rank has one.
        unmatched = max(gather_objects(configured.unmatched if configured else "", self._everyone))
        if unmatched:
            return CheckVerdict(
                outcome="unchecked", detail=f"{unmatched} has a different shape in plain mode"
            )

        # 3. Compare the two. If rounding cannot explain the deviation, search for the faulty fast paths.
        excess, detail = self._compare(reference, configured)
        if configured is not None and excess <= 1:
            return self._judge_by_ceilings(reference, configured, used)
        faulty = find_faulty(lambda: self._measure(reference), used, excess)
        # If the search blames no fast path, all that are still on are turned off.
        still_on: tuple[FastPath, ...] = tuple(path for path in FAST_PATHS if path not in off_now())
        return CheckVerdict(
            outcome="faulty" if faulty else "unexplained",
            off=faulty or still_on,
            used=used,
            detail=doubt_mismatch(detail, self._noise_failure) if math.isfinite(excess) else detail,
            excess=excess if math.isfinite(excess) else None,
        )

    def _judge_by_ceilings(
        self, reference: PlainSketches, configured: Sketches, used: tuple[FastPath, ...]
    ) -> CheckVerdict:
        """Return the verdict on a pass whose deviations are within the limits, after applying the ceilings.

        The noise itself needs no ceiling. It is in neither of the compared passes, so it cannot hide an
        error.
        """
        deviations = reference.measure_deviations(configured)
        for name in deviations:
            ceiling = _TOKEN_CEILING if reference.has_rows(name) else _CEILING
            if name.endswith(MEDIAN):
                ceiling = _FP8_MEDIAN_CEILING if self._work.model.uses_fp8 else _AVERAGE_CEILING
            elif name == LOSS:  # the allowance for few tokens must not lift the ceiling
                ceiling = _AVERAGE_CEILING / max(gather_objects(configured.loss_spread, self._everyone))
            self._limits[kind_of(name)] = min(self._limit(name), ceiling)
        name, excess = self._find_worst(deviations)
        limit = self._limit(name)
        detail = f"{reference.locate(name, configured)} differs from plain mode by {deviations[name]:.2g}"
        if excess <= 1:
            detail += f", and rounding explains {limit:.2g}"
            return CheckVerdict(outcome="passed", used=used, detail=detail, excess=excess)
        detail += f", above the ceiling of {limit:.2g}, though rounding may do that much in this model"
        return CheckVerdict(outcome="unchecked", used=used, detail=detail, excess=excess)

    def _compare(self, reference: PlainSketches, configured: Sketches | None) -> tuple[float, str]:
        """Return the largest deviation as a multiple of its limit, and a description of that deviation."""
        if configured is None:
            detail = f"the pass raised {self._error}"
            self._widen_limits(reference, None)
            return math.inf, detail
        deviations = reference.measure_deviations(configured)
        self._widen_limits(reference, deviations)
        name, excess = self._find_worst(deviations)
        location = reference.locate(name, configured)
        if math.isinf(excess):
            return excess, f"{location} is not finite, unlike in plain mode"
        sizes = f"by {deviations[name]:.2g}, and rounding explains {self._limit(name):.2g}"
        return excess, f"{location} differs from plain mode {sizes}"

    def _widen_limits(self, reference: PlainSketches, deviations: dict[str, float] | None) -> None:
        """Widen the limits by running plain mode with noise, while some deviation exceeds its limit.

        ``deviations`` is None if the configured pass has failed. The limits are then widened for the search
        that follows.
        """
        for seed in range(1, _MAX_NOISE_PASSES + 1):
            if deviations is not None:
                _, excess = self._find_worst(deviations)
                if excess <= 1:
                    return
            is_extra_pass = seed > _NUM_NOISE_PASSES
            if is_extra_pass and not (deviations and self._is_near_miss(reference, deviations)):
                return
            noisy = self._run_plain(seed)
            if noisy is None:
                self._noise_failure = self._error
                continue
            for name, noise in reference.measure_deviations(noisy).items():
                if math.isfinite(noise) and name != _HEAD_GRADIENT:
                    margin = _MEDIAN_NOISE_MARGIN if name.endswith(MEDIAN) else _NOISE_MARGIN
                    self._limits[kind_of(name)] = max(self._limit(name), margin * noise)

    def _is_near_miss(self, reference: PlainSketches, deviations: dict[str, float]) -> bool:
        """Return whether only single tokens are beyond their limits, and not by much."""
        for name, deviation in deviations.items():
            allowed = _MAX_NEAR_EXCESS if reference.has_rows(name) and name != LOSS else 1
            if deviation > allowed * self._limit(name):
                return False
        return True

    def _limit(self, name: str) -> float:
        """Return the largest deviation of a value that counts as rounding."""
        spread = 1.0 if name.endswith((ALL_TOKENS, MEDIAN)) else self._worst_block_spread
        return self._limits.get(kind_of(name), spread * self._tolerance)

    def _find_worst(self, deviations: dict[str, float]) -> tuple[str, float]:
        """Return the name and the excess of the value whose deviation is largest relative to its limit."""
        excesses = {name: deviation / self._limit(name) for name, deviation in deviations.items()}
        return max(excesses.items(), key=lambda item: item[1])

    def _measure(self, reference: PlainSketches) -> float:
        """Run the pass with the fast paths that are currently on, and return its largest excess."""
        found = self._run(self._count, recomputes=True)
        return math.inf if found is None else self._find_worst(reference.measure_deviations(found))[1]

    def _run_plain(self, noise_seed: int = 0) -> Sketches | None:
        # Recompute, since plain mode's activations are larger than those that the job was planned for.
        with turned_off(FAST_PATHS):
            return self._run(1, recomputes=True, noise_seed=noise_seed)

    def _run(self, count: int, *, recomputes: bool, noise_seed: int = 0) -> Sketches | None:
        """Run a pass and return its sketches, or None after an error that a single rank can survive."""
        model = self._work.model
        found = None
        try:
            with self._around_pass():
                found = run_pass(
                    self._work, self._tape, count=count, recomputes=recomputes, noise_seed=noise_seed
                )
        except Exception as error:  # whatever a kernel or its compiler raises
            if self._everyone.size > 1 or isinstance(error, TokenmillError):
                raise
            if model.device.type == "cuda":
                torch.cuda.synchronize(model.device)  # raises again if the error has ended CUDA's context
            self._error = describe_error(error)
            self._is_out_of_memory = find_memory_error(error) is not None
        if found is None:
            for chunk in model.chunks:
                chunk.zero_grad()
            gc.collect()  # the error's traceback holds on to activations
        if model.device.type == "cuda":
            torch.cuda.empty_cache()  # the next pass has other sizes, and would meet fragmented memory
        return found

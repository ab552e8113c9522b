"""The trials of tools.faults.kernels. Its ranks are forks of this process, and run one job after another."""

import functools
import gc
import importlib
import json
import math
import multiprocessing
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace

from tools.faults.kernels.imitation import IMITATED
from tools.lib.known_misses import mark_known_miss
from tools.lib.program import ROOT, Row, exit_on_sigterm, format_row, new_row, report, work_folder
from tools.null_cuda import worker
from tools.null_cuda.trials.catalogue import JOBS, SETUPS, SOUND_FAMILIES, TARGETS, Target, find_kernels
from tools.null_cuda.trials.injection import Fault
from tools.null_cuda.trials.jobs import Outcome, Run, run_rank, write_inputs

from tokenmill.kernels.checking.fast_paths import FAST_PATHS

__all__ = ["main"]

Trial = Callable[[str], Row]
"""Takes the name of its row."""

_REPORT = "kernel_faults"
_FAULT_SIZES = {"float32": 0.01, "bfloat16": 0.25}
_MAX_DISTANCES = {"float32": 1e-5, "bfloat16": 2e-2}
"""From plain mode's result; tools/null_gpu allows as much between sound kernels and the CPU."""
_LADDER = [2.0**-power for power in range(11)]
_MAX_JOB_SECONDS = 120
_ranks: list[ProcessPoolExecutor] = []


def _start_rank() -> None:
    os.environ["NULL_GPU_MODE"] = "compute"  # the stub copies bytes only then
    worker.install("compute")


def _execute(run: Run) -> list[Outcome]:
    """Return the outcome on each rank."""
    while len(_ranks) < run.num_ranks:
        _ranks.append(ProcessPoolExecutor(1, multiprocessing.get_context("fork"), _start_rank))
    with work_folder() as folder:
        arguments = run, folder, write_inputs(run, folder)
        started = [_ranks[rank].submit(run_rank, *arguments, rank) for rank in range(run.num_ranks)]
        return [each.result(_MAX_JOB_SECONDS) for each in started]


def _end_ranks() -> None:
    for process in multiprocessing.active_children():
        process.kill()
    while _ranks:
        _ranks.pop().shutdown()


@functools.cache
def _sound_outcome(run: Run) -> Outcome:
    """Return that of a job without a fault. Libraries pass their own checks in it, once for each process."""
    return _execute(run)[0]


def _distance_from_plain(run: Run, outcome: Outcome) -> float:
    plain = _sound_outcome(replace(run, fault=None, is_plain=True, is_checked=True))
    assert not plain.launched, f"plain mode launches {plain.launched}"
    distances = [abs(x - y) / max(abs(y), 1) for x, y in zip(outcome.result, plain.result, strict=True)]
    return float(f"{max(distances):.2g}") if all(map(math.isfinite, distances)) else math.inf


def _named(outcome: Outcome) -> list[str]:
    return [path for verdict in outcome.verdicts for path in verdict.off]


def _plan_run(job: str, target: Target, extent: str, dtype: str = "") -> Run:
    setup = SETUPS[target.setup]
    num_ranks = 2 if extent == "one rank" else setup.min_ranks
    return Run(job=job, setup=target.setup, dtype=dtype or setup.dtype, num_ranks=num_ranks)


def _try_fault(job: str, target: Target, extent: str, name: str) -> Row:
    """Every rank must turn off the kernel's fast path and no other, and launch the kernel no more."""
    run = _plan_run(job, target, extent)
    launch = target.kernel, target.direction
    sound = _sound_outcome(run)
    assert not _named(sound), f"a false alarm: {sound.warnings}"
    assert launch in sound.launched, f"the job launches only {sorted(sound.launched)}"
    size = _FAULT_SIZES[run.dtype]
    outcomes = _execute(replace(run, fault=Fault(target, extent, size)))
    if (verdict := outcomes[0].verdicts[0]).outcome == "passed":
        return new_row(f"{name}: not noticed", verdict.excess or 0, "of the limit", 2, ok=False)
    for outcome in outcomes:
        assert _named(outcome) == [target.path], [each.describe() for each in outcome.verdicts]
        assert launch not in outcome.launched, "the kernel is still launched"
    warned = [path for path, words in FAST_PATHS.items() if words in " ".join(outcomes[0].warnings)]
    assert warned == [target.path], f"the warnings are {outcomes[0].warnings}"
    work = f"{name}: {size:.0%} in {run.dtype}, turns off {target.path}"
    distance = _distance_from_plain(run, outcomes[0])
    return new_row(work, distance, "from plain mode", at_most=_MAX_DISTANCES[run.dtype])


def _try_unchecked(job: str, name: str) -> Row:
    """The negative control: without the check, a fault must show in the result."""
    fault = Fault(TARGETS[0], "all rows", _FAULT_SIZES["float32"])
    run = replace(_plan_run(job, fault.target, fault.extent), fault=fault, is_checked=False)
    distance = _distance_from_plain(run, _execute(run)[0])
    return new_row(name, distance, "from plain mode", at_least=10 * _MAX_DISTANCES[run.dtype])


def _find_smallest(job: str, target: Target, extent: str, name: str) -> Row:
    """Find the power of two that is noticed in bfloat16 while its half is not; nothing else may be blamed."""
    run = _plan_run(job, target, extent, "bfloat16")
    _sound_outcome(replace(run, is_checked=False))

    @functools.cache
    def is_found(rung: int) -> bool:
        fault = Fault(target, extent, _LADDER[rung])
        outcome = _execute(replace(run, fault=fault, stops_at_verdict=run.num_ranks == 1))[0]
        assert _named(outcome) in ([], [target.path]), f"at {fault.size:g}, {outcome.verdicts[0].describe()}"
        return bool(_named(outcome))

    rung = _LADDER.index(1 / 32)  # a pass costs less than a search, so this begins low
    while rung + 1 < len(_LADDER) and is_found(rung):
        rung += 1
    while rung >= 0 and not is_found(rung):
        rung -= 1
    if rung < 0:
        return new_row(f"{name}: not found", 100, "%", ok=extent == "last row")
    return new_row(name, 100 * _LADDER[rung], "%", 1)


def _count_false_alarms(job: str, family: str, seeds: range, num_layers: int, name: str) -> Row:
    """The seeds take turns between the models of a family, and between new and loaded weights."""
    setups, _ = SOUND_FAMILIES[family]
    verdicts = []
    for seed in seeds:
        run = Run(
            job=job, setup=setups[seed % len(setups)], dtype="bfloat16", num_layers=num_layers, seed=seed
        )
        run = replace(run, is_from_scratch=job == "pretraining" and seed % 4 > 1)
        [verdict] = _execute(replace(run, stops_at_verdict=True))[0].verdicts
        verdicts.append(verdict)
        if verdict.outcome != "passed":
            print(f"{name}, seed {seed}: {verdict.describe()}", file=sys.stderr)
    used = {path for verdict in verdicts for path in verdict.used}
    tried = {setups[seed % len(setups)] for seed in seeds}
    wanted = {each.path for each in TARGETS if each.setup in tried and job in each.jobs}
    assert wanted <= used, f"the check has not compared {sorted(wanted - used)}"
    closest = max(each.excess or 0 for each in verdicts)
    work = f"{name}: {len(seeds)} seeds from {seeds.start}, the closest at {closest:.0%} of its limit"
    others = {seed: each for seed, each in zip(seeds, verdicts, strict=True) if each.outcome != "passed"}
    unit = "false alarms"
    if others and all(each.outcome == "unchecked" and each.excess for each in others.values()):
        unit = "above a ceiling in " + " and ".join(sorted({setups[seed % len(setups)] for seed in others}))
    return new_row(work, len(others), unit, at_most=0)


def _count_untried(name: str) -> Row:
    missing = sorted(find_kernels(ROOT / "src").keys() - {target.kernel for target in TARGETS})
    return new_row(" ".join([name, *missing]), len(missing), "kernels", at_most=0)


def _compare_imitated(setup: str, name: str) -> Row:
    """``--trained`` must imitate just the kernels that an SFT with SmolLM2's width and heads launches."""
    run = Run(job="sft", setup=setup, dtype="bfloat16", num_layers=2, is_checked=False)
    differing = sorted(map("/".join, _sound_outcome(run).launched ^ IMITATED))
    return new_row(" ".join([name, *differing]), len(differing), "kernels", at_most=0)


def _list_trials(seeds: range, num_layers: int) -> Iterator[tuple[str, Trial]]:
    yield "control/without a trial", _count_untried
    for setup in ("SmolLM2", "SmolLM2 with LoRA"):
        yield f"control/{setup}/differing from --trained", functools.partial(_compare_imitated, setup)
    for job in JOBS:
        yield f"control/{job}/a fault without the check", functools.partial(_try_unchecked, job)
        for target in (each for each in TARGETS if job in each.jobs):
            name = f"{job}/{target.kernel}/{target.direction}"
            # Two ranks cost several times as much, so the jobs take turns.
            has_turn = job == target.jobs[TARGETS.index(target) % len(target.jobs)]
            for extent in ("all rows", "last row", *(["one rank"] if has_turn else [])):
                yield f"fault/{name}/{extent}", functools.partial(_try_fault, job, target, extent)
            # SFT has the comparison of pretraining, so its table would be much the same.
            for extent in ("all rows", "last row") if job in (target.jobs[0], "serving") else ():
                yield f"smallest/{name}/{extent}", functools.partial(_find_smallest, job, target, extent)
        for family in (name for name, (_, jobs) in SOUND_FAMILIES.items() if job in jobs):
            trial = functools.partial(_count_false_alarms, job, family, seeds, num_layers)
            yield f"sound/{job}/{family}", trial


def _run_trial(name: str, trial: Trial) -> Row:
    try:
        row = mark_known_miss(_REPORT, trial(name))
    except Exception as error:  # whatever a job raises fails this trial alone
        if error.__cause__ or not isinstance(error, AssertionError):
            traceback.print_exc()
            _end_ranks()
            _sound_outcome.cache_clear()
        row = new_row(f"{name}: {type(error).__name__}: {error}", 1, "errors", at_most=0)
    print(format_row(row), flush=True)
    return row


def main(pattern: str, first_seed: int, num_seeds: int, num_layers: int) -> int:
    """Run the trials whose names match a regular expression; return the exit code."""
    exit_on_sigterm()
    seeds = range(first_seed, first_seed + num_seeds)
    chosen = {name: trial for name, trial in _list_trials(seeds, num_layers) if re.search(pattern, name)}
    if not chosen:
        print(f"no trial's name matches {pattern}; --help has their forms", file=sys.stderr)
    for module in ("torch._dynamo", "tokenmill.training.training_loop", "tokenmill.alignment.loop"):
        importlib.import_module(module)  # seconds, which every rank would spend again
    gc.freeze()
    gc.set_threshold(50_000)
    try:
        return report(_REPORT, [_run_trial(name, trial) for name, trial in chosen.items()])
    finally:
        _end_ranks()


if __name__ == "__main__":
    sys.exit(main(**json.loads(sys.argv[1])))

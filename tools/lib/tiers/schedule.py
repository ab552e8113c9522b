"""Runs steps side by side, and never on more cores than there are."""

import time
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait

from tools.lib.tiers.running import Runner
from tools.lib.tiers.steps import STAGES, Step
from tools.lib.tiers.summary import Result, print_result
from tools.lib.tiers.verdicts import Verdict

PROGRESS_SECONDS = 60
MAX_PROGRESS_CHARS = 80


def run_stages(steps: Sequence[Step], runner: Runner, num_cores: int) -> list[Result]:
    """Run steps stage by stage, and return their results. Only a failure of lint stops the later ones."""
    results: list[Result] = []
    for jobs in STAGES:
        results += _run_stage([step for step in steps if step.job in jobs], runner, num_cores)
        if any(result.step.job == "lint" and result.has_failed for result in results):
            break
    return results


def count_cores(step: Step, stage: Sequence[Step], num_cores: int) -> int:
    """Return the number of cores that a step occupies."""
    if step.runs_alone:
        return num_cores
    if not step.is_pytest or step.job == "lint":
        return 1
    # Each worker of pytest collects, imports and compiles anew, so two steps with half of the workers each
    # end sooner than the same steps one after the other.
    is_only_pytest = sum(other.is_pytest for other in stage) == 1
    return num_cores if is_only_pytest else max(1, num_cores // 2)


def _run_stage(stage: Sequence[Step], runner: Runner, num_cores: int) -> list[Result]:
    # Lint is cheap, and judges the repairs that were made since an earlier call.
    passed = runner.passed.read().keys() - {step.name for step in stage if step.job == "lint"}
    results = [Result(step, Verdict("passed earlier")) for step in stage if step.name in passed]
    # The longest steps begin first, so that no core is idle for long at the end.
    waiting = [step for step in stage if step.name not in passed]
    waiting.sort(key=lambda step: (step.runs_alone, -step.seconds))
    cores = {step.name: count_cores(step, waiting, num_cores) for step in waiting}
    running: dict[Future[Result], Step] = {}
    threads = ThreadPoolExecutor(num_cores)
    try:
        while waiting or running:
            num_free = num_cores - sum(cores[step.name] for step in running.values())
            if waiting and cores[waiting[0].name] <= num_free:
                step = waiting.pop(0)
                running[threads.submit(_run_step, step, runner, cores[step.name])] = step
            else:
                results += _collect(running, runner)
    except BaseException:  # an interrupted call leaves no step running
        runner.stop.set()
        raise
    finally:
        threads.shutdown()
    return results


def _run_step(step: Step, runner: Runner, num_cores: int) -> Result:
    began = time.monotonic()
    verdict = runner.run(step, num_cores)
    # pytest records each test, so that a later call runs those that were skipped or have been added since.
    if verdict.outcome == "passed" and not step.is_pytest:
        runner.passed.add(step.name)
    return Result(step, verdict, time.monotonic() - began)


def _collect(running: dict[Future[Result], Step], runner: Runner) -> list[Result]:
    """Remove the next steps that end and return their results, or print progress if none ends for a while."""
    ended, _ = wait(running, PROGRESS_SECONDS, FIRST_COMPLETED)
    if not ended:
        for step in running.values():
            last_line = runner.read_log(step).rpartition("\n")[0].rpartition("\n")[2]
            progress = "" if last_line.startswith("$ ") else last_line[:MAX_PROGRESS_CHARS]
            print(f"running {'':9}{step.name}  {progress}".rstrip(), flush=True)
    for future in ended:
        print_result(future.result(), runner)
        del running[future]
    return [future.result() for future in ended]

"""The output of tools/test: a line for each step that ends, and at last all failures and skips."""

import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from tools.lib.tiers.running import Runner
from tools.lib.tiers.steps import Step
from tools.lib.tiers.verdicts import Verdict

MAX_SHOWN_LINES = 400
_LABELS = {"passed": "ok", "failed": "FAILED", "skipped": "skipped"}
_PYTEST_TOTALS = re.compile(r"^=* ?(\d+ \w+(?:, \d+ [\w ]+)*) in [\d.]+s", re.MULTILINE)
_PYTEST_SKIP = re.compile(r"^SKIPPED \[(\d+)\] \S+: (.*)$", re.MULTILINE)
_PYTEST_FAILURE = re.compile(r"^(?:FAILED|ERROR) (?:tests|src)/.*$", re.MULTILINE)


@dataclass(frozen=True)
class Result:
    """The verdict on a step, and its duration."""

    step: Step
    verdict: Verdict
    seconds: float = 0.0

    @property
    def has_failed(self) -> bool:
        """Whether it fails its tier."""
        return self.verdict.outcome == "failed"


def count_tests(log: str) -> Counter[str]:
    """Return the numbers of pytest's last line, by outcome; an error counts as a failure."""
    totals = "".join(_PYTEST_TOTALS.findall(log)[-1:])
    counts: Counter[str] = Counter()
    for count, outcome in re.findall(r"(\d+) (passed|failed|error|skipped)", totals):
        counts["failed" if outcome == "error" else outcome] += int(count)
    return counts


def print_result(result: Result, runner: Runner) -> None:
    """Print a step's line, after the end of its output if it has failed."""
    log = runner.read_log(result.step)
    if result.has_failed:
        print(f"--- {result.step.name}", *log.splitlines()[1:][-MAX_SHOWN_LINES:], sep="\n")
    line = f"{_LABELS[result.verdict.outcome]:<8}{result.seconds:5.0f} s  {result.step.name}"
    if result.step.is_pytest:
        line += "".join(f", {count} {outcome}" for outcome, count in count_tests(log).items())
    print(line, *result.verdict.notes, sep="\n    ", flush=True)


def print_summary(results: Sequence[Result], runner: Runner, remarks: Sequence[str]) -> None:
    """Print skips, failures, the remarks and the totals, in which a step other than pytest counts once."""
    print("---")
    for result in results:
        _print_skips(result, runner)
    for result in results:
        if result.has_failed:
            log = os.path.relpath(runner.locate_log(result.step))
            failures = _PYTEST_FAILURE.findall(runner.read_log(result.step))
            print(f"FAILED: {result.step.name}; its command and output are in {log}", *failures, sep="\n    ")
    totals = sum((_count_outcomes(result, runner) for result in results), Counter[str]())
    closing_line = ", ".join(f"{totals[outcome]} {outcome}" for outcome in _LABELS)
    print(*remarks, closing_line, sep="\n")


def _print_skips(result: Result, runner: Runner) -> None:
    if result.verdict.outcome == "skipped":
        print(f"skipped: {result.step.name}: {'; '.join(result.verdict.notes)}")
    elif result.step.is_pytest:
        reasons: Counter[str] = Counter()
        for count, reason in _PYTEST_SKIP.findall(runner.read_log(result.step)):
            reasons[reason] += int(count)
        for reason, count in reasons.items():
            print(f"skipped: {count} of {result.step.name}: {reason}")


def _count_outcomes(result: Result, runner: Runner) -> Counter[str]:
    if not result.step.is_pytest:
        return Counter([result.verdict.outcome])
    counts = count_tests(runner.read_log(result.step))
    if result.has_failed:  # pytest may have crashed before it counted
        counts["failed"] = max(1, counts["failed"])
    return counts

"""Mutation test: put known bugs of trainers into a copy of the source, and check that tests fail.

The checkout is not touched. The copy without a fault must pass all of these tests, and with one of them at
least one of its tests must fail: the fault is killed.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.faults.mutants.list import MUTANTS, Mutant
from tools.lib import injection
from tools.lib.program import NO_PEER, ROOT, Row, machine, new_row, report, work_folder

COPIED = ("src", "tests", "tools", "slurm", "pyproject.toml")
SECONDS = 900
FAILED = 1
"""pytest's exit code when tests ran and some failed."""


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """Result of a pytest run."""

    exit_code: int | None
    """None: they did not end in time."""
    first_failure: str
    """Line of pytest's summary about the first test that failed."""
    output: str
    seconds: float

    @property
    def kills(self) -> bool:
        """Whether a test failed; tests that cannot even be collected do not count."""
        return self.exit_code == FAILED and self.first_failure != ""


def copy_to(folder: Path) -> None:
    """Copy what the tests need."""
    for name in COPIED:
        source, target = ROOT / name, folder / name
        if source.is_dir():
            shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
        else:
            shutil.copy(source, target)


def environment(folder: Path) -> dict[str, str]:
    """Environment in which Python imports the copy and leaves no bytecode of a fault, and lines are long."""
    own = {"PYTHONPATH": str(folder / "src"), "PYTHONDONTWRITEBYTECODE": "1", "COLUMNS": "200"}
    return {**os.environ, **own}


def check_import(folder: Path) -> None:
    """Raise RuntimeError unless the tests would import the copy."""
    command = [sys.executable, "-c", "import tokenmill; print(tokenmill.__file__)"]
    done = subprocess.run(
        command, cwd=folder, env=environment(folder), capture_output=True, text=True, check=True
    )
    if not Path(done.stdout.strip()).is_relative_to(folder):
        raise RuntimeError(f"the tests would import {done.stdout.strip()}, not the copy in {folder}")


def run_tests(folder: Path, tests: Sequence[str]) -> Verdict:
    """Run tests of the copy, until one fails."""
    named = [f"tests/{test}" for test in tests]
    command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", *named]
    start, code, env = time.monotonic(), None, environment(folder)
    try:
        done = subprocess.run(
            command, cwd=folder, env=env, capture_output=True, text=True, check=False, timeout=SECONDS
        )
        code, output = done.returncode, done.stdout + done.stderr
    except subprocess.TimeoutExpired:
        output = f"no end within {SECONDS} s"
    failures = [line for line in output.splitlines() if line.startswith("FAILED ")]
    return Verdict(
        exit_code=code,
        first_failure=failures[0].removeprefix("FAILED tests/") if failures else "",
        output=output,
        seconds=time.monotonic() - start,
    )


def mutate(source: str, mutant: Mutant) -> str:
    """Source with the mutation; raises ValueError unless its text occurs exactly once."""
    if (count := source.count(mutant.old)) != 1:
        raise ValueError(f"{mutant.name}: {mutant.file} has the text {count} times, not once: {mutant.old}")
    return source.replace(mutant.old, mutant.new)


def try_out(folder: Path, mutant: Mutant) -> Verdict:
    """Run a fault's tests with it; afterwards it is gone."""
    path = folder / "src" / "tokenmill" / mutant.file
    original = path.read_text(encoding="utf-8")
    injection.act(path.write_text, mutate(original, mutant), "utf-8")
    try:
        return run_tests(folder, mutant.tests)
    finally:
        path.write_text(original, encoding="utf-8")


def row_of(work: str, verdict: Verdict, *, unit: str, ok: bool) -> dict[str, Any]:
    """A row of the JSON document."""
    row = new_row(work, int(ok), unit, **NO_PEER, at_least=1)
    return row | {"first_failure": verdict.first_failure, "seconds": round(verdict.seconds, 1)}


def judge(folder: Path, mutants: Sequence[Mutant]) -> list[Row]:
    """Run the unchanged copy, then every fault; print each and give the rows."""
    tests = list(dict.fromkeys(test for mutant in mutants for test in mutant.tests))
    baseline = run_tests(folder, tests)
    rows = [row_of("the unchanged copy", baseline, unit="passes", ok=baseline.exit_code == 0)]
    print(f"{'passes' if rows[0]['ok'] else 'FAILS':<9} the unchanged copy, {len(tests)} tests", flush=True)
    if not rows[0]["ok"]:
        print(baseline.output)
        return rows
    for mutant in mutants:
        verdict = try_out(folder, mutant)
        rows.append(row_of(mutant.name, verdict, unit="killed", ok=verdict.kills))
        print(f"{'killed' if verdict.kills else 'SURVIVES':<9} {mutant.name} ({verdict.seconds:.0f} s)")
        print(f"{'':<9}   {explain(verdict)}", flush=True)
    return rows


def explain(verdict: Verdict) -> str:
    """The test that failed and why; of tests that did not run, the end of the output."""
    if verdict.first_failure:
        return verdict.first_failure
    return "no test failed" if verdict.exit_code == 0 else verdict.output[-2000:]


def select(words: Sequence[str]) -> list[Mutant]:
    """Faults whose name has one of these in it; all without any."""
    return [mutant for mutant in MUTANTS if not words or any(word in mutant.name for word in words)]


def summary(rows: Sequence[Mapping[str, Any]]) -> str:
    """Number of killed mutants, as text."""
    faults = [row for row in rows if row["unit"] == "killed"]
    return f"killed {sum(row['ok'] for row in faults)}/{len(faults)}"


def main() -> int:
    """Try all mutants and print the results."""
    parser = injection.new_parser(__doc__)
    parser.add_argument(
        "--only", nargs="+", default=[], metavar="WORDS", help="faults with these in the name"
    )
    mutants = select(parser.parse_args().only)
    print(machine())
    with work_folder() as folder:
        copy_to(folder)
        check_import(folder)
        rows = judge(folder, mutants) if mutants else []
    print(summary(rows))
    return report("mutants", rows)


if __name__ == "__main__":
    sys.exit(main())

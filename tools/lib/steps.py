"""The names that ``tools/test --only`` takes. A job consists of steps, and a step is a suite or a program.

Standard library only, since ``tools/test --list`` works before anything is installed.
"""

import difflib
import re
import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.lib.program import CLUSTER, ROOT, TOOLS

JOBS = {
    "lint": "format, lint, layers, style and rule tests",
    "quick": "quick tests of every package, and one run from WARC files to generated text",
    "types": "mypy",
    "readme": "the README's quickstart, and the three commands with which it ends",
    "data": "the tests of data preparation, tokens and recipes",
    "models": "the tests of training, evaluation, alignment and inference",
    "runs": "the tests of executors, commands, the manual and the tools",
    "slow": "one fixed case of each kind of slow test",
    "slurm": "tests and recipes on a real SLURM",
    "gpu": "the GPU code, without a GPU",
    "releases": "the names and stored runs of releases",
    "faults": "one fault of each kind",
    "long": "all other slow tests and checking programs",
    "benchmarks": "the benchmarks, with small arguments",
    "generators": "the programs that write tables, weights or pictures of the checkout",
}
QUICK_JOBS = ("lint", "quick")
CI_JOBS = ("types", "readme", "data", "models", "runs", "slow", "slurm", "gpu", "releases", "faults")
ALL_JOBS = (*QUICK_JOBS, *CI_JOBS, "long")
AREAS = ("data", "models", "runs", "slurm")
"""The jobs among which the test files are divided."""
SUITES = {
    "pytest:rules": "lint",
    "pytest:quick": "quick",
    "pytest:slow": "slow",
    **{f"pytest:{area}": area for area in AREAS},
    **{f"pytest:long-{area}": "long" for area in AREAS},
}
"""The job of each suite of tests. tests/support/tiers.py says which tests a suite has."""


@dataclass(frozen=True, kw_only=True)
class Program:
    """An entry of ``tools/programs.toml``, whose head explains the fields."""

    name: str
    job: str
    seconds: float
    arguments: str = ""
    command: str = ""
    needs: Sequence[str] = ()
    has_rows: bool = True
    has_own_cache: bool = False
    gets_cluster: bool = False
    runs_alone: bool = False
    skip_code: int | None = None
    must_fail: str = ""

    @property
    def tool(self) -> str:
        """The name without its variant, as ``faults/data`` of ``faults/data:all``."""
        return self.name.partition(":")[0]

    @property
    def file_name(self) -> str:
        """The name of its work folder and of its log."""
        return self.name.replace("/", "-").replace(":", "-")

    @property
    def all_needs(self) -> list[str]:
        """Its needs, with those that its other fields show."""
        peers = sorted(set(re.findall(r"\{peers\}/([^/\s]+)", self.arguments)))
        needs = [*(f"peer:{name}" for name in peers), *self.needs]
        if "{data}" in self.arguments:
            needs.append("data")
        if self.gets_cluster:
            needs.append("cluster")
        return list(dict.fromkeys(needs))


def read_programs() -> dict[str, Program]:
    """Return the entries of ``tools/programs.toml`` by name."""
    table = tomllib.loads((TOOLS / "programs.toml").read_text(encoding="utf-8"))
    for name, fields in list(table.items()):
        if changes := fields.pop("no_faults", None):
            control = fields | changes | {"job": "long"}
            control["arguments"] = f"{control.get('arguments', '')} --no-faults"
            table[f"{name}:no-faults"] = control
    return {name: Program(name=name, **fields) for name, fields in table.items()}


def find_steps(names: Iterable[str]) -> dict[str, str]:
    """Return the steps that some names of jobs and steps stand for, each with its job.

    Raises:
        ValueError: a name is unknown.
    """
    steps = SUITES | {name: program.job for name, program in read_programs().items()}
    known = ["ci", *JOBS, *steps]
    wanted: set[str] = set()
    for name in names:
        if name not in known:
            hint = "".join(f" Did you mean {near}?" for near in difflib.get_close_matches(name, known, 1))
            raise ValueError(f"there is no job or step {name}.{hint} All names: tools/test --list")
        wanted.update(CI_JOBS if name == "ci" else [name])
    return {step: job for step, job in steps.items() if step in wanted or job in wanted}


def list_scripts() -> list[str]:
    """Return the Python programs without a suffix, which ruff and mypy do not find by themselves."""
    paths = sorted([*TOOLS.glob("*"), *CLUSTER.glob("*")])
    return [str(path.relative_to(ROOT)) for path in paths if path.is_file() and not path.suffix]


def list_modules() -> dict[str, Path]:
    """Return the file of each program that runs with ``python -m``, by a name such as ``faults/data``."""
    files: dict[str, Path] = {}
    for group in ("bench", "compare", "faults"):
        files |= {f"{group}/{path.stem}": path for path in TOOLS.glob(f"{group}/[a-z]*.py")}
        files |= {f"{group}/{path.parent.name}": path for path in TOOLS.glob(f"{group}/*/__main__.py")}
    return files

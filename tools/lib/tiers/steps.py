"""Every step that tools/test can run, and the job that it belongs to. Nothing here depends on the commit."""

import shlex
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.lib.program import CLUSTER, ROOT, TOOLS

JOBS = {
    "lint": "format, lint, layers, style, rule tests and released names",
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
STAGES = (("lint",), ("quick",), CI_JOBS, ("long",), ("benchmarks", "generators"))
"""A stage begins when the one before has ended, so that it can leave out the tests that have passed there."""


@dataclass(frozen=True, kw_only=True)
class Step:
    """One command; the head of ``programs.toml`` explains the fields."""

    name: str
    job: str
    seconds: float
    arguments: str = ""
    command: str = ""
    """Python's first arguments, if the step is no program of tools/. Such a step runs in the checkout."""
    needs: Sequence[str] = ()
    timed: str = ""
    is_modelled: bool = False
    has_rows: bool = True
    has_own_cache: bool = False
    gets_cluster: bool = False
    runs_alone: bool = False
    skip_code: int | None = None

    @property
    def program(self) -> str:
        """The name without its variant, as ``faults/data`` of ``faults/data:all``."""
        return self.name.partition(":")[0]

    @property
    def file_name(self) -> str:
        """The name of its work folder and of its log."""
        return self.name.replace("/", "-").replace(":", "-")

    @property
    def is_pytest(self) -> bool:
        """Whether it runs tests, which can be spread over several cores."""
        return self.program == "pytest"

    @property
    def all_needs(self) -> list[str]:
        """Its needs, with those that its other fields show."""
        needs = [*self.needs, *(name for name in ("data", "peers") if f"{{{name}}}" in self.arguments)]
        if self.gets_cluster and not self.is_pytest:  # pytest skips only the tests that need the cluster
            needs.append("cluster")
        return needs


def list_programs() -> list[str]:
    """Return the Python programs without a suffix, which ruff and mypy do not find by themselves."""
    paths = sorted([*TOOLS.glob("*"), *CLUSTER.glob("*")])
    return [str(path.relative_to(ROOT)) for path in paths if path.is_file() and not path.suffix]


def list_modules() -> dict[str, Path]:
    """Return the file of each program that runs with ``python -m``, by a name such as ``faults/data``."""
    files = {}
    for group in ("bench", "compare", "faults"):
        files |= {f"{group}/{path.stem}": path for path in TOOLS.glob(f"{group}/[a-z]*.py")}
        files |= {f"{group}/{path.parent.name}": path for path in TOOLS.glob(f"{group}/*/__main__.py")}
    return files


def read_programs() -> list[Step]:
    """Return the steps of ``programs.toml``."""
    table = tomllib.loads(Path(__file__).with_name("programs.toml").read_text(encoding="utf-8"))
    return [Step(name=name, **fields) for name, fields in table.items()]


def build_pytest_step(name: str, job: str, seconds: float, arguments: str, *, cluster: bool = False) -> Step:
    """Return a step that runs pytest; tests/support/tiers.py explains ``--tier`` and ``--area``."""
    return Step(
        name=f"pytest:{name}",
        job=job,
        seconds=seconds,
        command="-m pytest",
        arguments=arguments,
        has_rows=False,
        gets_cluster=cluster,
    )


def list_steps() -> list[Step]:
    """Return the steps of all jobs."""
    ruff_paths = shlex.join([".", *list_programs()])
    return [
        _build_module_step("ruff:format", "lint", 1, f"format --check {ruff_paths}"),
        _build_module_step("ruff:check", "lint", 1, f"check {ruff_paths}"),
        build_pytest_step("rules", "lint", 25, "--tier=lint"),
        build_pytest_step("quick", "quick", 300, "--tier=quick"),
        _build_module_step("mypy", "types", 120, "--strict src @{mypy_paths}"),
        build_pytest_step("data", "data", 750, "--tier=ordinary --area=data"),
        build_pytest_step("models", "models", 1300, "--tier=ordinary --area=models"),
        build_pytest_step("runs", "runs", 1650, "--tier=ordinary --area=runs"),
        build_pytest_step("slurm", "slurm", 550, "--tier=ordinary --area=slurm", cluster=True),
        build_pytest_step("slow", "slow", 600, "--tier=slow-cases", cluster=True),
        build_pytest_step("long-data", "long", 1000, "--tier=all --area=data"),
        build_pytest_step("long-models", "long", 3000, "--tier=all --area=models"),
        build_pytest_step("long-runs", "long", 1500, "--tier=all --area=runs"),
        build_pytest_step("long-slurm", "long", 1100, "--tier=all --area=slurm", cluster=True),
        _build_outside_step("check_released", 20),
        _build_outside_step("check_stored", 500),
        *read_programs(),
    ]


def _build_module_step(name: str, job: str, seconds: float, arguments: str) -> Step:
    command = f"-m {name.partition(':')[0]}"
    return Step(name=name, job=job, seconds=seconds, command=command, arguments=arguments, has_rows=False)


def _build_outside_step(name: str, seconds: float) -> Step:
    """Return a check that is kept beside the real data, with the runs that each release has stored."""
    return Step(
        name=name,
        job="releases",
        seconds=seconds,
        command=f"{{shared}}/tools/{name}",
        needs=[f"shared:tools/{name}"],
        has_rows=False,
    )

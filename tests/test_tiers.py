"""Every test and every program is in a tier, and the lists of the tiers name what exists."""

import re
from posixpath import dirname

import pytest
import yaml
from tiers import AREAS, LISTS
from tools.lib.program import ROOT
from tools.lib.releases.history import RELEASES
from tools.lib.tiers.needs import NEEDS
from tools.lib.tiers.steps import (
    ALL_JOBS,
    CI_JOBS,
    JOBS,
    STAGES,
    list_modules,
    list_programs,
    list_steps,
    read_programs,
)

TEST_FILES = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py"))
TOOLS = {path.removeprefix("tools/") for path in list_programs() if path.startswith("tools/")}
TOOLS |= list_modules().keys()


def test_the_lists_name_files_and_tests_that_exist():
    for entry in [*LISTS["lint"], *LISTS["not_quick"], *LISTS["longest_quick"], *LISTS["slow_cases"]]:
        path, *names = entry.partition("[")[0].split("::")
        assert (ROOT / path).exists(), f"tests/tiers.toml names {entry}"
        for name in names:
            assert name in (ROOT / path).read_text(encoding="utf-8"), f"tests/tiers.toml names {entry}"


def test_every_package_has_quick_tests():
    folders = {path.split("/")[1] for path in TEST_FILES if not path.startswith(tuple(LISTS["not_quick"]))}
    packages = {path.parent.name for path in ROOT.glob("src/tokenmill/*/__init__.py")}
    assert {name for name in packages if (ROOT / "tests" / name).is_dir()} <= folders


def test_ci_runs_a_slow_test_of_every_folder_that_has_one():
    """A table with slow_except needs no entry, since CI runs the cases that it names."""
    slow = {dirname(path) for path in TEST_FILES if re.search(rb"mark\.slow\b", (ROOT / path).read_bytes())}
    missing = slow - {dirname(case.partition("::")[0]) for case in LISTS["slow_cases"]}
    assert not missing, "add a slow test of each of these folders to slow_cases in tests/tiers.toml"


@pytest.mark.parametrize(("tier", "jobs"), [("ordinary", CI_JOBS), ("all", ["long"])])
def test_the_steps_of_a_tier_have_each_area_once(tier, jobs):
    steps = [step for step in list_steps() if step.job in jobs and f"--tier={tier}" in step.arguments]
    assert sorted(re.findall(r"--area=(\w+)", " ".join(step.arguments for step in steps))) == sorted(AREAS)


def test_every_program_is_a_step_and_every_check_can_fail_a_tier():
    assert {step.program for step in read_programs()} == TOOLS - {"test"}
    deciding = {step.program for step in read_programs() if step.job in ALL_JOBS}
    assert {name for name in TOOLS if name.startswith(("check_", "compare/", "faults/"))} <= deciding


def test_the_steps_are_well_formed():
    steps = list_steps()
    assert len({step.file_name for step in steps}) == len(steps)
    assert {step.job for step in steps} == JOBS.keys() == {job for stage in STAGES for job in stage}
    for step in steps:
        assert {need.partition(":")[0] for need in step.needs} <= NEEDS.keys(), step.name
        re.compile(step.timed)


def test_lint_compares_the_names_with_the_last_release():
    [step] = [step for step in read_programs() if step.name == "check_releases:names"]
    assert RELEASES[-1].name in step.arguments.split()


def test_programs_without_a_suffix_are_found():
    assert {"tools/test", "slurm/local_cluster/start"} <= set(list_programs())
    assert all((ROOT / path).read_text().startswith("#!/usr/bin/env python3\n") for path in list_programs())


def test_the_readme_of_the_tools_lists_every_program():
    lines = (ROOT / "tools/README.md").read_text().splitlines()
    assert {line.split("`")[1] for line in lines if line.startswith("| `")} == TOOLS | {"environment.sh"}


def test_github_runs_the_jobs_of_ci():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    assert workflow["jobs"]["job"]["strategy"]["matrix"]["job"] == list(CI_JOBS)

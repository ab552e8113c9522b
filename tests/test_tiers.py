"""Every test and every program is in a tier, and the lists of the tiers name what exists."""

import re
from posixpath import dirname

import yaml
from tiers import LISTS
from tools.lib.program import ROOT
from tools.lib.releases.history import RELEASES
from tools.lib.steps import (
    ALL_JOBS,
    CI_JOBS,
    JOBS,
    list_modules,
    list_scripts,
    read_programs,
)

TEST_FILES = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py"))
TOOLS = {path.removeprefix("tools/") for path in list_scripts() if path.startswith("tools/")}
TOOLS |= list_modules().keys()


def test_tiers_toml_names_only_existing_files_and_tests():
    for entry in [*LISTS["lint"], *LISTS["not_quick"], *LISTS["longest_quick"], *LISTS["slow_cases"]]:
        path, *names = entry.partition("[")[0].split("::")
        assert (ROOT / path).exists(), f"tests/tiers.toml names {entry}"
        for name in names:
            assert name in (ROOT / path).read_text(encoding="utf-8"), f"tests/tiers.toml names {entry}"


def test_ci_runs_a_slow_test_of_every_folder_that_has_one():
    """A table with slow_except needs no entry, since CI runs the cases that it names."""
    slow = {dirname(path) for path in TEST_FILES if re.search(rb"mark\.slow\b", (ROOT / path).read_bytes())}
    missing = slow - {dirname(case.partition("::")[0]) for case in LISTS["slow_cases"]}
    assert not missing, "add a slow test of each of these folders to slow_cases in tests/tiers.toml"


def test_every_tool_is_in_programs_toml_and_every_check_runs_in_a_test_tier():
    programs = [program for program in read_programs().values() if not program.command]
    assert {program.tool for program in programs} == TOOLS - {"test"}
    assert {program.job for program in read_programs().values()} <= JOBS.keys()
    deciding = {program.tool for program in programs if program.job in ALL_JOBS}
    assert {name for name in TOOLS if name.startswith(("check_", "compare/", "faults/"))} <= deciding


def test_release_check_of_the_ci_uses_the_latest_release():
    assert RELEASES[-1].name in read_programs()["check_releases"].arguments.split()


def test_the_readme_of_the_tools_lists_every_program():
    lines = (ROOT / "tools/README.md").read_text().splitlines()
    assert {line.split("`")[1] for line in lines if line.startswith("| `")} == TOOLS | {"environment.sh"}


def test_github_workflow_matrix_matches_the_list_of_ci_jobs():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    assert workflow["jobs"]["job"]["strategy"]["matrix"]["job"] == list(CI_JOBS)

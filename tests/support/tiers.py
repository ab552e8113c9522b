"""A plugin of pytest that marks each test with its jobs, and chooses tests. tests/tiers.toml has the lists.

    --tier=lint       the rule tests and the programs of lint
    --tier=quick      the quick tests; the default if nothing else is named
    --tier=ordinary   every test that is not slow, and no program
    --tier=all        every test and program; the default with paths, -m or --only
    --only=data       a job or a step of tools/test --list

``--only=data`` chooses the same tests as ``-m "belongs_to(job='data')"``, but imports no other files.
Importing all of them takes a minute, and needs packages that the quick tests do without.
"""

import functools
import os
import shutil
import tomllib

import pytest
from own_cluster import has_slurm
from tools.lib.program import ROOT
from tools.lib.steps import AREAS, JOBS, SUITES, find_steps, read_programs

LISTS = tomllib.loads((ROOT / "tests/tiers.toml").read_text(encoding="utf-8"))
TIERS = {
    "lint": ["lint"],
    "quick": ["quick"],
    "ordinary": [f"pytest:{area}" for area in AREAS],
    "all": list(JOBS),
}
PROGRAMS_FILE = "tests/test_programs.py"
_CHOSEN_STEPS = pytest.StashKey[set[str]]()
_FIXTURES_OUTSIDE_QUICK = {"shared_data", "real_slurm", "s3_endpoint", "s3_servers"}


def pytest_addoption(parser):
    parser.addoption("--tier", choices=list(TIERS), help="the default is quick, or all if tests are named")
    parser.addoption("--only", action="append", metavar="NAME", help="a job or step of tools/test --list")


def pytest_configure(config):
    try:
        named = find_steps(config.getoption("--only") or JOBS)
    except ValueError as error:
        raise pytest.UsageError(str(error)) from None
    config.stash[_CHOSEN_STEPS] = named.keys() & find_steps(TIERS[choose_tier(config)])


def pytest_report_header(config):
    return f"tier: {choose_tier(config)}; see --tier"


def choose_tier(config):
    """Return the tier of a call. A user who names paths, markers or jobs wants all their tests."""
    has_paths = config.args_source != pytest.Config.ArgsSource.TESTPATHS
    is_named = has_paths or config.getoption("markexpr") or config.getoption("--only")
    return config.getoption("--tier") or ("all" if is_named else "quick")


@functools.cache
def find_area(path):
    """Return the one area of a file, given its path from the root."""
    if path.startswith("tests/") and b"mark.slurm" in (ROOT / path).read_bytes():
        return "slurm"
    package = path.removeprefix("src/tokenmill/").removeprefix("tests/").partition("/")[0]
    for area, packages in LISTS["areas"].items():
        if package in packages:
            return area
    return "runs"


@functools.cache
def find_steps_of_file(path):
    """Return the steps to which the tests of a file may belong, without importing the file."""
    if path == PROGRAMS_FILE:
        return set(read_programs())
    steps = {f"pytest:{find_area(path)}", f"pytest:long-{find_area(path)}"}
    if path in LISTS["lint"]:
        steps.add("pytest:rules")
    elif not path.startswith(tuple(LISTS["not_quick"])):
        steps.add("pytest:quick")
    if any(case.startswith(f"{path}::") for case in LISTS["slow_cases"]):
        steps.add("pytest:slow")
    return steps


def find_suites(item, fake_twins):
    """Return the suites of a test.

    A quick test or a rule test is also in the suite of its area. CI runs it there if it was skipped for a
    package that only the larger environment has.
    """
    path = item.nodeid.partition("::")[0]
    long_suite = f"pytest:long-{find_area(path)}"
    if item.get_closest_marker("slow"):
        return ["pytest:slow" if item.nodeid in LISTS["slow_cases"] else long_suite]
    suites = [long_suite if item.nodeid in fake_twins else f"pytest:{find_area(path)}"]
    is_left_to_ci = any(item.get_closest_marker(name) for name in ("not_quick", "slurm", "gpu"))
    if not is_left_to_ci and _FIXTURES_OUTSIDE_QUICK.isdisjoint(item.fixturenames):
        suites += find_steps_of_file(path) & {"pytest:rules", "pytest:quick"}
    return suites


def find_fake_twins(config, items):
    """Return the ids of the tests on the fake SLURM that CI can spare, since it runs them on a real one."""
    real = [item for item in items if "::TestRealSlurm::" in item.nodeid]
    if not real:
        return set()
    starts_cluster = config.getoption("--start-cluster") and has_slurm()
    if not starts_cluster and "SLURM_CONF" not in os.environ:
        return set()
    ordinary = [item.nodeid for item in real if not item.get_closest_marker("slow")]
    return {name.replace("::TestRealSlurm::", "::TestFakeSlurm::") for name in ordinary}


def pytest_ignore_collect(collection_path, config):
    if collection_path.suffix != ".py" or not collection_path.is_relative_to(ROOT):
        return None
    steps = find_steps_of_file(str(collection_path.relative_to(ROOT)))
    # None leaves the decision to the other plugins, which False would not.
    return None if steps & config.stash[_CHOSEN_STEPS] else True


@pytest.hookimpl(tryfirst=True)  # before -m
def pytest_collection_modifyitems(config, items):
    check_lists(config, items)
    fake_twins = find_fake_twins(config, items)
    chosen = []
    others = []
    for item in items:
        if not item.get_closest_marker("belongs_to"):  # a program has the job of its entry in the table
            for suite in find_suites(item, fake_twins):
                item.add_marker(pytest.mark.belongs_to(job=SUITES[suite], step=suite))
        if item.get_closest_marker("gpu") and shutil.which("nvidia-smi") is None:
            item.add_marker(pytest.mark.skip(reason="this machine has no GPU (no nvidia-smi)"))
        steps = {mark.kwargs["step"] for mark in item.iter_markers("belongs_to")}
        if steps & config.stash[_CHOSEN_STEPS]:
            chosen.append(item)
        else:
            others.append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = chosen


def check_lists(config, items):
    """Report as errors what would take a test out of CI in silence."""
    errors = []
    for item in items:
        path = item.nodeid.partition("::")[0]
        if "real_slurm" in item.fixturenames and find_area(path) != "slurm":
            errors.append(f"{item.nodeid} would get no cluster in CI; add @pytest.mark.slurm to it")
    has_paths = config.args_source != pytest.Config.ArgsSource.TESTPATHS
    if config.getoption("--only") and "pytest:slow" in config.stash[_CHOSEN_STEPS] and not has_paths:
        slow = {item.nodeid for item in items if item.get_closest_marker("slow")}
        missing = sorted(set(LISTS["slow_cases"]) - slow)
        errors += [f"there is no slow test {case}; name another one in slow_cases" for case in missing]
    if errors:  # an exception in a worker of xdist would end the session with an internal error
        report = pytest.CollectReport("tests/tiers.toml", "failed", "\n".join(errors), [])
        config.hook.pytest_collectreport(report=report)

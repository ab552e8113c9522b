"""A plugin of pytest that chooses tests by tier and by area. tests/tiers.toml has the lists.

    --tier=lint         the rule tests
    --tier=quick        the quick tests; the default if no path is given
    --tier=ordinary     every test that is not slow
    --tier=slow-cases   one fixed case of each kind of slow test
    --tier=all          every test; the default for paths

Files are chosen before they are imported, since importing all of them takes a minute.
"""

import functools
import os
import shutil
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LISTS = tomllib.loads((ROOT / "tests/tiers.toml").read_text(encoding="utf-8"))
TIERS = ("lint", "quick", "ordinary", "slow-cases", "all")
AREAS = ("data", "models", "runs", "slurm")
_FILES = {
    "lint": tuple(LISTS["lint"]),
    "slow-cases": tuple(case.partition("::")[0] for case in LISTS["slow_cases"]),
}
_FIXTURES_OUTSIDE_QUICK = {"shared_data", "real_slurm", "s3_endpoint", "s3_servers"}


def pytest_addoption(parser):
    parser.addoption("--tier", choices=TIERS, help="the default is quick, or all if paths are given")
    parser.addoption("--area", choices=AREAS, action="append", help="only the files of this area")


def choose_tier(config):
    """Return the tier of a call. Whoever names paths or markers wants all the tests that these name."""
    is_named = config.args_source == pytest.Config.ArgsSource.ARGS or config.getoption("markexpr")
    is_in_subfolder = config.args_source == pytest.Config.ArgsSource.INVOCATION_DIR
    return config.getoption("--tier") or ("all" if is_named or is_in_subfolder else "quick")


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


def is_file_chosen(path, config):
    tier = choose_tier(config)
    if tier in _FILES and not path.startswith(_FILES[tier]):
        return False
    if tier == "quick" and path.startswith((*LISTS["not_quick"], *LISTS["lint"])):
        return False
    if tier == "quick" and path.startswith("src/") and b">>>" not in (ROOT / path).read_bytes():
        return False  # it has no doctest, and CI finds out whether it can be imported
    return find_area(path) in (config.getoption("--area") or AREAS)


def is_test_chosen(item, tier):
    if tier == "all":
        return True
    if tier == "slow-cases":
        return item.nodeid in LISTS["slow_cases"]
    if item.get_closest_marker("slow"):
        return False
    if tier == "ordinary":
        return True
    if any(item.get_closest_marker(name) for name in ("not_quick", "slurm", "gpu", "multigpu")):
        return False
    return _FIXTURES_OUTSIDE_QUICK.isdisjoint(item.fixturenames)


def pytest_report_header(config):
    return f"tier: {choose_tier(config)}; see --tier"


def pytest_ignore_collect(collection_path, config):
    if collection_path.suffix != ".py" or not collection_path.is_relative_to(ROOT):
        return None
    # None leaves the decision to the other plugins, which False would not.
    return None if is_file_chosen(str(collection_path.relative_to(ROOT)), config) else True


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let every second worker import the quick tests from the end, so that two cores compile them."""
    report = yield
    worker = getattr(collector.config, "workerinput", {}).get("workerid", "gw0")
    is_odd = int(worker.removeprefix("gw")) % 2 == 1
    if is_odd and isinstance(collector, pytest.Directory) and choose_tier(collector.config) == "quick":
        report.result.reverse()
    return report


def rank_quick_test(item):
    """Return the key of an order on which all workers agree; the tests of a file keep theirs."""
    is_long = item.nodeid.startswith(tuple(LISTS["longest_quick"]))
    return not is_long, item.nodeid.startswith("src/"), item.path.parts, isinstance(item, pytest.Function)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    tier = choose_tier(config)
    check_lists(config, items)
    chosen = {item for item in items if is_test_chosen(item, tier)}
    if config.getoption("--area"):  # pytest_ignore_collect is not asked about a file that is named
        chosen = {item for item in chosen if is_file_chosen(item.nodeid.partition("::")[0], config)}
    if tier == "ordinary" and "SLURM_CONF" in os.environ:
        chosen -= find_fake_twins(chosen)
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]
    if tier == "quick":
        items.sort(key=rank_quick_test)
    if shutil.which("nvidia-smi") is None:
        for item in items:
            if item.get_closest_marker("gpu") or item.get_closest_marker("multigpu"):
                item.add_marker(pytest.mark.skip(reason="this machine has no GPU (no nvidia-smi)"))


def find_fake_twins(items):
    """Return the tests on the fake SLURM that also run on a real one."""
    real = [item.nodeid for item in items if "::TestRealSlurm::" in item.nodeid]
    twins = {name.replace("::TestRealSlurm::", "::TestFakeSlurm::") for name in real}
    return {item for item in items if item.nodeid in twins}


def check_lists(config, items):
    """Refuse what would take a test out of CI in silence."""
    for item in items:
        path = item.nodeid.partition("::")[0]
        if "real_slurm" in item.fixturenames and find_area(path) != "slurm":
            raise pytest.UsageError(f"{item.nodeid} would get no cluster in CI; add @pytest.mark.slurm to it")
    if choose_tier(config) == "slow-cases" and config.args_source == pytest.Config.ArgsSource.TESTPATHS:
        slow = {item.nodeid for item in items if item.get_closest_marker("slow")}
        for case in LISTS["slow_cases"]:
            if case not in slow and is_file_chosen(case.partition("::")[0], config):
                raise pytest.UsageError(f"tests/tiers.toml: there is no slow test {case}; name another one")

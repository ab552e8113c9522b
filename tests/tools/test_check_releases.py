"""tools/check_releases passes in a clone, fails if compatibility breaks, and reports what it skips."""

import json
import os
import shutil
import subprocess
import sys

import pytest
import yaml
from tools.lib.program import ROOT
from tools.lib.releases.history import RELEASES, explain_absence
from tools.lib.releases.manual.commands import Page, adapt_command
from tools.lib.releases.manual.comparison import (
    Correction,
    check_floor,
    compare_pages,
    compare_results,
    remove_corrected,
)

import tokenmill


def test_citation_and_changelog_state_the_package_version():
    assert yaml.safe_load((ROOT / "CITATION.cff").read_text())["version"] == tokenmill.__version__
    assert (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1].split()[0] == tokenmill.__version__


def make_result(value, code=0):
    return {"code": code, "stdout": json.dumps(value)}


@pytest.mark.parametrize(
    ("now", "faults"),
    [
        (make_result({"rows": [{}, {"metric": "loss", "after": 2, "new": 1}], "new": 1}), []),
        (make_result({"rows": [{"metric": "loss"}], "after": 1}), ["rows.[].after is lost"]),
        (make_result({"rows": [{"metric": "bits", "after": 1}]}), ["rows.[].metric=loss is lost"]),
        (make_result({"rows": {"metric": "loss", "after": 1}}), ["rows.[] is lost"]),
        ({"code": 0, "stdout": 'a note\n{"rows": []}'}, ["rows is lost"]),
        (make_result({}, code=2), ["the exit code was 0 and is 2"]),
    ],
)
def test_release_check_requires_same_exit_code_and_allows_only_added_json_keys(now, faults):
    assert compare_results(make_result({"rows": [{"metric": "loss", "after": 1}]}), now) == faults


@pytest.mark.parametrize(
    ("line", "code", "outcome", "is_enough"),
    [
        ("tokenmill status", 0, "succeeded on both sides", True),
        ("tokenmill status", 1, "failed on both sides", False),
        ("tokenmill ui", 0, "skipped: it serves until it is stopped", False),
    ],
)
def test_failed_and_skipped_commands_do_not_count_toward_release_check_coverage(
    line, code, outcome, is_enough
):
    results = {"page:1": make_result({}, code)}
    _, outcomes = compare_pages([Page("page", [adapt_command(line)], {})], results, results)
    assert list(outcomes.values()) == [outcome]
    assert (check_floor(outcomes) == []) == is_enough


def test_declared_correction_excuses_only_its_own_command_and_difference():
    faults = {"status": ["a is lost", "b is lost"], "report": ["a is lost"]}
    correction = Correction(command="status", difference="a is lost", reason="")
    assert remove_corrected(faults, correction) == 1
    assert faults == {"status": ["b is lost"], "report": ["a is lost"]}


def test_release_check_without_git_says_to_install_it(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "install git" in explain_absence(ROOT, RELEASES[0])


def make_clone(tmp_path, *source):
    """A clone with nothing beside it, and with the edits and compiled kernels of this checkout."""
    if reason := explain_absence(ROOT, RELEASES[0]):
        pytest.skip(reason)
    clone = tmp_path / "clone"
    subprocess.run(["git", "clone", "--quiet", "--no-checkout", *source, clone], check=True)
    for name in ("src", "configs", "slurm", "tools", "tests/fake_slurm"):
        shutil.copytree(ROOT / name, clone / name, symlinks=True)
    return clone


def check(clone, *words):
    command = [sys.executable, clone / "tools/check_releases", "--cache", ROOT / ".cache/releases", *words]
    variables = {name: value for name, value in os.environ.items() if name != "TOKENMILL_SHARED"}
    done = subprocess.run(command, cwd=clone, env=variables, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.slow
def test_release_check_passes_in_unmodified_clone(tmp_path):
    clone = make_clone(tmp_path, "--shared", ROOT)
    code, output = check(clone, "--releases", "0.4", "--only", "documents")
    assert (code, output.count("ok  0.4")) == (0, 1), output


def plant(clone, name, old, new):
    path = clone / "src/tokenmill" / name
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


@pytest.mark.slow
def test_release_check_detects_job_folders_that_no_longer_open(tmp_path):
    clone = make_clone(tmp_path, "--shared", ROOT)
    plant(clone, "run_folder/job_records.py", "(1, FORMAT)", "(FORMAT,)")
    code, output = check(clone, "--releases", "0.1", "--only", "documents")
    assert code == 1, output
    assert "another version" in output


@pytest.mark.slow
def test_release_check_detects_changed_exit_code_and_renamed_json_keys(tmp_path):
    clone = make_clone(tmp_path, "--shared", ROOT)
    call = "function(**values)\n"
    plant(clone, "cli/command.py", call, f"{call}{' ' * 16}if function.__name__ == 'resume': sys.exit(3)\n")
    plant(clone, "cli/status.py", '"is_lower_bound":', '"is_minimum":')
    plant(clone, "alignment/verdict/summary.py", 'tuning["heldout"]', 'tuning["options"]["heldout"]')
    code, output = check(clone, "--releases", "0.8", "--only", "manual", "--pages", "concepts")
    assert code == 1, output
    assert "tokenmill resume runs/sft: the exit code was 0 and is 3" in output
    assert "tokenmill status runs/sft: is_lower_bound is lost" in output
    assert "index.json: tuning.heldout is lost" in output
    assert "tokenmill plan" not in output


@pytest.mark.slow
def test_release_check_reports_skipped_releases_in_clone_without_history(tmp_path):
    clone = make_clone(tmp_path, "--depth=1", ROOT.as_uri())
    code, output = check(clone, "--only", "documents")
    assert (code, output.count("git fetch --unshallow")) == (3, len(RELEASES)), output
    shutil.rmtree(clone / ".git")
    code, output = check(clone)
    assert (code, output.count("has no history")) == (3, len(RELEASES)), output

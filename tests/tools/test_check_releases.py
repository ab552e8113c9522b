"""tools/check_releases passes in a clone, fails if compatibility breaks, and reports what it skips."""

import json
import os
import shutil
import subprocess
import sys

import pytest
import yaml
from tools.lib.manual_pages import GENERATED_NOTICE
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
from tools.lib.releases.new_names import find_undocumented
from tools.lib.releases.offers import compare_offers, describe_call, list_public_names
from tools.lib.releases.outputs import find_differences

import tokenmill


def test_citation_and_changelog_state_the_package_version():
    assert yaml.safe_load((ROOT / "CITATION.cff").read_text())["version"] == tokenmill.__version__
    assert (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1].split()[0] == tokenmill.__version__


@pytest.mark.parametrize(
    ("now", "fault"),
    [
        (lambda a, b=1, d=3, *, c=2: 0, ""),
        (lambda *words, **options: 0, ""),
        (lambda a, b=1: 0, "no longer takes c"),
        (lambda a, b, *, c=2: 0, "now needs b"),
        (lambda a, c=2, b=1: 0, "no longer takes b as argument 2"),
        (lambda a, /, b=1, *, c=2: 0, "no longer takes a"),
        (7, "can no longer be called"),
    ],
)
def test_release_check_detects_signature_changes_that_break_old_calls(now, fault):
    released = {"f": describe_call(lambda a, b=1, *, c=2: 0)}
    assert "".join(compare_offers({"f": describe_call(now)}, released)["f"]) == fault


def test_public_names_come_from_dunder_all_or_else_from_module_definitions():
    body = "import os\n_Y = 1\nZ = 2\ndef f(): ...\n"
    sources = {"tokenmill/a.py": body, "tokenmill/b.py": body + "__all__: list[str] = []"}
    sources |= {"tokenmill/__init__.py": "__all__ = list(A)", "tokenmill/__init__.pyi": "__all__ = ['g']"}
    assert list_public_names(sources) == {"tokenmill.a": ["Z", "f"], "tokenmill": ["g"]}


def test_release_comparison_tolerates_only_rounding_and_added_keys():
    right = {"rows": [1.0, "a"]}
    assert not find_differences({"rows": [1.000001, "a"], "new": 1}, right, "")
    for wrong in ({}, {"rows": [1.0]}, {"rows": [1.01, "a"]}, {"rows": [float("nan"), "a"]}):
        assert find_differences(wrong, right, "")


@pytest.mark.parametrize(
    ("page", "text", "is_named"),
    [
        ("reference/api.md", "| `tokenmill.run_folder.reporting.units` | `new` |", True),
        ("reference/api.md", "```python\ntokenmill.html.units.new()\n```", True),
        ("reference/api.md", "`tokenmill.run_folder.reporting.units` is new, and has `newer`", False),
        ("reference/api.md", "`new` of `tokenmill.run_folder.reporting`", False),
        ("reference/blocks.md", f"`tokenmill.run_folder.reporting.units.new`\n\n{GENERATED_NOTICE}\n", False),
    ],
)
def test_new_public_name_must_be_documented_but_moved_name_need_not(tmp_path, page, text, is_named):
    (tmp_path / "src/tokenmill/html").mkdir(parents=True)
    (tmp_path / "src/tokenmill/run_folder/reporting/units.py").write_text("__all__ = ['old', 'new']")
    (tmp_path / "docs/reference").mkdir(parents=True)
    (tmp_path / "docs" / page).write_text(text)
    found = find_undocumented(tmp_path, {"tokenmill/executors/units.py": "__all__ = ['old']"})
    assert found == ([] if is_named else ["tokenmill.run_folder.reporting.units.new"])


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
    correction = Correction(releases=("0.5",), command="status", difference="a is lost", reason="")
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
    code, output = check(clone, "--releases", "0.4", "--only", "documents", "frozen-update")
    assert (code, output.count("ok  0.4")) == (0, 2), output


def plant(clone, name, old, new):
    path = clone / "src/tokenmill" / name
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


BREAKS = {
    "name": ("0.1", "offers", "moved.txt", "cli.keeping:gc cli.gc:gc\n", "", "cli.keeping.gc: is gone"),
    "format": (
        "0.1",
        "documents",
        "run_folder/job_records.py",
        "(1, FORMAT)",
        "(FORMAT,)",
        "another version",
    ),
    "frozen": ("0.4", "frozen-update", "run_folder/files/versions.py", '"0.1.0"', '"0"', "NOT 0.4"),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", BREAKS)
def test_release_check_detects_planted_compatibility_break(tmp_path, kind):
    release, only, name, old, new, expected = BREAKS[kind]
    clone = make_clone(tmp_path, "--shared", ROOT)
    plant(clone, name, old, new)
    code, output = check(clone, "--releases", release, "--only", only)
    assert code == 1, output
    assert expected in output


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
    code, output = check(clone, "--only", "offers")
    assert (code, output.count("git fetch --unshallow")) == (3, len(RELEASES)), output
    shutil.rmtree(clone / ".git")
    code, output = check(clone)
    assert (code, output.count("has no history")) == (3, len(RELEASES)), output

"""tools/check_releases passes in a clone, fails when a promise is broken, and says what it skips."""

import os
import shutil
import subprocess
import sys

import pytest
import yaml
from tools.lib.manual_pages import GENERATED_NOTICE
from tools.lib.program import ROOT
from tools.lib.releases.history import RELEASES, explain_absence
from tools.lib.releases.new_names import find_undocumented
from tools.lib.releases.offers import compare_offers, describe_call, list_public_names
from tools.lib.releases.outputs import find_differences

import tokenmill


def test_the_version_is_the_same_everywhere():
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
def test_calls_that_a_release_allowed(now, fault):
    released = {"f": describe_call(lambda a, b=1, *, c=2: 0)}
    assert "".join(compare_offers({"f": describe_call(now)}, released)["f"]) == fault


def test_a_module_offers_its_list_or_else_what_it_defines():
    body = "import os\n_Y = 1\nZ = 2\ndef f(): ...\n"
    sources = {"tokenmill/a.py": body, "tokenmill/b.py": body + "__all__: list[str] = []"}
    sources |= {"tokenmill/__init__.py": "__all__ = list(A)", "tokenmill/__init__.pyi": "__all__ = ['g']"}
    assert list_public_names(sources) == {"tokenmill.a": ["Z", "f"], "tokenmill": ["g"]}


def test_results_may_differ_only_by_rounding_and_further_keys():
    right = {"rows": [1.0, "a"]}
    assert not find_differences({"rows": [1.000001, "a"], "new": 1}, right, "")
    for wrong in ({}, {"rows": [1.0]}, {"rows": [1.01, "a"]}, {"rows": [float("nan"), "a"]}):
        assert find_differences(wrong, right, "")


@pytest.mark.parametrize(
    ("page", "text", "is_named"),
    [
        ("reference/api.md", "| `tokenmill.html.units` | `new` |", True),
        ("reference/api.md", "```python\ntokenmill.html.units.new()\n```", True),
        ("reference/api.md", "`tokenmill.html.units` is new, and has `newer`", False),
        ("reference/api.md", "`new` of `tokenmill.html`", False),
        ("reference/blocks.md", f"`tokenmill.html.units.new`\n\n{GENERATED_NOTICE}\n", False),
    ],
)
def test_a_new_name_needs_the_manual_and_a_moved_one_does_not(tmp_path, page, text, is_named):
    (tmp_path / "src/tokenmill/html").mkdir(parents=True)
    (tmp_path / "src/tokenmill/html/units.py").write_text("__all__ = ['old', 'new']")
    (tmp_path / "docs/reference").mkdir(parents=True)
    (tmp_path / "docs" / page).write_text(text)
    found = find_undocumented(tmp_path, {"tokenmill/executors/units.py": "__all__ = ['old']"})
    assert found == ([] if is_named else ["tokenmill.html.units.new"])


def test_without_git_the_fix_is_named(tmp_path, monkeypatch):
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
def test_a_clone_checks_itself(tmp_path):
    clone = make_clone(tmp_path, "--shared", ROOT)
    code, output = check(clone, "--releases", "0.4", "--only", "documents", "frozen-update")
    assert (code, output.count("ok  0.4")) == (0, 2), output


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
def test_a_broken_promise_is_found(tmp_path, kind):
    release, only, name, old, new, expected = BREAKS[kind]
    clone = make_clone(tmp_path, "--shared", ROOT)
    path = clone / "src/tokenmill" / name
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))
    code, output = check(clone, "--releases", release, "--only", only)
    assert code == 1, output
    assert expected in output


@pytest.mark.slow
def test_a_clone_without_history_says_what_it_skips(tmp_path):
    clone = make_clone(tmp_path, "--depth=1", ROOT.as_uri())
    code, output = check(clone, "--only", "offers")
    assert (code, output.count("git fetch --unshallow")) == (3, len(RELEASES)), output
    shutil.rmtree(clone / ".git")
    code, output = check(clone)
    assert (code, output.count("has no history")) == (3, len(RELEASES)), output

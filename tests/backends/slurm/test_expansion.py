"""Expansion of variables and ``~`` in a site file, checked by running the script's lines in bash."""

import os
import subprocess
from dataclasses import replace

import pytest
import yaml

from tokenmill import recipes
from tokenmill.backends.slurm.commands import client
from tokenmill.backends.slurm.scripts.script import exported, setup_lines
from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.snapshot import site_folders
from tokenmill.executors.sites.conflicts import describe_conflicts
from tokenmill.executors.sites.expansion import predict_variables, with_reset
from tokenmill.executors.sites.site import Site, site_file_values
from tokenmill.executors.sites.user_settings import with_user_settings


@pytest.fixture(autouse=True)
def shell(monkeypatch):
    monkeypatch.setenv("SCRATCH", "/scratch")
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.setenv("ODD", "a  * $HOME")
    for name in ("A", "B", "MISSING"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def load(tmp_path):
    def load(**values):
        (tmp_path / "lab.yaml").write_text(yaml.safe_dump(values))
        return recipes.load_site(str(tmp_path / "lab.yaml"))

    return load


def start_job(site, env=None):
    """Return the variables after the setup of a job, which begins with only those that are exported."""
    names = exported(with_user_settings(site)).split(",")
    env = env or {name: os.environ[name] for name in names if name in os.environ}
    script = "\n".join([*setup_lines(site), "env"])
    done = subprocess.run(["bash", "-c", script], env=env, capture_output=True, text=True, check=True)
    return dict(line.split("=", 1) for line in done.stdout.splitlines())


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("$SCRATCH/hf", "/scratch/hf"),
        ("${SCRATCH}_2", "/scratch_2"),
        ("~/a:~/b~", "/home/me/a:/home/me/b~"),
        ("${MISSING:-~/it's  here}", "/home/me/it's  here"),
        ("${ODD:-x}$ODD", 2 * "a  * $HOME"),
        ('$$SCRATCH $(date) `date` " \\ $1 $', '$SCRATCH $(date) `date` " \\ $1 $'),
        ("$LATER/x", "/scratch/later/x"),
        ("/a:$A:/b", "/a:/b"),
        ("${A}:/b", "/b"),
        ("/a:$A", "/a"),
        ("", ""),
    ],
)
def test_predicted_values_of_site_variables_match_bash_expansion(text, value):
    site = Site(name="lab", variables={"A": text, "LATER": "$SCRATCH/later"})
    assert start_job(site)["A"] == predict_variables(site.variables)["A"] == value
    assert describe_conflicts([], site) == []


def test_site_path_variable_keeps_entries_added_by_setup_commands():
    site = Site(name="lab", setup=("PATH=/module:$PATH",), variables={"PATH": "/opt/cuda/bin:$PATH"})
    assert start_job(site)["PATH"] == f"/opt/cuda/bin:/module:{os.environ['PATH']}"


def test_self_referencing_site_variable_is_extended_once_in_steps_and_nested_jobs(monkeypatch, tmp_path):
    site = Site(name="lab", variables={"SCRATCH": "$SCRATCH/me", "PATH": "/opt/bin:$PATH"})
    first = start_job(site)
    step = start_job(replace(site, setup=with_reset(site.setup, site.variables)), first)
    for name, value in first.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "script").write_text(f"#SBATCH --export={exported(with_user_settings(site))}\n")
    monkeypatch.setattr(client, "_run_sbatch", lambda _, env: env)
    second = start_job(site, client._sbatch(str(tmp_path / "script")))
    for each in (step, second, predict_variables(site.variables)):
        assert (each["SCRATCH"], each["PATH"]) == ("/scratch/me", first["PATH"])


def test_site_variable_using_an_unset_variable_warns_and_fails_the_job():
    site = Site(name="lab", variables={"A": "$MISSING/hf", "B": "/tmp/$SLURM_JOB_ID"})
    [warning] = describe_conflicts([], site)
    assert "needs $MISSING" in warning
    with pytest.raises(subprocess.CalledProcessError) as raised:
        start_job(site)
    assert "MISSING: is not set, but variables.A" in raised.value.stderr


def test_site_paths_are_expanded_once_and_the_variables_they_use_are_exported(load):
    args = ["--overlay=~/o", "PATH=/a:$PATH"]
    container = {"runtime": "apptainer", "image": "$ROOT/a.sif", "mounts": ["$SCRATCH:/s"], "args": args}
    site = load(
        variables={"ROOT": "~/root", "PYTHONPATH": "$ROOT/code"},
        python="~/$$x/python",
        secrets={"KEY": "${SCRATCH}/key"},
        notify=["file:$SCRATCH/hook"],
        sections={"big": {"container": container}},
    )
    assert (site.python, site.secrets["KEY"], *site.notify) == (
        "/home/me/$x/python",
        "/scratch/key",
        "file:/scratch/hook",
    )
    found = site.sections["big"].container
    assert (found.image, *found.mounts) == ("/home/me/root/a.sif", "/scratch:/s")
    assert found.args == ("--overlay=/home/me/o", "PATH=/a:$PATH")
    assert site_folders(site) == ["/home/me/root/code"]
    assert "SCRATCH" in exported(site).split(",")
    assert load(**site_file_values(site)) == site


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"python": "$MISSING/python"}, "MISSING is not set\n.*line 1: python"),
        ({"variables": {"A": "${SCRATCH%/}"}}, "variable syntax is not supported"),
        ({"account": "$SBATCH_ACCOUNT"}, ".SBATCH_ACCOUNT is not passed to jobs"),
        ({"account": "$SLURM_ACCOUNT"}, ".SLURM_ACCOUNT is not passed to jobs"),
        ({"variables": {"A": "$B", "B": "$A"}}, "in a cycle"),
        ({"variables": {"A": "$HF_TOKEN"}}, "holds a secret"),
        ({"secrets": {"HF_TOKEN": "$HF_TOKEN"}}, "holds a secret"),
    ],
)
def test_site_with_invalid_variable_references_is_rejected(load, monkeypatch, values, message):
    monkeypatch.setenv("SBATCH_ACCOUNT", "lab")
    monkeypatch.setenv("HF_TOKEN", "made-up-value-for-a-test")
    with pytest.raises(ConfigError, match=message):
        with_user_settings(load(**values))


@pytest.mark.parametrize("text", ["$usd", "it's 5 ${usd} / hour", "/none/$LIB"])
def test_literal_dollar_sign_in_site_variable_reaches_the_job_unexpanded_with_a_warning(text):
    site = Site(name="lab", variables={"LD_LIBRARY_PATH": text})
    assert start_job(site)["LD_LIBRARY_PATH"] == text
    [warning] = describe_conflicts([], site)
    assert "get the literal text" in warning


def test_lowercase_name_in_site_variable_is_expanded_if_setup_defines_it():
    site = Site(name="lab", setup=("usd='a  *'",), variables={"A": "5 $usd"})
    assert start_job(site)["A"] == "5 a  *"


@pytest.mark.parametrize("text", ["run-$MISSING", "-v --to=/a/$usd", "run-$SLURM_JOB_ID", "${B:-$usd}"])
def test_unambiguous_reference_to_an_unset_variable_fails_the_job(text):
    with pytest.raises(subprocess.CalledProcessError):
        start_job(Site(name="lab", variables={"A": text}))


def test_site_comment_flag_and_existing_path_keep_their_dollar_signs(load, tmp_path):
    python = f"{tmp_path}/in$usd.d/python"
    with pytest.raises(ConfigError, match="usd is not set"):
        load(python=python)
    (tmp_path / "in$usd.d").mkdir()
    site = load(python=python, flags={"comment": "$usd"})
    assert (site.python, site.flags["comment"]) == (python, "$usd")
    assert load(**site_file_values(site)) == site


def test_tilde_in_site_variable_fails_the_job_when_home_is_unset():
    with pytest.raises(subprocess.CalledProcessError):
        start_job(Site(name="lab", setup=("unset HOME",), variables={"A": "~/hf"}))

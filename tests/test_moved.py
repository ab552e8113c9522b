"""Every released name still works, and gives the same object as its new name."""

import importlib
import json
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest

from tokenmill import moved
from tokenmill.config import load_entry
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, identity_of

ROWS = [line.split() for line in Path(moved.__file__).with_suffix(".txt").read_text().splitlines()[1:]]


def test_old_names_give_the_new_objects():
    assert len(dict(ROWS)) == len(ROWS)
    for row in ROWS:
        old, new = (pkgutil.resolve_name(f"tokenmill.{name}") for name in row)
        assert old is new, row


def test_the_current_name_of_an_old_one_is_where_its_object_is():
    for old in (f"tokenmill.{name}" for name, _ in ROWS if "." not in name.partition(":")[2]):
        current = moved.current_name(old.replace(":", "."))
        assert current != old.replace(":", ".")
        assert moved.current_name(current) == current
        assert pkgutil.resolve_name(current) is pkgutil.resolve_name(old), old


def test_an_old_module_name_is_not_used_again():
    paths = [Path(moved.__file__).parents[1].joinpath(*name.split(".")) for name in moved.MODULES]
    assert [p for p in paths if p.with_suffix(".py").exists() or (p / "__init__.py").exists()] == []


def test_every_form_of_import_in_a_new_process():
    program = """
import pickle
import tokenmill.executors.simulation.picture
from tokenmill.executors.reign import *
from tokenmill.cli.keeping import verify
from tokenmill.executors import units
from tokenmill.executors.backends.slurm import script
from tokenmill.executors.secrets import declared
assert script.__name__ == "tokenmill.backends.slurm.scripts.script"
assert Reign.__name__ == "DriverLock"
assert pickle.loads(b"ctokenmill.executors.reign\\nReign\\n.") is Reign
assert tokenmill.executors.simulation.picture.__name__ == "tokenmill.simulation.page"
assert (verify.__module__, units.__spec__.name) == ("tokenmill.cli.verify", "tokenmill.html.units")
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)


def test_old_names_are_added_to_a_stated_all():
    stated = "tokenmill.executors.job"
    assert "\n__all__ = [" in Path(importlib.import_module(stated).__file__).read_text()
    names = {}
    exec(f"from {stated} import *", names)
    assert {"Job", "identity_of"} <= names.keys()


def test_unknown_names_still_fail():
    assert not hasattr(importlib.import_module("tokenmill.executors.reign"), "Nothing")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("tokenmill.executors.simulation.nothing")


@pytest.mark.parametrize("module", ["data.train_classifier", "data.trained.train_classifier"])
def test_a_moved_entry_keeps_its_identity(module):
    released = "c5f12ae14288d71657e1705509ebe427873dd257658c77965e851a4d8b00966a"
    assert identity_of(Job(name="a", entry=f"tokenmill.{module}.run"), {}) == released


def test_a_module_that_became_a_folder_keeps_its_entry():
    assert moved.first_name("tokenmill.inference.batch.job.run") == "tokenmill.inference.batch.run"
    assert load_entry("tokenmill.inference.batch.run") == load_entry("tokenmill.inference.batch.job.run")


def test_a_moved_program_starts_by_its_old_name():
    command = [sys.executable, "-m", "tokenmill.executors.mpi_rank", "--help"]
    assert "Work as one rank" in subprocess.run(command, capture_output=True, text=True, check=True).stdout


def test_a_moved_entry_within_a_config_keeps_the_identity():
    def identity(module):
        config = {"definition": {"entry": f"tokenmill.alignment.{module}.run"}}
        return identity_of(Job(name="rollouts", entry="a.run", config=config), {})

    assert identity("on_policy") == identity("reinforcement.on_policy") != identity("sft")


def test_a_run_keeps_the_name_by_which_its_frozen_code_knows_an_entry(tmp_path):
    old = "tokenmill.training.sizing.run"
    for entry in (old, "tokenmill.training.planning.sizing.run"):
        recipe = Recipe(name="a", inputs={}, jobs=(Job(name="size", entry=entry),))
        nodes = lay_out(recipe, str(tmp_path))
        write_run(recipe, str(tmp_path), nodes)
    [job_file] = tmp_path.glob("jobs/*/job.yaml")
    assert json.loads(job_file.read_text())["job"]["entry"] == old
    assert json.loads((tmp_path / "run.json").read_text())["recipe"]["jobs"][0]["entry"] == old

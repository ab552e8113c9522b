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


def test_old_import_paths_resolve_to_same_objects_as_new_paths():
    assert len(dict(ROWS)) == len(ROWS)
    for row in ROWS:
        old, new = (pkgutil.resolve_name(f"tokenmill.{name}") for name in row)
        assert old is new, row


def test_current_name_maps_old_import_path_to_its_final_location():
    for old in (f"tokenmill.{name}" for name, _ in ROWS if "." not in name.partition(":")[2]):
        current = moved.current_name(old.replace(":", "."))
        assert current != old.replace(":", ".")
        assert moved.current_name(current) == current
        assert pkgutil.resolve_name(current) is pkgutil.resolve_name(old), old


def test_no_current_module_reuses_the_name_of_a_moved_module():
    paths = [Path(moved.__file__).parents[1].joinpath(*name.split(".")) for name in moved.MODULES]
    assert [p for p in paths if p.with_suffix(".py").exists() or (p / "__init__.py").exists()] == []


def test_old_module_paths_work_with_every_import_form_and_pickle():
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
assert tokenmill.executors.simulation.picture.__name__ == "tokenmill.operations.simulation.page"
assert verify.__module__ == "tokenmill.cli.verify"
assert units.__spec__.name == "tokenmill.run_folder.reporting.units"
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)


def test_star_import_from_old_module_includes_names_that_moved_away():
    stated = "tokenmill.executors.job"
    assert "\n__all__ = [" in Path(importlib.import_module(stated).__file__).read_text()
    names = {}
    exec(f"from {stated} import *", names)
    assert {"Job", "identity_of"} <= names.keys()


def test_unknown_names_under_old_module_paths_still_fail():
    assert not hasattr(importlib.import_module("tokenmill.executors.reign"), "Nothing")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("tokenmill.executors.simulation.nothing")


@pytest.mark.parametrize("module", ["data.train_classifier", "data.trained.train_classifier"])
def test_job_identity_is_unchanged_when_its_entry_function_moves(module):
    released = "c5f12ae14288d71657e1705509ebe427873dd257658c77965e851a4d8b00966a"
    assert identity_of(Job(name="a", entry=f"tokenmill.{module}.run"), {}) == released


def test_old_entry_name_still_loads_after_its_module_became_a_package():
    assert moved.first_name("tokenmill.inference.batch.job.run") == "tokenmill.inference.batch.run"
    assert load_entry("tokenmill.inference.batch.run") == load_entry("tokenmill.inference.batch.job.run")


def test_moved_module_still_runs_with_python_m_under_its_old_name():
    command = [sys.executable, "-m", "tokenmill.executors.mpi_rank", "--help"]
    assert "Work as one rank" in subprocess.run(command, capture_output=True, text=True, check=True).stdout


def test_job_identity_is_unchanged_when_entry_named_in_its_config_moves():
    def identity(module):
        config = {"definition": {"entry": f"tokenmill.alignment.{module}.run"}}
        return identity_of(Job(name="rollouts", entry="a.run", config=config), {})

    assert identity("on_policy") == identity("reinforcement.on_policy") != identity("sft")


def test_existing_run_keeps_old_entry_name_in_its_records(tmp_path):
    old = "tokenmill.training.sizing.run"
    for entry in (old, "tokenmill.training.planning.sizing.run"):
        recipe = Recipe(name="a", inputs={}, jobs=(Job(name="size", entry=entry),))
        nodes = lay_out(recipe, str(tmp_path))
        write_run(recipe, str(tmp_path), nodes)
    [job_file] = tmp_path.glob("jobs/*/job.yaml")
    assert json.loads(job_file.read_text())["job"]["entry"] == old
    assert json.loads((tmp_path / "run.json").read_text())["recipe"]["jobs"][0]["entry"] == old

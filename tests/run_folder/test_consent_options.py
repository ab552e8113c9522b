"""Options that only lift a refusal keep a job's folder, and the records in that folder can be deleted."""

import pytest

from tokenmill.inference.endpoint.served_model import ServedModel, replace_served_model
from tokenmill.run_folder.files.removal import ANY_JOB_FILE, Remover
from tokenmill.run_folder.graph import identity_of
from tokenmill.run_folder.jobs.job import Job


def identify(entry, config):
    return identity_of(Job(name="job", entry=entry, config=config), {})


@pytest.mark.parametrize(
    ("entry", "refused", "accepted"),
    [
        ("data.tokenize.run", {}, {"allow_uncleaned": True}),
        ("inference.batch.run", {}, {"allow_cut_off": True}),
        ("evaluation.evaluate.run", {}, {"truncate": True}),
        ("evaluation.in_training.run", {"evaluation": {}}, {"evaluation": {"truncate": True}}),
        ("inference.batch.run", {"server": {}}, {"server": {"allow_no_key": True}}),
    ],
)
def test_lifting_a_refusal_keeps_the_identity_of_a_built_in_job(entry, refused, accepted):
    assert identify(f"tokenmill.{entry}", accepted) == identify(f"tokenmill.{entry}", refused)
    assert identify("custom.run", accepted) != identify("custom.run", refused)


def test_keeping_cut_texts_in_a_generated_corpus_changes_the_identity():
    entry = "tokenmill.inference.batch.job.run"
    assert identify(entry, {"column": "text", "allow_cut_off": True}) != identify(entry, {"column": "text"})


def test_record_of_a_served_model_is_removed_with_its_job(tmp_path):
    folder = tmp_path / "job"
    replace_served_model(str(folder), ServedModel({"root": "/models/a"}))
    Remover(str(folder), ANY_JOB_FILE).remove_tree()
    assert not list(folder.glob("*"))

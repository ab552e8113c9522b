"""The notice that a changed config gives jobs new result folders."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import tokenmill
from tokenmill.api.changes import changed_jobs
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Sharding


def recipe(**config: Any) -> Recipe:
    jobs = (
        Job(name="text", entry="a.b"),
        Job(name="train", entry="a.c", config={"num_steps": 40, "schedule": {"peak": 0.1}} | config),
    )
    return Recipe(name="r", inputs={}, jobs=jobs)


@pytest.mark.parametrize(
    ("config", "sentence"),
    [
        ({"num_steps": 80}, "(num_steps was 40, is 80): it continues after the steps that are done"),
        ({"num_steps": 20}, "(num_steps was 40, is 20): it starts over, and its earlier results stay"),
        ({"num_steps": None}, "(num_steps was 40, is None): it starts over"),
        ({"num_steps": "all"}, "(num_steps was 40, is all): it starts over"),
        ({"schedule": {"peak": 0.2}}, "(schedule.peak was 0.1, is 0.2): it starts over"),
        (
            {"a": 1, "b": 2, "c": 3, "d": 4},
            "(a was not set, is 1, b was not set, is 2, c was not set, is 3 and 1 more)",
        ),
    ],
)
def test_a_changed_config_is_reported_once(tmp_path: Path, config: dict[str, Any], sentence: str) -> None:
    url = str(tmp_path)
    assert changed_jobs(recipe(), url) == [], "nothing was run here"
    write_run(recipe(), url, lay_out(recipe(), url))
    assert changed_jobs(recipe(), url) == []
    reported, advice = changed_jobs(recipe(**config), url)
    assert "--set" in advice
    assert reported.startswith("job train: its config has changed")
    assert sentence in reported
    write_run(recipe(**config), url, lay_out(recipe(**config), url))
    assert "had these values earlier" in changed_jobs(recipe(), url)[0]


def test_enabling_plain_mode_keeps_the_identity_of_an_alignment_job(tmp_path):
    before, after = (
        Recipe(
            name="r", inputs={}, jobs=(Job(name="sft", entry="tokenmill.alignment.sft.run", config=config),)
        )
        for config in ({}, {"plain": True})
    )
    write_run(before, str(tmp_path), lay_out(before, str(tmp_path)))
    [sentence] = changed_jobs(after, str(tmp_path))
    assert sentence.endswith("is True): it stays the same job, and keeps the work that it has done")


@pytest.mark.parametrize(
    ("values", "change"),
    [
        ({"inputs": {"order": "text"}}, "inputs.order was not set, is text"),
        ({"sharding": Sharding(target_bytes=5)}, "sharding.target_bytes was 64000000, is 5"),
    ],
)
def test_changed_job_inputs_or_sharding_are_reported_as_restarting_the_job(values, change, tmp_path):
    old, url = recipe(), str(tmp_path)
    write_run(old, url, lay_out(old, url))
    new = replace(old, jobs=(old.jobs[0], replace(old.jobs[1], **values)))
    assert f"({change}): it starts over" in changed_jobs(new, url)[0]


@pytest.mark.not_quick
def test_custom_job_may_reuse_built_in_option_names_with_other_types(tmp_path, monkeypatch):
    names = ("num_steps", "writer", "reader", "blocks", "trainer", "model", "definition", "rollouts", "lora")
    fields = "".join(f"    {name}: int | None = None\n" for name in names)
    (tmp_path / "familiar_options.py").write_text(
        f"import dataclasses\n@dataclasses.dataclass(frozen=True, kw_only=True)\nclass Config:\n{fields}"
        "def run(config: Config, task): pass\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    file = tmp_path / "recipe.yaml"
    file.write_text("name: r\njobs: {work: {entry: familiar_options.run, sharding: {mode: count}}}")
    for values in ({}, {"num_steps": 5}, dict.fromkeys(names, 5)):
        tokenmill.run(file, tmp_path / "run", {"jobs.work.config": values}, executor="local")
    assert len(list(tmp_path.glob("run/jobs/*/manifest.json"))) == 3


def test_removed_option_is_reported_as_not_set_in_the_change_notice(tmp_path):
    old, url = recipe(plain=True), str(tmp_path)
    write_run(old, url, lay_out(old, url))
    assert "(plain was True, is not set)" in changed_jobs(recipe(), url)[0]


def test_changed_option_is_called_by_its_flag_if_that_has_another_name(tmp_path):
    old, new = (
        Recipe(name="batch", inputs={}, jobs=(Job(name="score", entry="a.b", config={"select": select}),))
        for select in ("all", "best")
    )
    write_run(old, str(tmp_path), lay_out(old, str(tmp_path)))
    assert "(--keep was all, is best)" in changed_jobs(new, str(tmp_path), "batch")[0]

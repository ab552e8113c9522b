"""Kernels of a recipe are compiled in the background, from a list of their types."""

import inspect
import json
import os
import subprocess
import sys
from dataclasses import replace
from unittest.mock import Mock

import numba
import pytest
from tools.lib.kernel_list import list_data_jobs, list_uncalled
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.backends.local import LocalExecutor
from tokenmill.cli import app
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.kernel_needs import COMPILING_MESSAGE, list_kernel_needs
from tokenmill.native import ahead, claims, compiling
from tokenmill.native.signature_lines import kernel_and_types, signature_of
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Task

ADVICE = "the list lags: run tools/kernel_signatures"
LINES = ahead.signatures(ahead.sections())


def needed_by(*blocks, **options):
    job = ("tokenmill.data.pipeline.run", {"blocks": blocks, **options})
    return " ".join(ahead.signatures(ahead.name_sections([job])))


@pytest.mark.not_quick
def test_listed_kernels_exist_and_their_types_are_read_as_written():
    assert len(LINES) > 20
    for line in LINES:
        kernel, types = kernel_and_types(line)
        assert signature_of(kernel, types) == line
        assert len(types) == len(inspect.signature(kernel.py_func).parameters), ADVICE
        assert all(len(each) == len(each.fields) for each in types if hasattr(each, "instance_class")), ADVICE


@pytest.mark.not_quick
def test_every_job_and_block_of_the_shipped_recipes_has_its_section():
    needs = list_kernel_needs(job for _, job in list_data_jobs())
    assert set(ahead.name_sections(needs)) - ahead.sections().keys() == set(), ADVICE


def test_every_kernel_can_be_stored_and_is_known_to_the_list():
    recorded = ahead.SIGNATURES.read_text().partition(f"[{ahead.NOT_CALLED}]")[2].split()
    assert list_uncalled(LINES) == recorded, ADVICE


def test_types_are_those_of_a_call():
    [line] = [line for line in ahead.signatures(["gopher_quality"]) if ".count_marks(" in line]
    _, types = kernel_and_types(line)
    assert types == (numba.types.Array(numba.uint8, 1, "C", readonly=True), numba.uint8[::1])


def test_a_recipe_gets_the_kernels_of_its_options_in_its_order():
    assert ".fast." in needed_by({"kind": "extract", "extractor": "fast"}, keep_prose=True)
    assert ".fast." not in needed_by({"kind": "extract", "extractor": "trafilatura"}, keep_structure=True)
    assert needed_by({"kind": "mine.Short", "note": "gopher_quality"}) == ""
    for first, second in (("c4_quality", "gopher_quality"), ("gopher_quality", "c4_quality")):
        found = needed_by({"kind": first}, {"kind": second})
        assert found.index(first) < found.index(second)


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["sft", "dpo"])
def test_a_tuning_needs_the_decoder_for_its_verdict(name):
    jobs = recipes.load_recipe(name, need_inputs=False).jobs
    assert ahead.GENERATING in list_kernel_needs(job for job in jobs if job.name == name)


@pytest.mark.not_quick
def test_only_jobs_on_a_cpu_need_the_kernels_of_models():
    jobs = recipes.load_recipe("quickstart", need_inputs=False).jobs
    of_models = {ahead.GENERATING, ahead.SCORING}
    assert of_models < set(ahead.name_sections(list_kernel_needs(jobs)))
    on_gpus = [replace(job, resources=Resources(gpus=1)) for job in jobs]
    assert of_models.isdisjoint(ahead.name_sections(list_kernel_needs(on_gpus)))


@pytest.mark.not_quick
def test_nothing_starts_after_the_command(monkeypatch):
    [line] = [line for line in LINES if ".count_marks(" in line]
    monkeypatch.setattr(ahead, "signatures", lambda names: [line])
    results = [json.loads(CliRunner().invoke(app, ["compile", "--json"]).stdout) for _ in range(2)]
    assert (results[1]["num_kernels"], results[1]["num_compiled"]) == (1, 0)
    assert "web" in CliRunner().invoke(app, ["compile", "wbe"]).stderr
    monkeypatch.setattr(subprocess, "Popen", None)
    ahead.compile_ahead(["gopher_quality"])
    monkeypatch.setattr("tokenmill.native.cache._COMPILER", "of another release")
    assert ahead.needs_compiling(["gopher_quality"])


def test_children_make_each_call_once_and_a_claim_ends_with_its_process(tmp_path):
    program = """
import os
from pathlib import Path
from tokenmill.native import ahead, claims
print(sorted(ahead._call_all([Path(str(number)).mkdir for number in range(5)])))
(ready, to_ready), (go, to_go) = os.pipe(), os.pipe()
ahead.start_child(lambda: (claims.claim(Path("a")), os.write(to_ready, b"."), os.read(go, 1)))
os.read(ready, 1)
print(claims.is_claimed(Path("a")), claims.is_claimed(Path("b")), claims.claim(Path("a")))
os.write(to_go, b".")
claims.wait_for_claim(Path("a"))
print(claims.claim(Path("a")))
"""
    said = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
    assert said.splitlines() == ["[0, 1, 2, 3, 4]", "True False False", "True"]
    assert sorted(os.listdir(tmp_path)) == [*"01234", "compiling.lock"]


def test_a_task_reports_that_it_waits_for_a_kernel(tmp_path, monkeypatch):
    reported = []
    tell = Task.tell

    def work(task, *arguments, **named):
        task.tell("reading")
        compiling.wait_for_other(lambda: reported.append("waits"))

    monkeypatch.setattr(Task, "tell", lambda task, text, **named: (reported.append(text), tell(task, text)))
    monkeypatch.setattr("tokenmill.data.pipeline.run_blocks", work)
    (tmp_path / "a.jsonl").write_text('{"text": "a"}')
    job = Job(name="j", entry="tokenmill.data.pipeline.run", inputs={"source": "texts"})
    recipe = Recipe(name="r", inputs={"texts": (str(tmp_path / "a.jsonl"),)}, jobs=(job,))
    run_recipe(recipe, str(tmp_path / "run"), LocalExecutor())
    assert reported == ["reading", COMPILING_MESSAGE, "waits", "reading"]


def test_a_command_announces_compiling_unless_an_inner_block_does():
    said = []
    with compiling.on_unannounced_compile(lambda: said.append("outer")):
        with compiling.on_first_compile(lambda: said.append("inner")):
            compiling.wait_for_other(lambda: None)
        compiling.wait_for_other(lambda: None)
    with compiling.on_unannounced_compile(lambda: said.append("alone")):
        compiling.wait_for_other(lambda: None)
    assert said == ["inner", "alone"]


def test_models_wait_for_the_kernels_of_data_that_another_process_compiles(tmp_path, monkeypatch):
    events = []
    kernel = Mock(**{"_cache.claim.return_value": False, "_cache.locate.return_value": tmp_path / "a"})
    monkeypatch.setattr(ahead, "import_kernels", lambda lines: events.extend(lines) or {"": (kernel, ())})
    monkeypatch.setattr(claims, "wait_for_claim", lambda path: events.append("waits"))
    of_model = ahead.sections()[ahead.GENERATING][0]
    assert ahead.compile_kernels([of_model, "of data"], print) == 0
    assert events == ["of data", "waits", of_model, "waits"]

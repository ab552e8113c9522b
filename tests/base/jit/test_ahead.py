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
from tokenmill.base.jit import ahead, claims, compiling
from tokenmill.base.jit.signature_lines import kernel_and_types, signature_of
from tokenmill.cli import app
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.kernel_needs import COMPILING_MESSAGE, list_kernel_needs
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Task

ADVICE = "the list lags: run tools/kernel_signatures"
LINES = ahead.signatures(ahead.sections())


def needed_by(*blocks, **options):
    job = ("tokenmill.data.pipeline.run", {"blocks": blocks, **options})
    return " ".join(ahead.signatures(ahead.name_sections([job])))


@pytest.mark.not_quick
def test_precompile_list_names_existing_kernels_with_valid_signatures():
    assert len(LINES) > 20
    for line in LINES:
        kernel, types = kernel_and_types(line)
        assert signature_of(kernel, types) == line
        assert len(types) == len(inspect.signature(kernel.py_func).parameters), ADVICE
        assert all(len(each) == len(each.fields) for each in types if hasattr(each, "instance_class")), ADVICE


@pytest.mark.not_quick
def test_precompile_list_has_a_section_for_every_shipped_data_job_and_block():
    needs = list_kernel_needs(job for _, job in list_data_jobs())
    assert set(ahead.name_sections(needs)) - ahead.sections().keys() == set(), ADVICE


def test_precompile_list_records_every_kernel_that_no_recipe_calls():
    recorded = ahead.SIGNATURES.read_text().partition(f"[{ahead.NOT_CALLED}]")[2].split()
    assert list_uncalled(LINES) == recorded, ADVICE


def test_precompile_signature_parses_into_the_numba_types_of_a_real_call():
    [line] = [line for line in ahead.signatures(["gopher_quality"]) if ".count_marks(" in line]
    _, types = kernel_and_types(line)
    assert types == (numba.types.Array(numba.uint8, 1, "C", readonly=True), numba.uint8[::1])


def test_kernels_to_precompile_follow_the_block_options_and_order_of_the_recipe():
    assert ".fast." in needed_by({"kind": "extract", "extractor": "fast"}, keep_structure=True)
    assert ".fast." not in needed_by({"kind": "extract", "extractor": "trafilatura"}, keep_structure=True)
    assert needed_by({"kind": "mine.Short", "note": "gopher_quality"}) == ""
    for first, second in (("c4_quality", "gopher_quality"), ("gopher_quality", "c4_quality")):
        found = needed_by({"kind": first}, {"kind": second})
        assert found.index(first) < found.index(second)


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["sft", "dpo"])
def test_fine_tuning_recipes_precompile_the_generation_kernels(name):
    jobs = recipes.load_recipe(name, need_inputs=False).jobs
    assert ahead.GENERATING in list_kernel_needs(job for job in jobs if job.name == name)


@pytest.mark.not_quick
def test_model_kernels_are_precompiled_only_for_cpu_jobs():
    jobs = recipes.load_recipe("quickstart", need_inputs=False).jobs
    of_models = {ahead.GENERATING, ahead.SCORING}
    assert of_models < set(ahead.name_sections(list_kernel_needs(jobs)))
    on_gpus = [replace(job, resources=Resources(gpus=1)) for job in jobs]
    assert of_models.isdisjoint(ahead.name_sections(list_kernel_needs(on_gpus)))


@pytest.mark.not_quick
def test_compile_command_leaves_nothing_to_compile_until_the_compiler_changes(monkeypatch):
    [line] = [line for line in LINES if ".count_marks(" in line]
    monkeypatch.setattr(ahead, "signatures", lambda names: [line])
    results = [json.loads(CliRunner().invoke(app, ["compile", "--json"]).stdout) for _ in range(2)]
    assert (results[1]["num_kernels"], results[1]["num_compiled"]) == (1, 0)
    assert "web" in CliRunner().invoke(app, ["compile", "wbe"]).stderr
    monkeypatch.setattr(subprocess, "Popen", None)
    ahead.compile_ahead(["gopher_quality"])
    monkeypatch.setattr("tokenmill.base.jit.cache._COMPILER", "of another release")
    assert ahead.needs_compiling(["gopher_quality"])


def test_compile_workers_run_each_call_once_and_a_claim_is_released_on_exit(tmp_path):
    program = """
import os
from pathlib import Path
from tokenmill.base.jit import ahead, claims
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


def test_task_status_shows_when_it_is_waiting_for_kernel_compilation(tmp_path, monkeypatch):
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


def test_outer_compile_notice_is_suppressed_when_an_inner_context_has_announced_it():
    said = []
    with compiling.on_unannounced_compile(lambda: said.append("outer")):
        with compiling.on_first_compile(lambda: said.append("inner")):
            compiling.wait_for_other(lambda: None)
        compiling.wait_for_other(lambda: None)
    with compiling.on_unannounced_compile(lambda: said.append("alone")):
        compiling.wait_for_other(lambda: None)
    assert said == ["inner", "alone"]


def test_model_kernels_are_compiled_only_after_waiting_for_the_data_kernels(tmp_path, monkeypatch):
    events = []
    kernel = Mock(**{"_cache.claim.return_value": False, "_cache.locate.return_value": tmp_path / "a"})
    monkeypatch.setattr(ahead, "import_kernels", lambda lines: events.extend(lines) or {"": (kernel, ())})
    monkeypatch.setattr(claims, "wait_for_claim", lambda path: events.append("waits"))
    of_model = ahead.sections()[ahead.GENERATING][0]
    assert ahead.compile_kernels([of_model, "of data"], print) == 0
    assert events == ["of data", "waits", of_model, "waits"]

"""The loop of a person who fine-tunes: edit rows, stop, try again, clean up."""

import importlib
import json
import shutil
from dataclasses import replace
from pathlib import Path
from unittest import mock

import openpyxl
import pytest
import torch
from safetensors.torch import load_file
from tools.lib.alignment_jobs import ROWS, write_model, write_rows
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.alignment.preparing.templates import PLAIN_TEMPLATE
from tokenmill.api.saved_command import describe_command
from tokenmill.api.threads import choose_threads, with_threads
from tokenmill.api.trained_rows import describe_trained_tasks
from tokenmill.base.environment import count_free_cores
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.operations.sweep import summarise_sweep
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.reading import folders_of

SETTINGS = [
    "inputs+={model: published, conversations: rows.jsonl}",
    "jobs.examples.config.chat_template=plain",
    "jobs.sft.config+={num_steps: 2, checkpoint_every_steps: 1, learning_rate: 0.01, heldout_examples: 0}",
]


def invoke(*words, code=0):
    done = CliRunner().invoke(app, list(map(str, words)))
    assert done.exit_code == code, done.output
    assert "unexpected" not in done.output
    return " ".join(done.output.split())


def tune(name, *settings, code=0):
    options = [f"--set={each}" for each in (*SETTINGS, *settings)]
    return invoke("run", "sft", "--run-dir", f"runs/{name}", "--executor", "local", *options, code=code)


def add_rows(rows):
    write_rows(Path("rows.jsonl"), [{"prompt": row["prompt"], "completion": row["chosen"]} for row in rows])


def shard(name):
    return Path(folders_of(f"runs/{name}")["import-model"].at("progress/imported/shard-00000.safetensors"))


def count_released_bytes(*words):
    value = json.loads(invoke("gc", *words, "--release", "--json"))
    ports = [port for run in value.get("runs", [value]) for port in run["released"]]
    return sum(port["num_bytes"] for port in ports if port["job"] == "import-model")


@pytest.fixture(autouse=True)
def published(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path)
    add_rows(ROWS)
    invoke("export", "model", "published", "--dtype", "bfloat16", "--tokenizer", "tokenizer.json")


@pytest.mark.slow_except("null")
@pytest.mark.parametrize("lora", ["null", "{rank: 2, alpha: 6}"])
def test_stopped_sft_run_is_used_as_the_model_of_its_newest_checkpoint(lora):
    """The first step of a constant schedule does not depend on the number of steps."""
    common = f"jobs.sft.config+={{lora: {lora}, schedule: constant}}"

    # Train for one step and for two, and make the second run look as if it had stopped after step 1.
    tune("one", common, "num_steps=1")
    tune("two", common)
    folder = Path(folders_of("runs/two")["sft"].url)
    manifest = (folder / "manifest.json").read_bytes()
    (folder / "manifest.json").unlink()
    shutil.rmtree(folder / "progress/step-000002")

    # Export needs the step's name. It then uses the weights of step 1, as generate and evaluate do.
    assert "runs/two@1" in invoke("export", "runs/two", "stopped", code=1)
    invoke("export", "runs/two@1", "stopped")
    expected = tensor_files.open_folder("runs/one/latest/sft/checkpoint")
    torch.testing.assert_close(dict(HfModel("stopped").tensors()), expected.tensors())
    assert HfModel("stopped").seq_len == expected.state.context_len
    assert "step 1 of" in invoke("generate", "runs/two", "a")
    scoring = ("evaluate", "runs/two", "--tasks", "rows.jsonl", "--limit", 1, "--executor", "local")
    assert "not finished, and the weights are those of step 1 of" in invoke(*scoring, "--max-new-tokens", 1)

    # gc removes any merged copy that those commands have made.
    (folder / "manifest.json").write_bytes(manifest)
    shutil.rmtree(folder / "progress/holds")  # as when the commands above have ended
    assert "not removed" not in invoke("gc", "runs/two")
    assert not list(folder.glob("progress/merged-*/*"))

    # Without any checkpoint, the commands refuse the run.
    (folder / "manifest.json").unlink()
    shutil.rmtree(folder / "progress")
    for words in (("export", "runs/two", "none"), ("generate", "runs/two", "a"), scoring):
        printed = invoke(*words, code=1)
        assert "only the untrained model" in printed
        assert "import-model" not in printed


@pytest.mark.not_quick
def test_stopped_lora_run_exports_the_adapter_of_its_newest_checkpoint():
    lora = "{rank: 2, alpha: 6, modules_to_save: [embed]}"
    common = f"jobs.sft.config+={{lora: {lora}, nf4: true, dtype: bfloat16, schedule: constant}}"
    tune("one", common, "num_steps=1")
    tune("two", common)
    Path(folders_of("runs/two")["sft"].at("manifest.json")).unlink()
    shutil.rmtree(folders_of("runs/two")["sft"].at("progress", "step-000002"))
    invoke("export", "runs/one", "one", "--format", "adapter")
    assert "step 1 of" in invoke("export", "runs/two@1", "two", "--format", "adapter")
    for name in ("adapter_model.safetensors", "adapter_config.json"):
        assert Path("one", name).read_bytes() == Path("two", name).read_bytes()
    one, two = (json.loads(Path(name, "tuning.json").read_text()) for name in ("one", "two"))
    assert (two["trained_on"], two["nf4_dtype"]) == (one["trained_on"], "bfloat16")


@pytest.mark.not_quick
def test_suggested_merge_command_of_a_second_sft_stage_names_the_first_stage_as_base():
    tune("one")
    tune("two", "inputs.model=runs/one", "jobs.sft.config.lora={rank: 2, merge: false}")
    said = invoke("resume", "runs/two", "--details")
    assert "runs/one:sft.checkpoint --adapter runs/two:sft.adapter" in said
    assert "runs/one:sft.checkpoint" in invoke("generate", "runs/two:sft.adapter", "a")
    (base,) = Path("runs/one/jobs").glob("sft-*")
    tune("one", "num_steps=1")  # its name now means other weights
    assert f"an adapter of {base.resolve()}/" in invoke("generate", "runs/two:sft.adapter", "a")


def test_training_system_prompt_is_carried_into_exports_ollama_chat_and_serve(monkeypatch):
    # Train an adapter with a system prompt and a template option, and merge it in another run.
    template = "{% if enable_thinking is false %}NO THOUGHT{% endif %}" + PLAIN_TEMPLATE
    rows = [{"system": "Be brief.", "prompt": row["prompt"], "completion": row["chosen"]} for row in ROWS]
    write_rows(Path("rows.jsonl"), rows)
    examples = {"chat_template": template, "chat_template_kwargs": {"enable_thinking": False}}
    tune("a", f"jobs.examples.config+={json.dumps(examples)}", "jobs.sft.config.lora={rank: 2, merge: false}")
    inputs = (
        "inputs+={model: published, adapter: 'runs/a:sft.adapter', tokenizer: 'runs/a:examples.tokenizer'}"
    )
    invoke("run", "merge-adapter", "--run-dir", "runs/merged", "--executor", "local", "--set", inputs)

    # The exported adapter holds the prompt, unless --no-trained-prompt is given.
    invoke("export", "runs/a", "adapter", "--format", "adapter")
    assert "rows.jsonl" in Path("adapter/README.md").read_text()
    quoting = {path.name for path in Path("adapter").iterdir() if b"Be brief." in path.read_bytes()}
    assert quoting == {"tokenizer_config.json", "tuning.json"}
    invoke("export", "runs/a", "bare", "--format", "adapter", "--no-trained-prompt")
    assert not any(b"Be brief." in path.read_bytes() for path in Path("bare").iterdir())

    # Exports for Ollama have both settings, from an unfinished run and from the merged model.
    (Path(folders_of("runs/a")["sft"].url) / "manifest.json").unlink()
    for name in ("a@2", "merged"):
        assert "not recorded" not in invoke("export", f"runs/{name}", name, "--format", "ollama")
        assert all(text in Path(name, "Modelfile").read_text() for text in ('"""Be brief."""', "NO THOUGHT"))
        assert all(text in Path(name, "README.md").read_text() for text in ("model: published", "rows.jsonl"))

    # chat applies both settings unless they are overridden, and serve gets the template option.
    sessions = []
    monkeypatch.setattr(importlib.import_module("tokenmill.cli.chat"), "_answer_lines", sessions.append)
    assert 'using the system prompt "Be brief." and the template options' in invoke("chat", "runs/merged")
    assert "from fine-tuning" not in invoke("chat", "runs/merged", "--system=", "--chat-template-kwargs={}")
    settings = [(each.system, each.chat.options) for each in sessions]
    assert settings == [("Be brief.", {"enable_thinking": False}), ("", {})]
    with mock.patch("tokenmill.serving.app.make_app", side_effect=ConfigError("far enough")) as make_app:
        assert "--no-trained-prompt turns this off" in invoke("serve", "runs/merged", "--port", 0, code=1)
    assert make_app.call_args.kwargs["trained_prompt"].options == {"enable_thinking": False}


@pytest.mark.not_quick
def test_gc_keeps_a_superseded_model_import_whose_source_is_deleted_or_changed():
    job = {"entry": "tokenmill.training.checkpointing.pretrained.run_import", "inputs": {"model": "model"}}
    shards = {}
    for name in ("gone", "overwritten", "unchanged", "current"):
        shutil.copytree("published", name)
        recipe = {"name": "import", "inputs": {"model": name}, "jobs": {"import-model": job}}
        Path("import.yaml").write_text(json.dumps(recipe))
        invoke("run", "import.yaml", "--run-dir", "runs/a", "--executor", "local")
        shards[name] = shard("a")
    shutil.rmtree("gone")
    next(Path("overwritten").glob("*.safetensors")).write_bytes(b"other weights")
    printed = invoke("gc", "runs/a", "--superseded", "--release")
    assert [name for name, path in shards.items() if not path.exists()] == ["unchanged"]
    assert printed.count("last copy") == 2


def test_unreadable_training_rows_are_rejected_before_the_model_is_imported():
    Path("rows.jsonl").write_text('{"ask": "a", "reply": "b"}\n')
    assert "--prompt-column NAME" in tune("bad", code=1)
    assert not Path("runs/bad").exists()


def test_plan_check_finds_a_wrong_encoding_and_run_names_a_wrong_column():
    Path("de.csv").write_text("Deutsch;Englisch\n" + "Die Größe ändern;resize\n" * 9, encoding="cp1252")
    words = ["sft", "--model", "published", "--data", "de.csv", "--chat-template", "plain"]
    words += ["--completion-column", "Englisch", "--prompt-column"]
    assert "--encoding cp125" in invoke("plan", *words, "Deutsch", "--check", code=1)
    invoke("plan", *words, "Deutsch", "--encoding", "cp1252", "--check")
    words += ["Typo", "--encoding", "cp1252"]
    for printed in (invoke("run", *words, code=1), invoke("run", *words, "--dry-run")):
        assert "no column Typo; its columns: Deutsch, Englisch" in printed
        assert "completion," not in printed
        assert "broken_share" not in printed


@pytest.mark.not_quick
def test_plan_checks_columns_of_an_existing_run_and_verdict_advice_mentions_eval_data():
    write_rows(Path("val.jsonl"), [{"prompt": str(n), "completion": "1"} for n in range(8)])
    tune("sft", "eval_data=val.jsonl", "heldout_examples=8", "num_shown_answers=0")
    assert "Add rows to the --eval-data file" in Path("runs/sft/report.json").read_text()
    printed = invoke("plan", "sft", *(f"--set={each}" for each in SETTINGS), "--prompt-column", "Typo")
    assert "no row has the column Typo" in printed
    only = "--set=only_columns=[messages,prompt,completion,tool]"
    assert "the column tool; check" in invoke("plan", "sft", *(f"--set={each}" for each in SETTINGS), only)


def test_planned_sft_time_includes_chat_template_tokens_and_validation():
    def estimate(*settings):
        options = [f"--set={each}" for each in (*SETTINGS, "num_steps=100000", *settings)]
        printed = CliRunner().invoke(app, ["plan", "sft", "--json", *options]).stdout
        return json.loads(printed)["summary"]["longest_seconds"]

    Path("held.jsonl").write_bytes(Path("rows.jsonl").read_bytes())
    validated = estimate("eval_data=held.jsonl", "heldout_examples=40", "heldout_every_steps=1")
    assert estimate("as_chat=false") < estimate() < validated


def test_unreadable_validation_rows_are_rejected_before_the_model_is_imported():
    Path("other.jsonl").write_text('{"ask": "a", "reply": "b"}\n')
    assert "other.jsonl" in tune("bad", "eval_data=other.jsonl", code=1)
    assert not Path("runs/bad").exists()


def test_empty_heldout_set_is_reported_before_training_starts():
    printed = tune("one", "heldout_share=0.0001", "heldout_by=first_question", "heldout_examples=4")
    assert printed.index("There will be no verdict") < printed.index("import-model: ")
    assert "no validation loss" in invoke("alerts", "one")


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("heldout_share=0.5", ""),
        ("heldout_share=0.0001", "and gets 1"),
        ("heldout_share=0", "holds out no rows"),
        ("heldout_examples=0", "heldout_examples is 0"),
    ],
)
def test_plan_warns_when_fine_tuning_will_have_no_heldout_verdict(setting, reason):
    printed = invoke("plan", "sft", *(f"--set={each}" for each in (*SETTINGS, "heldout_examples=9", setting)))
    assert ("There will be no verdict" in printed) == bool(reason)
    assert reason in " ".join(printed.split())


def test_plan_exits_with_an_error_on_blocking_problems_only_with_check(monkeypatch):
    words = ["plan", "sft", *(f"--set={each}" for each in SETTINGS)]
    invoke(*words, "--check")
    monkeypatch.setattr("tokenmill.api.plan_view.describe_shortages", lambda *_: ["too little memory"])
    invoke(*words)
    assert "too little memory" in invoke(*words, "--check", code=1)


def test_runs_share_an_imported_model_and_gc_frees_it_only_if_it_can_be_restored(monkeypatch):
    # Two runs share the file of the imported weights, which keeps their dtype.
    tune("a")
    tune("b")
    assert shard("a").samefile(shard("b"))
    assert load_file(shard("a"))["model.embed.weight"].dtype == torch.bfloat16
    imported = tensor_files.open_folder(str(shard("a").parent)).tensors()
    wide = {name: value.float() for name, value in HfModel("published").tensors()}
    torch.testing.assert_close(imported, wide, rtol=0, atol=0)

    # The shared file is counted once, and releasing only one of the runs does not free it.
    assert "shared" in invoke("gc", "runs", "--dry-run")
    assert "size" in invoke("status", "runs")
    monkeypatch.setattr("tokenmill.operations.runs.table.MAX_MEASURED_FILES", 3)
    assert " over " in invoke("status", "runs")
    size = shard("a").stat().st_size
    assert size > count_released_bytes("runs/a", "--dry-run")
    assert size <= count_released_bytes("runs", "--dry-run") < 2 * size
    assert size > count_released_bytes("runs/a")
    shutil.rmtree("runs/a")

    # Changed rows supersede the first training job.
    first = Path(folders_of("runs/b")["sft"].url)
    add_rows(ROWS[:-1])
    tune("b")
    assert "runs --superseded" in invoke("gc", "runs")
    invoke("gc", "runs", "--superseded", "--release", "--dry-run")
    assert shard("b").exists()

    # gc keeps the user's own file, and keeps the import while its source is missing.
    (first / "notes.txt").write_text("mine")
    Path("published").rename("moved")
    assert "can be restored only by rerunning" in invoke("gc", "runs", "--superseded", "--release")
    assert [path.name for path in first.iterdir()] == ["notes.txt"]
    assert len(list(first.parent.iterdir())) == 4
    assert shard("b").exists(), "it is the only copy"

    # With the source back, the import is released. The run can still be exported and trained again.
    Path("moved").rename("published")
    assert json.loads(invoke("gc", "runs/b", "--release", "--json"))["released"][0]["job"] == "import-model"
    assert not shard("b").exists()
    invoke("export", "runs/b", "out")
    add_rows(ROWS)
    tune("b")
    assert (first / "manifest.json").exists()
    invoke("verify", "runs/b")


def test_cpu_threads_are_split_among_training_jobs_and_do_not_affect_job_identity(monkeypatch, tmp_path):
    def threads(recipe, run="runs/new"):
        return [job.resources.threads for job in with_threads(recipe, run, 8).jobs if job.layout == "gang"]

    recipe = recipes.load_recipe("sft", SETTINGS)
    assert threads(recipe) == [8]
    identities = [
        lay_out(each, str(tmp_path))["sft"].identity for each in (recipe, with_threads(recipe, "x", 8))
    ]
    assert identities[0] == identities[1]

    # The ranks and the jobs share the cores. A job with GPUs gets no thread count.
    assert threads(recipes.load_recipe("sft", [*SETTINGS, "jobs.sft.resources.tasks=4"])) == [2]
    assert threads(recipes.load_recipe("sft", [*SETTINGS, "jobs.sft.resources.gpus=1"])) == [0]
    assert threads(replace(recipe, jobs=(*recipe.jobs, replace(recipe.jobs[-1], name="other")))) == [4, 4]

    # OMP_NUM_THREADS limits the free cores, and an explicit setting is left alone.
    monkeypatch.setattr("tokenmill.base.system.count_cores", lambda: 8)
    monkeypatch.setattr("tokenmill.base.system.read_core_quota", lambda: 0)
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    assert count_free_cores(0) == 3

    def choose(recipe, num_cores, *given):
        chosen = choose_threads(recipe, "runs/new", describe_command("sft", given), num_cores)
        return chosen.jobs[-1].resources.threads

    assert [choose(recipe, 3), choose(recipe, 3, "num_threads=1")] == [3, 0]
    recorded = with_threads(recipe, "runs/new", 8)
    assert [choose(recorded, 0), choose(recorded, 0, "jobs.sft.resources.threads=8")] == [0, 8]

    # A job that has started keeps its thread count.
    tune("begun")
    assert threads(recipe, "runs/begun") == [3]


def test_resume_picks_a_new_thread_count_only_for_jobs_that_have_not_started(monkeypatch):
    monkeypatch.setattr("tokenmill.base.system.count_cores", lambda: 8)
    monkeypatch.setattr("tokenmill.base.system.read_core_quota", lambda: 0)
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    tune("a")
    folder = Path(folders_of("runs/a")["sft"].url)
    (folder / "manifest.json").unlink()
    planned = invoke("resume", "runs/a", "--executor=slurm", "--site=example", "--dry-run")
    assert "jobs.sft.resources.cpus=3" in planned
    planned = invoke("resume", "runs/a", "--executor=processes", "--workers=2", "--dry-run")
    assert "began with 3 threads" in planned
    shutil.rmtree(folder)
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    invoke("resume", "runs/a")
    assert folders_of("runs/a")["sft"].job.resources.threads == 2


def test_sweep_is_ranked_by_best_step_loss_and_gc_removes_the_best_step_copy():
    """Every row has another answer, so learning some makes the held-out ones less likely."""
    rows = [{"prompt": f"say {letter}", "completion": letter * 20} for letter in "bcdfghjklm"]
    write_rows(Path("rows.jsonl"), rows)
    options = "jobs.sft.config+={num_steps: 4, heldout_examples: 8, heldout_every_steps: 1, keep_best: true}"
    settings = [*SETTINGS, "jobs.examples.config.heldout_share=0.3", options, "num_shown_answers=0"]
    run = ["run", "sft", "--run-dir=runs/a", "--executor=local", "--sweep=learning_rate=0.05,0.1"]
    invoke(*run, *(f"--set={each}" for each in settings))
    folders = folders_of("runs/a")
    rows = summarise_sweep("runs/a", dict.fromkeys(folders, "complete"))["rows"]
    states = [tensor_files.open_folder(f"runs/a/latest/{row['job']}/checkpoint").state for row in rows]
    assert min(state.step for state in states) < 4
    results = [state.extra["tuning"]["changes"]["loss"]["after"] for state in states]
    assert [row["value"] for row in rows] == pytest.approx(results)
    for row in rows:  # as for an unmerged adapter or a reward model, which write no such checkpoint
        Path(f"runs/a/latest/{row['job']}/checkpoint/index.json").unlink()
    assert summarise_sweep("runs/a", dict.fromkeys(folders, "complete"))["rows"] == rows
    assert list(Path("runs/a/jobs").glob("*/progress/best-*/*"))
    assert "not removed" not in invoke("gc", "runs/a")
    assert not list(Path("runs/a/jobs").glob("*/progress/best-*/*"))


def test_evaluate_warns_of_rows_used_in_training_and_gc_releases_its_imported_model():
    # Train on one sheet of a workbook. Other sheets and files cause no warning.
    book = openpyxl.Workbook()
    for title in ("Train", "Test"):
        sheet = book.create_sheet(title)
        for row in [("prompt", "completion"), *((each["prompt"], each["chosen"]) for each in ROWS)]:
            sheet.append(row)
    book.save("rows.xlsx")
    tune("a", "inputs.conversations=rows.xlsx", "jobs.examples.config.reader.sheet=Train")
    assert not describe_trained_tasks("runs/a", ["rows.xlsx", "rows.jsonl", "piqa"], "Test")

    # Evaluating on the same sheet gives one warning.
    invoke("export", "runs/a", "out", "--format", "ollama")
    words = ["evaluate", "runs/a", "out", "--tasks", "rows.xlsx", "--sheet", "Train", "--limit", 2]
    words += ["--max-new-tokens", 1, "--shards", 1, "--executor", "local", "--details"]
    said = invoke(*words)
    assert "rows.xlsx, sheet Train, first 2 items" in said
    assert (
        said.count("was trained on") == said.count("a: it was trained on the sheet Train of rows.xlsx") == 1
    )
    assert "0.0 to 65.8" in said

    # gc releases the model that the evaluation imported, and the scores are still shown.
    run = "runs/a-out-rows_xlsx-Train"
    assert f"tokenmill gc {run} --release" in invoke("gc", run)
    assert "import-model-out.checkpoint" in invoke("gc", run, "--release")
    assert "--release" not in invoke("gc", run)
    assert "0.0 to 65.8" in invoke(*words)

    # gc does not treat an unfinished training job as superseded.
    Path(folders_of("runs/a")["sft"].at("manifest.json")).unlink()
    assert "superseded" not in invoke("gc", "runs/a", "--superseded", "--dry-run")

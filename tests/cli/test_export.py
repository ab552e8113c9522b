"""``tokenmill export`` handles every kind of model, and warns when it may lose the fine-tuning."""

import errno
import json
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
import torch
from tools.lib.alignment_jobs import ROWS, write_model, write_rows
from typer.testing import CliRunner

from tokenmill.api.tuning.row_checks import check_rows
from tokenmill.cli import app
from tokenmill.inference.quantization import kept_answers
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.recipes import load_recipe
from tokenmill.tokens.tokenizer import train


def invoke(*words, code=0):
    done = CliRunner().invoke(app, list(map(str, words)))
    assert done.exit_code == code, done.output
    assert "unexpected" not in done.output
    return " ".join(done.output.split())


def exported(*words):
    return json.loads(invoke("export", *words, "--json"))


def run(recipe, folder, *settings, flags=()):
    return invoke(
        "run", recipe, "--run-dir", folder, "--executor", "local", *flags, *(f"--set={s}" for s in settings)
    )


def tune(made, name, config):
    inputs = f"inputs+={{model: {made}/published, conversations: {made}/rows.jsonl}}"
    own = f"jobs.sft.config+={{num_steps: 2, learning_rate: 1e-6, heldout_examples: 0, {config}}}"
    return run(
        "sft", made / name, inputs, "jobs.examples.config.chat_template=plain", own, flags=["--details"]
    )


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """A published model in bfloat16, and runs that have changed it by less than bfloat16 can hold."""
    folder = tmp_path_factory.mktemp("export")
    write_model(folder)
    write_rows(
        folder / "rows.jsonl", [{"prompt": row["prompt"], "completion": row["chosen"]} for row in ROWS]
    )
    tokenizer = ["--tokenizer", folder / "tokenizer.json"]
    invoke("export", folder / "model", folder / "published", "--dtype", "bfloat16", *tokenizer)
    assert "tokenmill export" in tune(folder, "full", "")
    (folder / "lora.log").write_text(tune(folder, "lora", "lora: {rank: 2, merge: false}"))
    return folder


@pytest.mark.not_quick
def test_default_export_keeps_weights_bit_exact_and_includes_the_chat_template(made, tmp_path):
    trained = tensor_files.open_folder(f"{made}/full/latest/sft/checkpoint").tensors()
    assert exported(made / "full", tmp_path / "a")["dtype"] == "float32"
    assert exported(f"{made}/full:sft.checkpoint", tmp_path / "b.gguf")["names"] == ["b.gguf"]
    exported(tmp_path / "b.gguf", tmp_path / "c")
    for model in (HfModel(f"{tmp_path}/a"), GgufModel(f"{tmp_path}/b.gguf"), HfModel(f"{tmp_path}/c")):
        torch.testing.assert_close(dict(model.tensors()), trained, rtol=0, atol=0)
    assert "Assistant" in json.loads((tmp_path / "a/tokenizer_config.json").read_text())["chat_template"]


@pytest.mark.not_quick
def test_bfloat16_model_is_exported_in_bfloat16_unchanged(made, tmp_path):
    found = exported(made / "published", tmp_path)
    assert (found["dtype"], found["note"]) == ("bfloat16", "")
    assert (tmp_path / "model.safetensors").read_bytes() == (
        made / "published/model.safetensors"
    ).read_bytes()


@pytest.mark.skipif(sys.platform != "linux", reason="it reads the mapped files from /proc")
@pytest.mark.parametrize("stays_busy", [False, True])
def test_export_succeeds_even_if_its_temporary_folder_on_nfs_cannot_be_removed(
    made, tmp_path, monkeypatch, caplog, stays_busy
):
    remove_folder, attempts = os.rmdir, []

    def remove_as_nfs(path, **options):  # it keeps a deleted file under another name while that is mapped
        if "tokenmill-export-" in str(path):
            attempts.append(path)
            if stays_busy or str(path) in Path("/proc/self/maps").read_text():
                raise OSError(errno.ENOTEMPTY, "Directory not empty", path)
        remove_folder(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(tmp_path))
        patch.setattr(os, "rmdir", remove_as_nfs)
        printed = invoke("export", made / "published", tmp_path / "out")
    assert (f"delete {attempts[0]}" in printed + caplog.text) == stays_busy
    assert (tmp_path / "out/model.safetensors").exists()
    assert Path(attempts[0]).exists() == stays_busy


@pytest.mark.not_quick
def test_export_compares_rounding_error_with_the_weight_change_from_training(made, tmp_path):
    assert exported(made / "full", tmp_path / "a", "--dtype", "bfloat16")["rounding_share"] == pytest.approx(
        1, abs=0.02
    )
    printed = invoke("export", made / "full", tmp_path / "b", "--format", "gguf", "--dtype", "q8_0")
    assert "warning: Rounding to q8_0" in printed
    assert (
        f"--dtype=float32 to compare them on your test rows: tokenmill evaluate tuned={made}/full" in printed
    )


def test_export_does_not_warn_of_rounding_if_sample_answers_are_unchanged(made, tmp_path, monkeypatch):
    kept = kept_answers.KeptAnswers("All are kept.", are_all_kept=True)
    monkeypatch.setattr(kept_answers, "describe_kept_answers", lambda *_: kept)
    printed = invoke("export", made / "full", tmp_path / "b", "--format", "ollama", "--dtype", "q8_0")
    assert "All are kept. Rounding to q8_0" in printed
    assert "may be lost" not in printed
    assert printed.endswith(f"--tasks FILE next: ollama create my-model -f {tmp_path}/b/Modelfile")


def test_export_recipe_warns_of_rounding_to_bfloat16(made, tmp_path):
    inputs = [f"inputs.model={made}/full:sft.checkpoint", f"inputs.tokenizer={made}/full:examples.tokenizer"]
    printed = run("export", tmp_path, *inputs, "jobs.export.config.dtype=bfloat16")
    assert "warning: export: Rounding to bfloat16" in printed
    assert "--set jobs.export.config.dtype=float32" in printed
    assert (tmp_path / "latest/export/model/config.json").exists()


@pytest.mark.not_quick
def test_commands_name_the_job_of_the_weights_and_reject_a_run_without_trained_weights(made, tmp_path):
    def generate(place, *options):
        return invoke("generate", place, "the", "--max-new-tokens", 1, *options)

    finished = generate(made / "full")
    assert f"weights: the job sft of {made}/full" in finished
    assert "warning" not in finished
    assert "weights: the job sft of" in invoke("export", made / "full", tmp_path / "a")
    adapted = generate(made / "lora")
    assert f"the job sft of {made}/lora, an adapter of" in adapted
    assert "warning" not in adapted
    shutil.copytree(made / "full", tmp_path / "run", symlinks=True)
    next(tmp_path.glob("run/jobs/sft-*/manifest.json")).unlink()
    shutil.rmtree(next(tmp_path.glob("run/jobs/sft-*/progress")))
    assert "only the untrained model" in invoke("generate", tmp_path / "run", "the", code=1)
    assert "warning" not in generate(f"{tmp_path}/run:import-model.checkpoint")
    item = {"id": "1", "task": "letters", "query": "the", "choices": ["a", "b"], "gold": 1}
    write_rows(tmp_path / "items.jsonl", [item])
    options = ["--tasks", tmp_path / "items.jsonl", "--run-dir", tmp_path / "scores", "--executor", "local"]
    assert "only the untrained model" in invoke("evaluate", tmp_path / "run", *options, "--dry-run", code=1)


def test_adapter_export_includes_the_tokenizer_and_names_its_base_model(made, tmp_path):
    names = exported(made / "lora", tmp_path, "--format", "adapter")["names"]
    assert {"adapter_config.json", "tokenizer.json", "tokenizer_config.json"} < set(names)
    name = "adapter_model.safetensors"
    assert (tmp_path / name).read_bytes() == (made / "lora/latest/sft/adapter" / name).read_bytes()
    options = json.loads((tmp_path / "adapter_config.json").read_text())
    assert options["base_model_name_or_path"] == f"{made}/published"
    card = (tmp_path / "README.md").read_text()
    assert f'AutoModelForCausalLM.from_pretrained("{made}/published")' in card
    assert "base_model:" not in card
    assert "resize" not in card


def test_run_that_outputs_only_an_adapter_suggests_export_merge_and_chat_commands(made):
    said = (made / "lora.log").read_text()
    assert f"tokenmill export {made}/lora my-adapter --format adapter" in said
    assert f"--model {made}/lora:import-model.checkpoint --adapter {made}/lora:sft.adapter" in said
    assert f"chat {made}/lora export the adapter:" in said  # the summary shows only the first command


def plan_sft(made, *settings, code=1):
    options = [f"--set={each}" for each in (f"inputs.conversations={made}/rows.jsonl", *settings)]
    return invoke("plan", "sft", "--run-dir", made / "next", "--executor", "local", *options, code=code)


@pytest.mark.not_quick
def test_adapter_output_of_a_run_can_be_exported_and_fine_tuned_as_a_model(made, tmp_path):
    invoke("export", f"{made}/lora:sft.adapter", tmp_path / "whole")
    assert (tmp_path / "whole/model.safetensors").exists()
    plan_sft(made, f"inputs.model={made}/lora/latest/sft/adapter", code=0)


@pytest.mark.not_quick
def test_run_given_as_model_input_resolves_to_its_checkpoint_and_tokenizer(made):
    fitting = [f"inputs.model={made}/full:sft.checkpoint", f"inputs.tokenizer={made}/full:examples.tokenizer"]
    plan_sft(made, f"inputs.model={made}/full:sft", code=0)
    assert "import-model" in plan_sft(made, f"inputs.model={made}/lora", code=0)
    said = invoke("plan", "chat", "--run-dir", made / "next", f"--set=inputs.model={made}/full", code=1)
    assert f"tokenmill export {made}/full FOLDER; then --model FOLDER" in said
    plan_sft(made, f"inputs.model={made}/full", "jobs.examples.config.chat_template=plain", code=0)
    rows = "inputs.preferences=sample://preferences"
    assert load_recipe("dpo", [rows, f"inputs.model={made}/full"]) == load_recipe("dpo", [rows, *fitting])


@pytest.mark.not_quick
def test_plan_rejects_git_lfs_pointers_for_needed_weights_and_unknown_model_families(made, tmp_path):
    folder = shutil.copytree(made / "published", tmp_path / "clone")
    pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 9\n"
    (folder / "pytorch_model.bin").write_text(pointer)
    plan_sft(made, f"inputs.model={folder}", "jobs.examples.config.chat_template=plain", code=0)
    (folder / "config.json").write_text('{"model_type": "llama99"}')
    assert "docs/reference/models.md" in plan_sft(made, f"inputs.model={folder}")
    for name in ("model.safetensors", "model.gguf"):
        (folder / name).write_text(pointer)
    for model in (folder, folder / "model.gguf"):
        assert "git lfs pull" in plan_sft(made, f"inputs.model={model}")


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("nothing OUT", "no model was found"),
        ("rows.jsonl OUT", "no model was found in the input"),
        ("model OUT", "--tokenizer FILE"),
        ("lora OUT --format adapter --dtype nf4", "dtype of an adapter cannot be changed"),
        ("full OUT --format adapter", "has no adapter: it was trained without --lora"),
        ("published OUT --format adapter", "holds no LoRA adapter"),
        ("full OUT --format guf", "did you mean 'gguf'"),
        ("full OUT --dtype bfloat", "did you mean 'bfloat16'"),
        ("full OUT --dtype q4_0", "fix: --format=gguf"),
        ("full OUT --dtype gptq", "not rounded by GPTQ"),
        ("full OUT.gguf --format folder", "a folder for --format folder"),
        ("full published", "does not overwrite"),
        ("full rows.jsonl", "does not overwrite"),
    ],
)
def test_rejected_export_writes_no_files(words, message, made, tmp_path, monkeypatch):
    monkeypatch.chdir(made)
    assert message in invoke("export", *words.replace("OUT", f"{tmp_path}/out").split(), code=1)
    assert not any(path.is_file() for path in tmp_path.rglob("*"))
    assert Path("published/config.json").exists()


@pytest.mark.not_quick
def test_export_rejects_a_mismatched_tokenizer_and_a_run_without_trained_weights(made, tmp_path):
    (tmp_path / "tokenizer.json").write_bytes(train(["the cat sat"], vocab_size=300).data)
    other = ["--tokenizer", tmp_path / "tokenizer.json"]
    assert "another tokenizer" in invoke("export", made / "full", tmp_path / "a", *other, code=1)
    shutil.copytree(made / "full", tmp_path / "run", symlinks=True)
    next(tmp_path.glob("run/jobs/sft-*/manifest.json")).unlink()
    shutil.rmtree(next(tmp_path.glob("run/jobs/sft-*/progress")))
    assert "only the untrained model" in invoke("export", tmp_path / "run", tmp_path / "a", code=1)


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["folder", "file.gguf"])
def test_a_long_export_shows_its_progress(made, tmp_path, monkeypatch, name):
    monkeypatch.setattr("tokenmill.run_folder.reporting.telemetry._MIN_MEASURED_SECONDS", 0.0)
    monkeypatch.setattr("tokenmill.run_folder.reporting.telemetry.STATUS_SECONDS", 0.0)
    printed = invoke("export", made / "full", tmp_path / name)
    assert re.search(r"[1-9][\d,]* of [\d,]+ parameters exported, .* left", printed)
    assert re.findall(r"(\w+) [\d,]+ parameters exported", printed)[-1] == "all"


@pytest.mark.not_quick
def test_later_sft_run_announces_the_system_prompt_inherited_from_its_model(made, tmp_path, capsys):
    rows = [{"system": "Sort.\nNow.", "prompt": row["prompt"], "completion": "a"} for row in ROWS]
    write_rows(tmp_path / "rows.jsonl", rows)
    shutil.copytree(made / "published", tmp_path / "published")
    tune(tmp_path, "one", "")
    assert "--trained-prompt" not in invoke("export", tmp_path / "one", tmp_path / "a", "--dtype=bfloat16")
    note = r'rows get the system prompt "Sort.\nNow."'
    for model in (tmp_path / "one", tmp_path / "a", made / "full"):
        settings = [f"inputs.model={model}", f"inputs.conversations={made}/rows.jsonl"]
        assert (note in plan_sft(made, settings[0], code=0)) == (model != made / "full")
        check_rows(load_recipe("sft", settings), str(tmp_path / "two"))
        assert (note in " ".join(capsys.readouterr().err.split())) == (model != made / "full")


@pytest.mark.not_quick
def test_merge_adapter_recipe_suggests_chat_and_export_as_next_commands(made, tmp_path):
    inputs = [f"inputs.model={made}/published", f"inputs.adapter={made}/lora:sft.adapter"]
    inputs.append(f"inputs.tokenizer={made}/lora:examples.tokenizer")
    said = run("merge-adapter", tmp_path / "m", *inputs, flags=["--details"])
    assert f"tokenmill chat {tmp_path}/m export it:" in said

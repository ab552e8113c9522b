"""A LoRA run stores adapters, keeps its base safe, and exports one adapter for all of its stages."""

import json
import shutil
from pathlib import Path

import pytest
import torch
import transformers
from resumed_runs import tokenmill as command
from resumed_runs import write_inputs
from tools.compare.pretrained.families import options_of
from tools.lib.alignment_jobs import files, run_job

import tokenmill
from tokenmill.alignment.adapter_export import collect_adapter
from tokenmill.errors import InputError
from tokenmill.inference.resolving import resolve_model
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.files import plain_name

peft = pytest.importorskip("peft")

IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
SHORT = {"num_steps": 2, "batch_size": 4, "learning_rate": 0.02, "heldout_examples": 0, "warmup_share": 0}
IDS = torch.randint(320, (4, 24), generator=torch.Generator().manual_seed(0))


def publish(family, folder, tokenizer, seed=0):
    """Write a small random model as a Hugging Face folder."""
    torch.manual_seed(seed)
    options = options_of(family) | {"vocab_size": 320, "initializer_range": 0.1}
    config = transformers.AutoConfig.for_model(family, **options)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    for piece in tokenizer:
        shutil.copy(piece.url, folder / plain_name(piece.name))
    return files(folder)


def import_model(family, folder, inputs):
    return run_job(IMPORT, {}, folder / "import", model=publish(family, folder / "hf", inputs["tokenizer"]))


def tune(inputs, start, folder, **config):
    return run_job("sft", SHORT | config, folder, **inputs | {"checkpoint": start["checkpoint"]})


def folder_of(pieces):
    return Path(pieces[0].url).parent


@torch.no_grad()
def assert_peft_gives_our_logits(model_folder, exported):
    """Export the adapter of a checkpoint, and load it in PEFT on the base that it names."""
    adapter_files, _ = collect_adapter(str(model_folder), "RUN")
    exported.mkdir()
    for name, data in adapter_files.items():
        (exported / name).write_bytes(data)
    theirs = peft.AutoPeftModelForCausalLM.from_pretrained(exported).eval()
    source = tensor_files.open_folder(str(model_folder))
    ours = Transformer.from_tensors(TransformerConfig(**source.state.model), source.tensors()).eval()
    expected = theirs(IDS).logits
    torch.testing.assert_close(ours.logits(ours(IDS)), expected, atol=1e-4, rtol=0)
    with theirs.disable_adapter():
        assert (theirs(IDS).logits - expected).abs().max() > 0.01


@pytest.mark.slow_except("llama")
@pytest.mark.parametrize("family", ["llama", "gpt2", "qwen3_moe"])
def test_peft_gives_our_logits_after_sft_after_dpo_and_for_a_kept_step(family, small, tmp_path):
    inputs = small["conversations"]
    lora = {"rank": 3, "alpha": 5, "experts": family == "qwen3_moe"}
    base = import_model(family, tmp_path, inputs)
    sft = tune(inputs, base, tmp_path / "sft", lora=lora, keep_checkpoints_every_steps=1)
    pairs = small["preferences"] | {"checkpoint": sft["checkpoint"]}
    pairs.pop("reference_scores", None)
    other_lora = {"rank": 2, "alpha": 8, "layers": ["query", "output"], "modules_to_save": ["head"]}
    dpo = run_job(
        "tokenmill.alignment.preferences.dpo.run", SHORT | {"lora": other_lora}, tmp_path / "dpo", **pairs
    )
    models = [folder_of(sft["checkpoint"]), folder_of(sft["checkpoints"]), folder_of(dpo["checkpoint"])]
    for number, model in enumerate(models):
        assert_peft_gives_our_logits(model, tmp_path / f"adapter-{number}")


def test_training_on_an_adapter_from_peft_exports_both_adapters_as_one(small, tmp_path):
    inputs = small["conversations"]
    model = publish("llama", tmp_path / "hf", inputs["tokenizer"])
    config = peft.LoraConfig(r=3, lora_alpha=5, target_modules=["v_proj"], init_lora_weights=False)
    first = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "hf"), config)
    first.save_pretrained(tmp_path / "peft")
    entry = "tokenmill.alignment.adapter_models.run_import"
    imported = run_job(entry, {}, tmp_path / "import", model=model, adapter=files(tmp_path / "peft"))
    second = tune(inputs, imported, tmp_path / "sft", lora={"rank": 2})
    assert_peft_gives_our_logits(folder_of(second["checkpoint"]), tmp_path / "adapter")


def test_adapter_export_refuses_a_later_qlora_stage(small, tmp_path):
    inputs = small["conversations"]
    first = tune(inputs, inputs, tmp_path / "first", lora={"rank": 2})
    second = tune(inputs, first, tmp_path / "second", lora={"rank": 2}, nf4=True)
    with pytest.raises(InputError, match=r"(?s)QLoRA.*tokenmill export RUN FOLDER"):
        collect_adapter(str(folder_of(second["checkpoint"])), "RUN")


def test_any_piece_of_a_merged_matrix_equals_that_piece_of_the_whole(small, tmp_path):
    inputs = small["conversations"]
    base = import_model("qwen3_moe", tmp_path, inputs)
    tuned = tune(inputs, base, tmp_path / "sft", lora={"rank": 2, "experts": True}, nf4=True)
    model = tensor_files.open_pieces(tuned["checkpoint"])
    for name in (name for name in model.names if len(model.shape(name)) > 1):
        offset = tuple(size // 3 for size in model.shape(name))
        piece = model.read(name)[tuple(slice(first, None) for first in offset)]
        assert torch.equal(model.read(name, offset=offset), piece), name


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_inputs(tmp_path)


def read_weights(name):
    return tensor_files.open_folder(resolve_model(name).url).tensors()


def count_bytes(folder):
    return sum(path.stat().st_size for path in Path(folder).glob("*.safetensors"))


def train(run_dir, model, **options):
    options = {"lora_rank": 2, "steps": 2, "lr": 0.02, "executor": "local", "quiet": True} | options
    return tokenmill.run("sft", run_dir, model=model, data="rows.jsonl", **options)


@pytest.mark.usefixtures("project")
def test_lora_model_survives_gc_a_move_and_the_overwriting_of_its_base_folder(small):
    tokenizer = small["conversations"]["tokenizer"]
    publish("llama", Path("hf"), tokenizer)
    train("runs/first", "hf", keep_steps=1)
    names = ["runs/first", "runs/first@1"]
    expected = [read_weights(name) for name in names]
    assert all(count_bytes(resolve_model(name).url) < count_bytes("hf") / 5 for name in names)
    command("gc runs/first --release --superseded --yes")
    publish("llama", Path("hf"), tokenizer, seed=1)
    Path("runs").rename("moved")
    torch.testing.assert_close([read_weights("moved/first"), read_weights("moved/first@1")], expected)

    exported = tokenmill.export("moved/first@1", "adapter", format="adapter", quiet=True)
    assert json.loads(Path("adapter/adapter_config.json").read_text())["base_model_name_or_path"] is None
    assert any("other weights now" in text and "tokenmill export" in text for text in exported.warnings)

    command("verify moved/first")
    [imported] = Path("moved/first/jobs").glob("import-*")
    shutil.rmtree(imported / "progress")
    with pytest.raises(
        InputError, match=r"(?s)base model of this LoRA model is missing.*hf in .*import-model"
    ):
        read_weights("moved/first")
    assert "base model of this LoRA model is missing" in command("verify moved/first", code=1)


@pytest.mark.usefixtures("project")
def test_copy_of_a_run_that_was_made_below_a_link_reads_its_own_base(small):
    publish("llama", Path("hf"), small["conversations"]["tokenizer"])
    Path("scratch/deep/runs").mkdir(parents=True)
    Path("runs").symlink_to("scratch/deep/runs")
    train("runs/first", "hf")
    expected = read_weights("runs/first")
    shutil.copytree("runs/first", "backup", symlinks=True)
    [imported] = Path("runs/first/jobs").glob("import-*")
    shutil.rmtree(imported)
    torch.testing.assert_close(read_weights("backup"), expected)


@pytest.mark.usefixtures("project")
def test_copy_of_the_latest_checkpoint_finds_its_base_in_its_run_or_in_another(small):
    publish("llama", Path("hf"), small["conversations"]["tokenizer"])
    train("runs/first", "hf")
    expected = read_weights("runs/first")
    shutil.copytree("runs/first/latest/sft/checkpoint", "copy")
    torch.testing.assert_close(read_weights("copy"), expected)

    shutil.rmtree("runs/first")
    with pytest.raises(InputError, match=r"(?s)only adapters.*copy base\.json.*any LoRA run"):
        read_weights("copy")
    train("runs/short", "hf", steps=1)
    shutil.copy("runs/short/latest/sft/checkpoint/base.json", "copy")
    torch.testing.assert_close(read_weights("copy"), expected)


@pytest.mark.usefixtures("project")
def test_resume_records_where_the_base_is_after_a_move(small):
    publish("llama", Path("hf"), small["conversations"]["tokenizer"])
    train("runs/first", "hf", keep_steps=1)
    train("runs/second", "runs/first@1")
    expected = read_weights("runs/second")
    jobs = sorted(path.name for path in Path("runs/second/jobs").iterdir())
    Path("other").mkdir()
    Path("runs").rename("other/runs")
    command("resume other/runs/first")
    command("resume other/runs/second")
    assert sorted(path.name for path in Path("other/runs/second/jobs").iterdir()) == jobs
    shutil.copytree("other/runs/second/latest/sft/checkpoint", "copy")
    torch.testing.assert_close(read_weights("copy"), expected)


@pytest.mark.usefixtures("project")
def test_gc_of_a_run_keeps_the_base_of_a_run_in_another_folder(small):
    publish("llama", Path("hf"), small["conversations"]["tokenizer"])
    publish("llama", Path("other"), small["conversations"]["tokenizer"], seed=1)
    train("runs/first", "hf")
    train("elsewhere/second", "runs/first")
    expected = read_weights("elsewhere/second")
    base = tensor_files.open_folder(resolve_model("elsewhere/second").url).base.base
    assert Path(base.url).is_relative_to(Path("runs/first").resolve())
    train("runs/first", "other")
    command("gc runs/first --release --superseded --yes")
    torch.testing.assert_close(read_weights("elsewhere/second"), expected)

    # Without the second run's note, the same command deletes the base.
    for notes in list(Path("runs/first/jobs").glob("*/readers")):
        shutil.rmtree(notes)
    command("gc runs/first --release --superseded --yes")
    assert not Path(base.url).exists()


@pytest.mark.parametrize("keep_steps", [0, 1])
@pytest.mark.usefixtures("project")
def test_gc_frees_the_base_copy_of_a_superseded_job_unless_a_kept_step_needs_it(keep_steps, small):
    shutil.copytree(folder_of(small["conversations"]["checkpoint"]), "base")
    line = "run sft -o run --model base --tokenizer tokenizer.json --data rows.jsonl --lora --save-steps 1"
    line += f" --keep-steps {keep_steps} --set jobs.examples.config.chat_template=plain"
    command(f"{line} --steps 4 --stop-at-step 2", code=None)
    [copy] = Path("run/jobs").glob("sft-*/progress/base")
    command("resume run --lr 0.001")  # a new job, which continues from step 2
    command("gc run --superseded --yes")
    assert copy.parent.parent.exists()
    assert bool(count_bytes(copy)) == bool(keep_steps)
    read_weights("run@1" if keep_steps else "run")


@pytest.mark.usefixtures("project")
def test_adapter_counts_all_stages_of_an_imported_adapter(small):
    publish("llama", Path("hf"), small["conversations"]["tokenizer"])
    train("first", "hf")
    train("second", "first")
    tokenmill.export("second", "joined", format="adapter", quiet=True)
    train("third", "joined")
    tokenmill.export("third", "adapter", format="adapter", quiet=True)
    assert json.loads(Path("adapter/tuning.json").read_text())["num_joined"] == 2
    assert "which the adapter does not include" not in Path("adapter/README.md").read_text()


def test_lora_model_keeps_one_copy_of_a_checkpoint_folder(small, tmp_path):
    inputs = small["conversations"]
    base = shutil.copytree(folder_of(inputs["checkpoint"]), tmp_path / "base")
    tuned = tune(
        inputs, {"checkpoint": files(base)}, tmp_path / "sft", lora={}, keep_checkpoints_every_steps=1
    )
    expected = tensor_files.open_pieces(tuned["checkpoint"]).tensors()
    shutil.rmtree(base)
    torch.testing.assert_close(tensor_files.open_pieces(tuned["checkpoint"]).tensors(), expected)
    assert len(list((tmp_path / "sft").rglob("base"))) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_second_stage_survives_training_the_first_run_again_and_gc(small):
    publish("llama", Path("hf"), small["conversations"]["tokenizer"])
    publish("llama", Path("other"), small["conversations"]["tokenizer"], seed=1)
    train("runs/first", "hf")
    train("runs/second", "runs/first")
    expected = read_weights("runs/second")
    train("runs/first", "other")
    command("gc runs --release --superseded --yes")
    torch.testing.assert_close(read_weights("runs/second"), expected)
    assert not tokenmill.export("runs/second", "adapter", format="adapter", quiet=True).warnings
    assert_peft_gives_our_logits(Path(resolve_model("runs/second").url), Path("checked"))

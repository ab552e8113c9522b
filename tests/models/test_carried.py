"""MTP blocks and encoders survive every job that writes a model, and exports declare what they hold."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import safetensors.torch
import torch
import transformers
from published_mtp import (
    MTP_BLOCK,
    NUM_LAYERS,
    assert_same_bits,
    build_multimodal,
    load_in_transformers,
    publish,
    read_config,
    read_tensors,
    select_untrained,
    write_folder,
)
from tools.lib import alignment_jobs as jobs
from training_programs import changed, write_tokens
from training_runs import one, two

import tokenmill
from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest, InputOrigin
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.models.carried import count_mtp_layers
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.mtp_weights import read_folder_mtp, with_mtp, without_mtp
from tokenmill.models.origins import model_at
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import list_steps, read_index
from tokenmill.storage.model_files import MTP_FILE, choose_weights
from tokenmill.tokens.files import load_tokenizer
from tokenmill.training.checkpointing.exporting import export_model
from tokenmill.training.checkpointing.importing import write_checkpoint
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig
from tokenmill.training.planning.checks import check_training

pytestmark = pytest.mark.not_quick

ENTRIES = "tokenmill.training.checkpointing"
IDS = torch.arange(3, 27)[None]
LORA = {"lora": {"rank": 2}}


@pytest.fixture
def published(tmp_path):
    """Return a function that writes the folder ``published`` and returns its untrained tensors."""
    jobs.write_model(tmp_path / "other")
    return lambda case: publish(tmp_path / "published", case, tmp_path / "other/tokenizer.json")


def run_import(folder, source="published", **config):
    entry = f"{ENTRIES}.pretrained.run_import"
    return jobs.run_job(entry, config, folder / f"import-{source}", model=jobs.files(folder / source))


def tune(folder, model, method="sft", **config):
    kind = "conversations" if method == "sft" else "preferences"
    rows = jobs.write_rows(folder / "rows.jsonl", jobs.ROWS[:6])
    options = {"kind": kind, "chat_template": "plain", "heldout_share": 0.0}
    inputs = model | jobs.run_job("prepare", options, folder / f"{method}-rows", rows=rows, **model)
    if method == "dpo":
        inputs |= jobs.run_job("reference", {}, folder / "reference", **inputs)
    config = {"num_steps": 1, "batch_size": 2, "learning_rate": 1e-2, **config}
    outputs = jobs.run_job(method, config, folder / method, **inputs)
    return {"tokenizer": inputs["tokenizer"]} | {port: outputs[port] for port in outputs.keys() - {"metrics"}}


def open_model(model):
    return tensor_files.open_pieces(model["checkpoint"])


def export(folder, model, checkpoint=None, **options):
    tokenizer = load_tokenizer(model["tokenizer"])
    return export_model(ModelExportConfig(**options), checkpoint or open_model(model), tokenizer, str(folder))


def build(checkpoint):
    model = Transformer(TransformerConfig(**checkpoint.state.model))
    model.load_state_dict(checkpoint.tensors(), strict=False)
    return model.eval()


def assert_same_logits(theirs, checkpoint):
    engine = Engine.from_checkpoint(checkpoint, EngineConfig(device="cpu", dtype="float32"))
    assert not [name for name in engine.model.state_dict() if name.startswith("mtp") or ".visual." in name]
    torch.testing.assert_close(engine.model.logits(engine.model(IDS)), theirs(IDS).logits, rtol=0, atol=1e-4)


@pytest.mark.slow_except("glm-auto-full", "qwen-auto-lora", "qwen-transformers-full")
@pytest.mark.parametrize("options", [{}, LORA, {"dtype": "bfloat16"}], ids=["full", "lora", "bfloat16"])
@pytest.mark.parametrize("implementation", ["auto", "transformers"])
@pytest.mark.parametrize("case", ["glm", "deepseek", "qwen", "qwen_moe"])
def test_fine_tuning_and_export_return_untrained_tensors_bit_for_bit(
    case, implementation, options, published, tmp_path, caplog
):
    untrained = published(case)
    before = read_tensors(tmp_path / "published")
    tuned = tune(tmp_path, run_import(tmp_path, implementation=implementation), **options)
    (tmp_path / "published").rename(tmp_path / "moved")
    assert not export(tmp_path / "out", tuned, file_bytes=50_000).warnings
    assert "not loaded" not in caplog.text
    assert "only the text decoder" not in caplog.text

    after = read_tensors(tmp_path / "out")
    assert_same_bits(select_untrained(after), untrained)
    assert after.keys() == before.keys()
    assert any(not torch.equal(after[name].float(), before[name].float()) for name in before)
    content, original = read_config(tmp_path / "out"), read_config(tmp_path / "moved")
    for key in ("architectures", "model_type", "num_nextn_predict_layers"):
        assert content.get(key) == original.get(key)
    theirs = load_in_transformers(tmp_path / "out")
    assert_same_logits(theirs, open_model(tuned))
    if case.startswith("qwen"):
        assert content["text_config"]["mtp_num_hidden_layers"] == 1
        assert content["vision_config"]["depth"] == 1
        assert (tmp_path / "out/preprocessor_config.json").exists()
    else:
        generated = theirs.generate(IDS, max_new_tokens=6, do_sample=False)
        assert torch.equal(theirs.generate(IDS, max_new_tokens=6, do_sample=False, use_mtp=True), generated)


@pytest.mark.slow_except("glm", "qwen_moe")
@pytest.mark.parametrize("case", ["glm", "deepseek", "qwen", "qwen_moe"])
def test_published_block_gives_the_logits_of_transformers_and_is_exported_in_its_layout(
    case, published, tmp_path
):
    untrained = published(case)
    imported = run_import(tmp_path)
    assert not open_model(imported).state.model.get("num_mtp_layers")
    opened = with_mtp(open_model(imported))
    ours = build(opened)
    hidden = ours(IDS)[:, :-1]
    logits = ours.logits(ours.forward_mtp(0, hidden, IDS[:, 1:], ours.build_context(hidden)))

    theirs = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "published", dtype=torch.float32)
    if case.startswith("qwen"):
        theirs.config.num_mtp_layers = 1
        theirs.config.mtp_layer_types = ["full_attention"]
    else:
        theirs._keys_to_ignore_on_load_unexpected = [rf"model\.layers\.{NUM_LAYERS}.*"]
    mtp = transformers.modeling_layers.MtpModel.from_pretrained(theirs, device_map={"": "cpu"})
    positions = torch.arange(hidden.shape[1])[None]
    rope = mtp.rotary_emb(hidden, positions.expand(3, 1, -1) if case.startswith("qwen") else positions)
    embedded = mtp.embed_tokens(IDS[:, 1:])
    previous = theirs.model(IDS).last_hidden_state[:, :-1]
    expected = theirs.lm_head(mtp.layers[0](embedded, previous, rope, None, positions, None))
    torch.testing.assert_close(logits, expected, rtol=0, atol=1e-4)

    # A folder gives the same parameters, a piece equals the slice, and an export restores the layout.
    _, parameters = read_folder_mtp(HfModel(str(tmp_path / "published")))
    assert_same_bits(
        dict(parameters), {f"mtp.{name}": value for name, value in opened.tensors("model.mtp.").items()}
    )
    for name in (name for name in opened.names if name.startswith("model.mtp.")):
        offset = (1,) * len(opened.shape(name)) if min(opened.shape(name)) > 1 else ()
        box = tuple(slice(first, None) for first in offset)
        assert torch.equal(opened.read(name, offset=offset), opened.read(name)[box])
    export(tmp_path / "out", imported, opened, dtype="bfloat16")
    exported = select_untrained(read_tensors(tmp_path / "out"))
    torch.testing.assert_close(exported, untrained, rtol=0, atol=0, check_dtype=False)


@pytest.mark.slow_except("1-True")
@pytest.mark.parametrize(("depth", "is_tied"), [(1, True), (2, False)])
def test_block_trained_here_survives_later_stages_and_a_second_import(depth, is_tied, tmp_path):
    sizes = replace(preset("test", 320), num_layers=NUM_LAYERS, num_mtp_layers=depth, tied_embeddings=is_tied)
    model = jobs.write_model(tmp_path, sizes)
    block = open_model(model).tensors("model.mtp.")
    tuned = tune(tmp_path, tune(tmp_path, model, **LORA), "dpo", dtype="bfloat16")
    resumable = tensor_files.open_folder(str(tmp_path / "dpo/progress/step-000001"))
    for checkpoint in (open_model(tuned), resumable):
        assert not checkpoint.state.model.get("num_mtp_layers")
        assert_same_bits(with_mtp(checkpoint).tensors("model.mtp."), block)

    export(tmp_path / "out", tuned)
    assert read_config(tmp_path / "out")["num_nextn_predict_layers"] == depth
    theirs, info = transformers.AutoModelForCausalLM.from_pretrained(
        tmp_path / "out", output_loading_info=True
    )
    assert not info["missing_keys"]
    assert not info["unexpected_keys"]
    assert_same_logits(theirs, with_mtp(open_model(tuned)))
    assert_same_bits(with_mtp(open_model(run_import(tmp_path, "out"))).tensors("model.mtp."), block)


@pytest.mark.parametrize("implementation", ["auto", "transformers"])
def test_block_without_a_published_layout_is_in_a_file_that_the_index_does_not_list(implementation, tmp_path):
    sizes = replace(preset("test", 320), num_layers=NUM_LAYERS, num_mtp_layers=1, qk_norm="head")
    export(tmp_path / "trained", jobs.write_model(tmp_path, sizes))
    block = select_untrained(read_tensors(tmp_path / "trained"))
    # Release 0.8 wrote the block among the other tensors. An export of such a folder moves it too.
    shutil.copytree(tmp_path / "trained", tmp_path / "old", ignore=shutil.ignore_patterns("*.safetensors*"))
    write_folder(tmp_path / "old", read_tensors(tmp_path / "trained"), read_config(tmp_path / "trained"))
    export(tmp_path / "carried", run_import(tmp_path, "old", implementation=implementation))

    for folder in (tmp_path / "trained", tmp_path / "carried"):
        listed = json.loads((folder / "model.safetensors.index.json").read_text())["weight_map"]
        assert set(listed.values()) == {"model.safetensors"}
        assert not select_untrained(safetensors.torch.load_file(folder / "model.safetensors"))
        assert_same_bits(safetensors.torch.load_file(folder / MTP_FILE), block)
        assert model_at(origin_of(folder)).num_mtp_layers == 1
        # A download from the Hub takes these files.
        assert MTP_FILE in choose_weights(
            [path.name for path in folder.iterdir()], {"model.safetensors.index.json": listed}.get
        )


def test_hidden_block_is_carried_as_its_master_weights(tmp_path):
    source = open_model(jobs.write_model(tmp_path, replace(preset("test", 320), num_mtp_layers=1)))
    weights = [(f"model.{name}", value.bfloat16()) for name, value in source.tensors().items()]
    weights += [(f"optimizer.master.{name}", value) for name, value in source.tensors().items()]
    hidden = without_mtp(write_checkpoint(str(tmp_path / "mixed"), weights, source.state, 10**9))
    assert_same_bits(with_mtp(hidden).tensors("model.mtp."), source.tensors("model.mtp."))


@pytest.mark.slow_except("True")
@pytest.mark.parametrize("in_place", [True, False])
def test_adapter_merge_and_average_keep_the_carried_tensors(in_place, published, tmp_path):
    untrained = published("qwen")
    base = run_import(tmp_path, in_place=in_place)
    tuned = tune(tmp_path, base, lora={"rank": 2, "merge": False})
    entry = "tokenmill.alignment.adapters.run_merge"
    merged = jobs.run_job(entry, {}, tmp_path / "merge", adapter=tuned["adapter"], **base)
    inputs = {"first": base["checkpoint"], "second": merged["checkpoint"]}
    mean = jobs.run_job(f"{ENTRIES}.average.run", {"inputs": list(inputs)}, tmp_path / "mean", **inputs)
    for name, model in {"merged": merged, "mean": base | mean}.items():
        export(tmp_path / f"{name}-out", model)
        assert_same_bits(select_untrained(read_tensors(tmp_path / f"{name}-out")), untrained)


@pytest.mark.slow
def test_adapter_on_the_encoder_is_merged_if_transformers_runs_the_model(published, tmp_path):
    expected = published("qwen")
    base = run_import(tmp_path, implementation="transformers")
    adapter = tune(tmp_path, base, lora={"rank": 2, "alpha": 2, "merge": False})["adapter"]
    module = "model.visual.blocks.0.attn.proj"
    factors = {"lora_A": torch.ones(2, 16), "lora_B": torch.ones(16, 2)}
    tensors = safetensors.torch.load(Path(adapter[0].url).read_bytes())
    tensors |= {f"base_model.model.{module}.{name}.weight": value for name, value in factors.items()}
    Path(adapter[0].url).write_bytes(safetensors.torch.save(tensors))
    merged = jobs.run_job(
        "tokenmill.alignment.adapters.run_merge", {}, tmp_path / "merge", adapter=adapter, **base
    )
    export(tmp_path / "out", merged)
    expected[f"{module}.weight"] = expected[f"{module}.weight"].float() + 2
    exported = select_untrained(read_tensors(tmp_path / "out"))
    torch.testing.assert_close(exported, expected, rtol=0, atol=0, check_dtype=False)
    inputs = {"first": base["checkpoint"], "second": merged["checkpoint"]}
    mean = jobs.run_job(f"{ENTRIES}.average.run", {"inputs": list(inputs)}, tmp_path / "mean", **inputs)
    torch.testing.assert_close(
        open_model(mean).read(f"model.other.{module}.weight"), expected[f"{module}.weight"] - 1
    )


@pytest.mark.slow_except("mistral3")
@pytest.mark.parametrize("name", ["mistral3", "gemma3", "gemma4", "qwen2_5_vl", "qwen3_vl"])
def test_multimodal_family_is_exported_with_its_published_tensors_and_class(name, tmp_path):
    theirs = build_multimodal(name)
    theirs.save_pretrained(tmp_path / "published")
    imported = run_import(tmp_path)
    assert not open_model(imported).state.model["transformers"]
    export_model(ModelExportConfig(), open_model(imported), None, str(tmp_path / "out"))
    assert_same_bits(read_tensors(tmp_path / "out"), read_tensors(tmp_path / "published"))
    loaded = load_in_transformers(tmp_path / "out")
    assert type(loaded) is type(theirs)
    torch.testing.assert_close(loaded(IDS).logits, theirs.eval()(IDS).logits)


def test_continued_pretraining_carries_the_block_through_pruning_and_another_layout(published, tmp_path):
    untrained = published("glm")
    (tmp_path / "published/tokenizer.json").unlink()
    imported = run_import(tmp_path)
    vocab_size = open_model(imported).state.model["vocab_size"]
    inputs = {"tokens": [write_tokens(tmp_path / "train.tokens", seed=0, vocab_size=vocab_size)]}
    inputs["checkpoint"] = [piece.url for piece in imported["checkpoint"]]
    config = changed(model=None, keep_checkpoints=1, keep_initial=True)
    two(tmp_path / "job", inputs, config, rank0=2)
    (tmp_path / "published/model.safetensors").unlink()
    one(tmp_path / "job", inputs, config)
    assert list_steps(str(tmp_path / "job/progress")) == [6]
    for name in ("initial", "step-000006"):
        saved = tensor_files.open_folder(str(tmp_path / "job/progress" / name))
        export_model(ModelExportConfig(dtype="float32"), saved, None, str(tmp_path / name))
        assert_same_bits(select_untrained(read_tensors(tmp_path / name)), untrained)


def test_block_is_renumbered_if_the_decoder_has_another_number_of_blocks(published, tmp_path):
    untrained = published("glm")
    (tmp_path / "published/tokenizer.json").unlink()
    source = open_model(run_import(tmp_path))
    # Doubling the last block changes the number of blocks, and leaves the MTP block its experts.
    weights = {f"model.{name}": value for name, value in source.tensors().items()}
    weights |= {
        name.replace("layers.1.", "layers.2."): value.clone()
        for name, value in weights.items()
        if "layers.1." in name
    }
    state = replace(source.state, model={**source.state.model, "num_layers": NUM_LAYERS + 1})
    longer = write_checkpoint(str(tmp_path / "longer"), weights.items(), state, 10**9, carried_from=source)
    export_model(ModelExportConfig(), longer, None, str(tmp_path / "out"))
    exported = read_tensors(tmp_path / "out")
    assert_same_bits(
        {name: exported[name.replace("layers.2.", "layers.3.")] for name in untrained}, untrained
    )
    assert_same_bits(with_mtp(longer).tensors("model.mtp."), with_mtp(source).tensors("model.mtp."))


def test_average_refuses_models_whose_encoders_differ(published, tmp_path):
    published("qwen")
    first = run_import(tmp_path, in_place=False)["checkpoint"]
    path = shutil.copytree(tmp_path / "published", tmp_path / "other/published") / "model.safetensors"
    tensors = safetensors.torch.load(path.read_bytes())
    tensors["model.visual.blocks.0.attn.proj.weight"] += 1
    path.write_bytes(safetensors.torch.save(tensors))
    inputs = {"first": first, "second": run_import(tmp_path / "other")["checkpoint"]}
    with pytest.raises(InputError, match="text_only=true"):
        jobs.run_job(f"{ENTRIES}.average.run", {"inputs": list(inputs)}, tmp_path / "mean", **inputs)


def test_average_with_a_model_whose_block_is_carried_keeps_one_block(tmp_path):
    model = jobs.write_model(tmp_path, replace(preset("test", 320), num_mtp_layers=1))
    inputs = {"first": model["checkpoint"], "second": tune(tmp_path, model)["checkpoint"]}
    mean = jobs.run_job(f"{ENTRIES}.average.run", {"inputs": list(inputs)}, tmp_path / "mean", **inputs)
    assert_same_bits(
        with_mtp(open_model(mean)).tensors("model.mtp."), open_model(model).tensors("model.mtp.")
    )


@pytest.mark.slow_except("glm-auto")
@pytest.mark.parametrize("implementation", ["auto", "transformers"])
@pytest.mark.parametrize("case", ["glm", "qwen"])
def test_new_tokens_reach_the_config_and_the_copies_of_the_embedding(
    case, implementation, published, tmp_path
):
    expected = published(case)
    imported = run_import(tmp_path, implementation=implementation)
    grown = jobs.run_job(f"{ENTRIES}.new_tokens.run", {"tokens": ["<new>"]}, tmp_path / "grow", **imported)
    export(tmp_path / "out", grown)
    tensors = read_tensors(tmp_path / "out")
    if case == "glm":
        expected[f"{MTP_BLOCK}embed_tokens.weight"] = tensors["model.embed_tokens.weight"]
        expected[f"{MTP_BLOCK}shared_head.head.weight"] = tensors["lm_head.weight"]
    assert_same_bits(select_untrained(tensors), expected)
    assert len(load_in_transformers(tmp_path / "out").lm_head.weight) == len(tensors["lm_head.weight"])
    assert len(tensors["lm_head.weight"]) == open_model(imported).state.model["vocab_size"] + 1


def test_fp8_block_is_carried_as_stored_and_dequantized_in_an_export(published, tmp_path):
    published("glm")
    tensors = read_tensors(tmp_path / "published")
    name = f"{MTP_BLOCK}self_attn.o_proj.weight"
    tensors[name] = tensors[name].to(torch.float8_e4m3fn)
    tensors[f"{name}_scale_inv"] = torch.tensor([[0.5, 2.0], [4.0, 0.25]])
    options = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [16, 16]}}
    write_folder(tmp_path / "published", tensors, read_config(tmp_path / "published") | options)
    expected = tensors[name].float() * torch.kron(tensors[f"{name}_scale_inv"], torch.ones(16, 16))

    tuned = tune(tmp_path, run_import(tmp_path))
    assert open_model(tuned).dtype(f"carried.published.{name}") == torch.float8_e4m3fn
    assert torch.equal(
        with_mtp(open_model(tuned)).read("model.mtp.0.block.attention.output.weight"), expected
    )
    [warning] = export(tmp_path / "out", tuned).warnings
    assert "(MTP) blocks are dequantized" in warning
    exported = read_tensors(tmp_path / "out")
    assert torch.equal(exported[name], expected)
    assert exported.keys() == tensors.keys() - {f"{name}_scale_inv"}
    assert "quantization_config" not in read_config(tmp_path / "out")


@pytest.mark.parametrize("implementation", ["auto", "transformers"])
def test_export_declares_no_block_if_the_published_files_lack_it(implementation, published, tmp_path):
    untrained = published("glm")
    tensors = {
        name: value for name, value in read_tensors(tmp_path / "published").items() if name not in untrained
    }
    write_folder(tmp_path / "published", tensors, read_config(tmp_path / "published"))
    imported = run_import(tmp_path, implementation=implementation)
    export(tmp_path / "out", imported)
    assert transformers.AutoConfig.from_pretrained(tmp_path / "out").num_mtp_layers == 0
    with pytest.raises(ConfigError, match="has no layers for multi-token prediction"):
        with_mtp(open_model(imported))


def test_longer_context_keeps_the_rope_sections_that_images_need(published, tmp_path):
    published("qwen")
    changes = {"rope_theta": 5e5}
    export(tmp_path / "out", run_import(tmp_path), context_len=1024, model_changes=changes)
    config = load_in_transformers(tmp_path / "out").config.text_config
    assert config.max_position_embeddings == 1024
    assert config.rope_parameters["rope_theta"] == 5e5
    assert config.rope_parameters["mrope_section"] == [2, 1, 1]
    assert config.rope_parameters["partial_rotary_factor"] == 0.5


@pytest.mark.parametrize("options", [{"format": "gguf"}, {"dtype": "nf4"}], ids=["gguf", "nf4"])
def test_format_without_room_for_the_block_says_that_it_leaves_it_out(options, tmp_path):
    sizes = replace(preset("micro", 320), num_layers=NUM_LAYERS, num_mtp_layers=1)
    exported = export(tmp_path / "out", jobs.write_model(tmp_path, sizes), **options)
    assert [
        text for text in exported.warnings if "leaves out the multi-token prediction (MTP) blocks" in text
    ]
    assert not select_untrained(read_tensors(tmp_path / "out"))
    assert "nextn" not in "".join(file.read_text() for file in tmp_path.glob("out/config.json"))


def test_carried_tensors_reach_an_object_store_and_come_back(published, tmp_path, s3_base):
    untrained = published("qwen")
    imported = run_import(tmp_path)
    source = open_model(imported)
    weights = [(f"model.{name}", value) for name, value in source.tensors().items()]
    remote = write_checkpoint(f"{s3_base}/first", weights, source.state, 10**9, carried_from=source)
    copy = write_checkpoint(f"{s3_base}/second", weights, source.state, 10**9, carried_from=remote)
    assert read_index(copy.url)["format_version"] == 2  # which earlier releases read
    export(tmp_path / "out", imported, copy)
    assert_same_bits(select_untrained(read_tensors(tmp_path / "out")), untrained)

    # An export to the store has the same files as a local one.
    for name in export(f"{s3_base}/out", imported, copy).names:
        assert storage.read_bytes(f"{s3_base}/out/{name}") == (tmp_path / "out" / name).read_bytes()


def test_export_to_a_local_folder_needs_no_space_in_tmpdir(published, tmp_path, monkeypatch):
    published("qwen")
    model = open_model(run_import(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    exported = export_model(ModelExportConfig(), model, None, str(tmp_path / "out"))
    assert {file.name for file in (tmp_path / "out").iterdir()} == set(exported.names)


def test_damaged_carried_file_is_not_copied_and_a_record_needs_its_tensors(published, tmp_path):
    published("glm")
    source = open_model(run_import(tmp_path))
    weights = [(f"model.{name}", value) for name, value in source.tensors().items()]
    bare = write_checkpoint(str(tmp_path / "bare"), weights, source.state, 10**9)
    assert (count_mtp_layers(source.state), count_mtp_layers(bare.state)) == (1, 0)

    copy = write_checkpoint(str(tmp_path / "copy"), weights, source.state, 10**9, carried_from=source)
    file = Path(max(copy.files.values()))
    file.write_bytes(file.read_bytes()[:-4] + b"oops")
    with pytest.raises(FormatError, match="damaged"):
        write_checkpoint(str(tmp_path / "next"), weights, source.state, 10**9, carried_from=copy)


def test_tiny_model_of_a_smoke_test_carries_a_block_like_the_real_one(published, tmp_path):
    published("qwen")
    entry = "tokenmill.smoke.recipe.tiny_model_job.run"
    original = jobs.files(tmp_path / "published")
    tiny = jobs.run_job(entry, {}, tmp_path / "tiny", original=original)
    assert count_mtp_layers(open_model(tiny).state) == 1
    export(tmp_path / "out", tiny)
    load_in_transformers(tmp_path / "out")


def origin_of(folder):
    return InputOrigin(files=lambda: {file.name: str(file) for file in folder.iterdir()})


@pytest.mark.parametrize("name", ["one-file", "shards", "carried"])
def test_plan_refuses_to_train_fewer_mtp_layers_than_the_model_carries(name, tmp_path):
    model = jobs.write_model(tmp_path, replace(preset("test", 320), num_mtp_layers=2))
    folder = tmp_path / name
    if name == "carried":
        source = without_mtp(open_model(model))
        weights = [(f"model.{name}", value) for name, value in source.tensors().items()]
        write_checkpoint(str(folder), weights, source.state, 10**9, carried_from=source)
        (tmp_path / "tokenizer.json").rename(folder / "tokenizer.json")
    else:
        export(folder, model, file_bytes=50_000 if name == "shards" else 10**9)
        assert (folder / "model.safetensors").exists() == (name == "one-file")

    origins = {"checkpoint": origin_of(folder)}
    request = EstimateRequest(num_tasks=1, hardware=load_hardware("h100"), origins=origins)
    with pytest.raises(ConfigError, match="--mtp-depth 2"):
        check_training(changed(model=None, mtp_depth=1), request)
    jobs.write_rows(tmp_path / "rows.jsonl", jobs.ROWS)
    options = {"model": folder, "data": tmp_path / "rows.jsonl", "chat_template": "plain"}
    with pytest.raises(ConfigError, match="--mtp-depth 2"):
        tokenmill.run("sft", tmp_path / "run", executor="dry-run", quiet=True, mtp_depth=1, **options)


@pytest.mark.not_quick
@pytest.mark.parametrize("num_stored", [0, 1])
def test_plan_of_sft_warns_of_new_mtp_layers_and_the_card_names_trained_ones(num_stored, tmp_path, capsys):
    model = jobs.write_model(tmp_path, replace(preset("test", 320), num_mtp_layers=num_stored))
    export(tmp_path / "out", model)
    card = (tmp_path / "out" / "README.md").read_text()
    assert ("multi-token prediction" in card) == bool(num_stored)

    jobs.write_rows(tmp_path / "rows.jsonl", jobs.ROWS)
    options = {"model": tmp_path / "out", "data": tmp_path / "rows.jsonl", "chat_template": "plain"}
    tokenmill.run("sft", tmp_path / "run", executor="dry-run", quiet=True, mtp_depth=1, **options)
    assert ("initialized randomly" in capsys.readouterr().err) == (not num_stored)


def test_plan_counts_no_block_that_only_the_config_declares(tmp_path):
    export(tmp_path / "out", jobs.write_model(tmp_path))
    content = read_config(tmp_path / "out") | {"num_nextn_predict_layers": 2}
    write_folder(tmp_path / "out", read_tensors(tmp_path / "out"), content)
    assert model_at(origin_of(tmp_path / "out")).num_mtp_layers == 0


@pytest.mark.slow
def test_reinforcement_learning_keeps_the_carried_tensors(published, tmp_path):
    untrained = published("glm")
    model = run_import(tmp_path)
    rows = jobs.write_rows(tmp_path / "rows.jsonl", jobs.ROWS[:6])
    options = {"kind": "prompts", "chat_template": "plain", "heldout_share": 0.0}
    inputs = model | jobs.run_job("prepare", options, tmp_path / "prompts", rows=rows, **model)
    config = {"method": "grpo", "num_steps": 1, "batch_size": 4, "num_samples": 2, "max_new_tokens": 3}
    tuned = jobs.run_job("on_policy", config | {"rewards": [jobs.VOWELS]}, tmp_path / "rl", **inputs)
    export(tmp_path / "out", inputs | tuned)
    assert_same_bits(select_untrained(read_tensors(tmp_path / "out")), untrained)


@pytest.mark.slow
def test_gptq_keeps_the_block_and_its_export_says_that_it_leaves_it_out(tmp_path):
    model = jobs.write_model(tmp_path, replace(preset("micro", 320), num_layers=NUM_LAYERS, num_mtp_layers=1))
    tokenizer = load_tokenizer(model["tokenizer"])
    tokens = write_tokens(tmp_path / "a.tokens", seed=0, vocab_size=tokenizer.vocab_size)
    source = open_model(model)
    weights = [(f"model.{name}", value) for name, value in source.tensors().items()]
    write_checkpoint(str(tmp_path / "bare"), weights, replace(source.state, extra={}), 10**9)
    inputs = {"checkpoint": jobs.files(tmp_path / "bare"), "tokens": jobs.files(Path(tokens))}
    config = {"num_sequences": 2, "seq_len": 8, "rounding": "nearest"}
    rounded = jobs.run_job("tokenmill.inference.quantization.gptq.run", config, tmp_path / "gptq", **inputs)
    assert_same_bits(with_mtp(open_model(rounded)).tensors("model.mtp."), source.tensors("model.mtp."))
    warnings = export(tmp_path / "out", model | rounded, dtype="gptq").warnings
    assert any("An export in gptq leaves out the multi-token prediction" in text for text in warnings)


@pytest.mark.slow_except("qwen-128")
@pytest.mark.parametrize(("case", "context_len"), [("qwen", 0), ("qwen", 128), ("deepseek", 128)])
def test_yarn_without_an_original_length_is_exported_with_the_carried_tensors(
    case, context_len, published, tmp_path
):
    untrained = published(case)
    content = read_config(tmp_path / "published")
    content.get("text_config", content)["rope_parameters"].update(rope_type="yarn", factor=4.0)
    write_folder(tmp_path / "published", read_tensors(tmp_path / "published"), content)
    assert not export(tmp_path / "out", run_import(tmp_path), context_len=context_len).warnings
    assert_same_bits(select_untrained(read_tensors(tmp_path / "out")), untrained)
    exported, original = (load_in_transformers(tmp_path / name) for name in ("out", "published"))
    torch.testing.assert_close(exported(IDS).logits, original(IDS).logits)

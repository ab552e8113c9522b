"""An adapter records a fingerprint of its base weights, and a model records its training stages."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import huggingface_hub
import pytest
import torch
import transformers
from alignment_ranks import gradients
from tools.compare.pretrained.families import options_of
from tools.lib.alignment_jobs import files, run_job, write_model
from tools.lib.ranks import pool, succeeded

from tokenmill.alignment.adapter_base import compare_fingerprints, take_fingerprint
from tokenmill.alignment.adapter_export import add_descriptions, collect_adapter
from tokenmill.alignment.stages import add_history
from tokenmill.errors import FormatError, IdentityError
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.huggingface.families import read_config
from tokenmill.models.presets import preset
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.files import load_tokenizer
from tokenmill.training.checkpointing.exported_prompt import build_tokenizer_files
from tokenmill.training.checkpointing.model_card import build_card
from tokenmill.training.parallel_config import ParallelConfig

SHORT = {"num_steps": 2, "batch_size": 2, "learning_rate": 0.01, "heldout_examples": 0, "lora": {"rank": 2}}
JOBS = "tokenmill.training.checkpointing"
IDS = torch.arange(3, 20)[None]


def export(model, folder, **config):
    return run_job(f"{JOBS}.pretrained.run_export", config, folder, **model)["model"]


def reimport(model, folder, options=None, **config):
    exported = export(model, folder / "export", **config)
    imported = run_job(f"{JOBS}.pretrained.run_import", options or {}, folder / "import", model=exported)
    return model | {"checkpoint": imported["checkpoint"]}


def tune(model, folder, **config):
    return model | run_job("sft", SHORT | config, folder, **model)


def merge(model, adapter, folder, **config):
    entry = "tokenmill.alignment.adapters.run_merge"
    return run_job(entry, {"nf4": None} | config, folder, **model | {"adapter": adapter})


def compare(*models):
    return compare_fingerprints(*(take_fingerprint(open_pieces(each["checkpoint"])) for each in models))


def history(model):
    return Tuning.from_extra(open_pieces(model["checkpoint"]).state.extra)


def parent(pieces):
    return Path(pieces[0].url).parent


def load(model, folder):
    return transformers.AutoModelForCausalLM.from_pretrained(parent(export(model, folder, dtype="float32")))


@pytest.fixture(scope="module")
def chain(small, tmp_path_factory):
    folder = tmp_path_factory.mktemp("chain")
    base = reimport(small["conversations"], folder)
    first = tune(base, folder / "first", nf4=True, dtype="bfloat16")
    return base, first, tune(first, folder / "second")


@pytest.mark.not_quick
@pytest.mark.parametrize("family", ["llama", "gpt2", "gemma4_text-experts", "mup"])
def test_weight_fingerprint_survives_export_and_import_and_detects_rounding(family, tmp_path):
    sizes = replace(preset("test", 320), mup_base_hidden_size=24)
    if family != "mup":
        theirs = transformers.AutoConfig.for_model(family.partition("-")[0], **options_of(family))
        sizes = read_config(theirs.to_dict(), where=family)[0]
    model = write_model(tmp_path, sizes)
    assert compare(model, reimport(model, tmp_path / "a", {"in_place": True})) == "same"
    narrow = reimport(model, tmp_path / "b", dtype="bfloat16")
    assert compare(model, narrow) == compare(narrow, model) == "rounded"
    assert compare(narrow, reimport(narrow, tmp_path / "c", dtype="float32")) == "same"


@pytest.mark.not_quick
def test_weight_fingerprint_survives_gguf_export_and_transformers_implementation(chain, tmp_path):
    assert compare(chain[0], reimport(chain[0], tmp_path / "a", format="gguf")) == "same"
    theirs = reimport(chain[0], tmp_path / "b", {"implementation": "transformers"})
    assert (compare(chain[0], theirs), compare(chain[1], theirs)) == ("same", "unknown")


def test_weight_fingerprint_detects_slight_fine_tuning_of_one_layer_type(chain, tmp_path):
    tuned = tune(chain[0], tmp_path, learning_rate=1e-6, lora={"rank": 1, "layers": ["value"]})
    assert compare(chain[0], tuned) == "other"


@pytest.mark.not_quick
@pytest.mark.parametrize("layout", [{"tp": 2}, {"sharding": "parameters"}])
def test_adapter_trained_on_two_ranks_in_bfloat16_records_matching_base_fingerprint(
    chain, layout, tmp_path, caplog
):
    def train(model, name, **config):
        config = SHORT | {"parallel": layout, "dtype": "bfloat16"} | config
        mesh = ParallelConfig(**layout).mesh(2)
        return (
            model | succeeded(pool(2).run(gradients, "sft", config, tmp_path / name, model, mesh=mesh))[0][1]
        )

    full = train(chain[0], "full", lora=None)
    exported = reimport(full, tmp_path)
    for name, is_nf4 in (("lora", False), ("qlora", True)):
        tuned = train(full, name, nf4=is_nf4)
        assert compare(merge(exported, tuned["adapter"], tmp_path / f"merged-{name}"), tuned) == "same"
    assert "WARNING" not in caplog.text


def test_merging_peft_adapter_keeps_default_system_prompt_of_its_chat_template(chain, tmp_path):
    folder = shutil.copytree(parent(chain[2]["adapter"]), tmp_path / "adapter")
    (folder / "tuning.json").unlink()
    tokenizer = load_tokenizer(chain[2]["tokenizer"])
    for name, data in build_tokenizer_files(tokenizer, PromptDefaults(system_prompt="Sort.")).items():
        (folder / name).write_bytes(data)
    assert history(merge(chain[1], files(folder), tmp_path / "merge")).system_prompt == "Sort."


def test_merging_adapter_into_a_different_base_requires_allow_other_base(chain, tmp_path, caplog):
    base, _, second = chain
    with pytest.raises(IdentityError, match=r"(?s)different weights.*model after SFT.*allow_other_base=true"):
        merge(base, second["adapter"], tmp_path / "a")
    [stage] = history(merge(base, second["adapter"], tmp_path / "b", allow_other_base=True)).stages
    assert "whose weights are different" in caplog.text
    assert (stage.verdict, [each["kind"] for each in stage.doubts]) == ("", ["base"])


def test_merging_adapter_into_base_rounded_to_16_bits_logs_a_warning(chain, tmp_path, caplog):
    merge(reimport(chain[1], tmp_path, dtype="bfloat16"), chain[2]["adapter"], tmp_path / "merge")
    assert "rounded to 16 bits" in caplog.text


def test_qlora_adapter_is_merged_into_nf4_quantized_base_by_default(chain, tmp_path, caplog):
    base, first, _ = chain
    merged = merge(base, first["adapter"], tmp_path / "a")
    torch.testing.assert_close(*(open_pieces(each["checkpoint"]).tensors() for each in (merged, first)))
    assert history(merged) == history(first)
    assert "WARNING" not in caplog.text
    assert compare(merged, first) == "same"  # so the adapter of a next stage fits either
    assert compare(merge(base, first["adapter"], tmp_path / "b", nf4=False), merged) == "other"
    assert "trained with NF4" in caplog.text


@pytest.mark.not_quick
def test_an_exported_adapter_merges_into_its_exported_base_as_in_peft(chain, tmp_path, caplog):
    peft = pytest.importorskip("peft")
    _, first, second = chain
    url = str(parent(second["adapter"]))
    exported = add_descriptions(*collect_adapter(url, url), url, is_upload=True, has_defaults=True)
    for name, data in exported.items():
        assert str(tmp_path.parent).encode() not in data
        (tmp_path / name).write_bytes(data)
    assert "That is model after SFT" in (tmp_path / "README.md").read_text()
    base = reimport(first, tmp_path / "base")
    merged = merge(base, files(tmp_path), tmp_path / "merge")
    assert "WARNING" not in caplog.text
    assert [stage.options["nf4"] for stage in history(merged).stages] == [True, False]
    theirs = peft.PeftModel.from_pretrained(load(base, tmp_path / "a"), tmp_path)
    torch.testing.assert_close(load(merged, tmp_path / "b")(IDS).logits, theirs(IDS).logits)

    theirs.save_pretrained(tmp_path / "peft", save_embedding_layers=False)
    unchecked = merge(first, files(tmp_path / "peft"), tmp_path / "unchecked")
    assert compare(unchecked, merged) == "same"
    assert all(text in caplog.text for text in ("only their shapes", "model after SFT", "nf4=true"))
    assert [stage.method for stage in history(unchecked).stages] == ["SFT", "an unrecorded fine-tuning"]


def test_adapter_whose_record_lacks_stages_and_fingerprint_still_merges(chain, tmp_path, caplog):
    old = tune(chain[1], tmp_path / "old")
    path = parent(old["adapter"]) / "tuning.json"
    keys = {"method", "num_rows", "data", "system_prompt", "chat_template_kwargs"}
    path.write_text(
        json.dumps({key: value for key, value in json.loads(path.read_text()).items() if key in keys})
    )
    old["adapter"] = files(path.parent)
    assert len(history(merge(chain[1], old["adapter"], tmp_path / "b")).stages) == 2
    assert "only their shapes were checked. It names no base" in caplog.text


def test_adding_tokens_keeps_training_history_and_weight_fingerprint(chain, tmp_path):
    grown = run_job(f"{JOBS}.new_tokens.run", {"tokens": ["xyzzy"]}, tmp_path, **chain[2])
    assert history(grown) == history(chain[2])
    assert compare(grown, chain[2]) == "same"


@pytest.mark.parametrize(
    "record",
    [
        [],
        {"trained_on": {"sample": ["a"], "implementation": ""}},
        {"nf4_dtype": "load"},
        {"earlier": [3]},
        {"doubts": ["a"]},
        {"heldout": {"before": "1,5", "after": 1}},
        {"heldout": {"interval": [1]}},
        {"trained_on": {"sample": [float("nan")], "implementation": ""}},
    ],
)
def test_adapter_merge_rejects_damaged_tuning_json(chain, tmp_path, record):
    folder = shutil.copytree(parent(chain[2]["adapter"]), tmp_path / "adapter")
    (folder / "tuning.json").write_text(json.dumps(record))
    with pytest.raises(FormatError, match=r"tuning\.json"):
        merge(chain[1], files(folder), tmp_path / "merge")


def test_model_card_lists_all_training_stages_and_caveats_but_no_system_prompt():
    record = {"method": "SFT", "base": {"name": "team/small"}, "system_prompt": "Old.", "verdict": "Better."}
    doubts = [{"kind": "a", "text": "It overfits."}, {"kind": "b", "text": "It forgot."}]
    for stage in (
        {"method": "DPO", "verdict": "Mixed. It overfits.", "doubts": doubts},
        {"method": "GRPO", "system_prompt": "Use\n```\nblocks.", "chat_template_kwargs": {"think": False}},
    ):
        record = add_history(stage, State(step=0, consumed_tokens=0, model={}, extra={"tuning": record}))
    card = huggingface_hub.ModelCard(build_card("", "", {}, Tuning.from_record(record)).decode())
    assert card.data.base_model == "team/small"
    assert "SFT, then DPO, then GRPO; any stages before these were not recorded" in card.text
    for text in ("Better.", "It overfits.", "It forgot."):
        assert card.text.count(text) == 1
    assert not any(text in card.text for text in ("Old.", "blocks", "think"))

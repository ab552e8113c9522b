"""Models with the options of published ones keep their logits, their family and their router losses."""

import json
from dataclasses import asdict, replace

import peft
import pytest
import safetensors.torch
import torch
import transformers
from rounding import rounding_limit
from tools.lib.published_configs import (
    build_config,
    build_model,
    list_published,
    read_published,
    write_published,
)
from tools.lib.tasks import new_task, port

from tokenmill.alignment.adapters import LoraConfig, write_adapter
from tokenmill.config.values import plain
from tokenmill.errors import FormatError
from tokenmill.models.continued import continued_model, describe_changes
from tokenmill.models.experts import Experts
from tokenmill.models.huggingface.convert import HfModel, hf_files
from tokenmill.models.huggingface.families import family_of, read_config, write_config
from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.router_losses import convert_router_loss, describe_unbalanced
from tokenmill.models.huggingface.variants import TEXT_TYPES, decoder_config
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.training.checkpointing.checkpointer import RunIdentity

VOCAB_SIZE = 61
MODEL_ROUNDING = rounding_limit(1000, size=4)
"""Of a logit or a gradient in float32: some thirty sums of thirty terms lead to it."""
IDS = torch.randint(1, VOCAB_SIZE, (2, 40), generator=torch.Generator().manual_seed(1))


def find_decoder_type(name):
    return decoder_config(read_published(name, VOCAB_SIZE), where=name)["model_type"]


NATIVE = [name for name in list_published() if find_decoder_type(name) in FAMILIES]


def read_sizes(name, **changes):
    content = decoder_config(read_published(name, VOCAB_SIZE), where=name)
    return read_config({**content, **changes}, where=name)[0]


def test_null_sliding_window_imports_as_the_family_default_unless_no_layer_uses_it():
    default = transformers.Gemma3TextConfig().sliding_window
    assert read_sizes("gemma3", sliding_window=None, layer_types=None).sliding_window == default
    layer_types = ["full_attention"] * read_sizes("gemma3").num_layers
    assert read_sizes("gemma3", sliding_window=None, layer_types=layer_types).sliding_window == 0


def load(folder):
    found = HfModel(str(folder))
    return Transformer.from_tensors(found.config, dict(found.tensors())).eval()


def export(model, folder):
    """Return the model that transformers loads from an export; no tensor may be missing or unused."""
    folder.mkdir()
    for name, data in hf_files(
        model.config, model.state_dict().__getitem__, seq_len=256, dtype=torch.float32
    ):
        (folder / name).write_bytes(data)
    loaded, faults = transformers.AutoModelForCausalLM.from_pretrained(
        folder, attn_implementation="eager", output_loading_info=True
    )
    assert not any(faults.values())
    return loaded


@torch.no_grad()
def assert_same_logits(ours, theirs):
    wanted = theirs(input_ids=IDS, use_cache=False).logits
    assert wanted.std() > 0.03
    assert (ours.logits(ours(IDS)) - wanted).abs().max() < MODEL_ROUNDING


def test_every_model_family_has_a_published_config_fixture():
    covered = {name.partition("-")[0] for name in NATIVE} | set(map(find_decoder_type, NATIVE))
    assert covered >= {*FAMILIES, *TEXT_TYPES}, "add one to tools/lib/published_configs.yaml"


@pytest.mark.parametrize("name", NATIVE)
def test_import_and_export_keep_the_logits_and_the_family(name, tmp_path):
    theirs = write_published(name, tmp_path / "theirs", VOCAB_SIZE)
    ours = load(tmp_path / "theirs")
    assert_same_logits(ours, theirs)
    again = export(ours, tmp_path / "ours")
    assert again.config.model_type == ours.config.model_type == find_decoder_type(name)
    assert_same_logits(ours, again)
    with torch.no_grad():  # the export has no dropout, although that may be the default of its family
        assert torch.equal(again.train()(input_ids=IDS).logits, again(input_ids=IDS).logits)


@pytest.mark.parametrize("name", [name for name in list_published() if name not in NATIVE])
def test_config_fixtures_of_non_native_families_run_in_transformers(name):
    """Runs only transformers, so that a failure of a test that uses these configs is not theirs."""
    with torch.no_grad():
        assert build_model(build_config(name, VOCAB_SIZE))(input_ids=IDS).logits.isfinite().all()


@pytest.mark.parametrize(
    ("name", "changes", "family"),
    [
        ("phi3", {"rope_theta": 1e6}, "phi3"),
        ("phi3", {"rope_scaling": "linear", "rope_factor": 2.0}, "llama"),  # Phi-3 has no such scaling
        ("phi3", {"model_type": ""}, "llama"),
        ("phi3", {"model_type": "of_a_later_release"}, "llama"),
        ("phi3-window", {"model_type": ""}, "mistral"),
        ("granite", {"attention_scale": 0.0}, "granite"),
        ("olmo3", {"sliding_window": 0, "full_layers": (), "window_rope_theta": 0.0}, "olmo2"),
        ("glm4_moe_lite", {"model_type": ""}, "deepseek_v3"),
    ],
)
def test_modified_model_exports_in_its_original_family_as_long_as_that_can_express_it(
    name, changes, family, tmp_path
):
    write_published(name, tmp_path / "theirs", VOCAB_SIZE)
    found = HfModel(str(tmp_path / "theirs"))
    assert family_of(found.config) == find_decoder_type(name)
    changed = continued_model(found.config, found.seq_len, {"model_changes": changes})
    ours = Transformer.from_tensors(changed, dict(found.tensors()))
    again = export(ours, tmp_path / "ours")
    assert again.config.model_type == family
    assert_same_logits(ours, again)


@pytest.mark.parametrize(
    "name",
    ["phi3", "gemma3", "qwen2_5_vl", "qwen3_vl", "glm4_moe", "glm4_moe_lite", "minimax_m2", "seed_oss"],
)
def test_peft_loads_an_exported_lora_adapter_with_matching_logits(name, tmp_path):
    theirs = write_published(name, tmp_path / "theirs", VOCAB_SIZE)
    found = HfModel(str(tmp_path / "theirs"))
    weights, factors = dict(found.tensors()), {}
    generator = torch.Generator().manual_seed(0)
    for key, weight in weights.items():
        if ".attention." in key and weight.ndim == 2:
            factor_a = 0.2 * torch.randn(2, weight.shape[1], generator=generator)
            factor_b = 0.2 * torch.randn(len(weight), 2, generator=generator)
            layer = key.removesuffix(".weight")
            factors |= {f"{layer}.lora_a": factor_a, f"{layer}.lora_b": factor_b}
            weights[key] = weight + factor_b @ factor_a
    task = new_task(tmp_path)
    write_adapter(task, found.config, factors, LoraConfig(rank=2, alpha=2), is_multimodal=found.is_multimodal)
    folder = next(iter(port(task, "adapter"))).parent
    adapted = peft.PeftModel.from_pretrained(theirs, folder)
    assert_same_logits(Transformer.from_tensors(found.config, weights), adapted)


def test_glm_import_skips_the_multi_token_prediction_layer(tmp_path):
    theirs = write_published("glm4_moe", tmp_path, VOCAB_SIZE)
    tensors = safetensors.torch.load_file(tmp_path / "model.safetensors")
    tensors["model.layers.2.eh_proj.weight"] = torch.zeros(32, 64)
    safetensors.torch.save_file(tensors, tmp_path / "model.safetensors")
    assert_same_logits(load(tmp_path), theirs)


def test_import_handles_optional_partial_rotary_factor_and_mlp_layer_types():
    assert read_sizes("minimax_m2", partial_rotary_factor=None).rope_dim == 8
    assert read_sizes("glm4_moe_lite", mlp_layer_types=["sparse", "sparse"]).num_dense_layers == 0
    with pytest.raises(FormatError, match=r"dense blocks after[\s\S]*mlp_layer_types"):
        read_sizes("glm4_moe_lite", mlp_layer_types=["sparse", "dense"])


def test_model_config_imported_by_an_earlier_release_equals_the_current_one():
    sizes = read_sizes("mixtral")
    earlier = replace(sizes, model_type="", experts=replace(sizes.experts, published_losses=None))
    assert (earlier, hash(earlier)) == (sizes, hash(sizes))
    assert not describe_changes(earlier, sizes)
    assert not {"model_type", "published_losses"} & {*plain(earlier), *plain(earlier.experts)}
    identity = RunIdentity(model=plain(sizes), config={}, tokenizer_sha256="a")
    state = State(step=1, consumed_tokens=1, model=plain(earlier), extra={"tokenizer_sha256": "a"})
    assert not identity.differences(state, with_config=False)


def test_published_router_aux_loss_is_applied_unless_turned_off_and_is_exported():
    stored = TransformerConfig(**json.loads(json.dumps(asdict(read_sizes("mixtral")))))
    unbalanced = continued_model(stored, 256, {"model_changes": {"experts": {"balance_loss": 0}}})
    assert "neither a balance loss nor a bias" in describe_unbalanced(unbalanced)[0]
    balanced = continued_model(stored, 256, {})
    assert balanced.experts.balance_loss == 0.02
    assert not describe_unbalanced(balanced)
    assert write_config(balanced, seq_len=256, dtype="float32")["router_aux_loss_coef"] == 0.02


@pytest.mark.parametrize(
    ("name", "keys", "fix"),
    [
        ("deepseek_v3", {}, "{bias_rate: 0.001}"),
        ("deepseek_v3", {"aux_loss_alpha": 0.0001}, "{balance_loss: 0.0001}"),
        ("mixtral", {"router_aux_loss_coef": 0}, "{balance_loss: 0.01}"),
        ("qwen3_moe", {"router_z_loss_coef": 2e-5}, "{balance_loss: 0.001, z_loss: 0.00001}"),
    ],
)
def test_warning_about_unbalanced_experts_suggests_the_matching_option(name, keys, fix):
    [warning] = describe_unbalanced(read_sizes(name, **keys))
    assert f"model_changes: {{experts: {fix}}}" in warning


def test_dense_and_load_balanced_models_get_no_expert_balance_warning():
    assert not describe_unbalanced(read_sizes("llama"))
    assert not describe_unbalanced(preset("qwen3-30b-a3b", VOCAB_SIZE))
    sizes = read_sizes("deepseek_v3")
    assert not describe_unbalanced(replace(sizes, experts=replace(sizes.experts, bias_rate=0.001)))


def test_converted_router_aux_loss_has_the_same_gradient_as_in_transformers(tmp_path):
    config = build_config("mixtral", VOCAB_SIZE)
    config.num_hidden_layers = 1
    theirs = build_model(config)
    theirs.save_pretrained(tmp_path)
    (config.router_aux_loss_coef * theirs(IDS[:1], output_router_logits=True).aux_loss).backward()
    wanted = theirs.model.layers[0].mlp.gate.weight.grad

    found = HfModel(str(tmp_path))
    option, value = convert_router_loss("router_aux_loss_coef", config.router_aux_loss_coef, found.config)
    sizes = continued_model(found.config, 256, {"model_changes": {"experts": {option: value}}})
    ours = Transformer.from_tensors(sizes, dict(found.tensors()))
    [experts] = [module for module in ours.modules() if isinstance(module, Experts)]
    experts.loss_scale.value = 1 / IDS.shape[1]
    (0 * ours(IDS[:1]).sum()).backward()
    assert (experts.router.weight.grad - wanted).abs().max() < MODEL_ROUNDING * wanted.abs().max()

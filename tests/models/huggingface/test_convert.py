"""Tests of importing and exporting Hugging Face folders: equal logits, and lossless round trips."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
import transformers
from packaging.version import Version
from rounding import rounding_limit
from tools.compare.pretrained.families_peer import offset_in_qwen3_5

from tokenmill.errors import FormatError, InputError
from tokenmill.models.huggingface.convert import HfModel, hf_files
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.training.checkpointing.importing import import_model

MODEL_ROUNDING = rounding_limit(1000, size=4)
"""Of a logit or a gradient in float32: some thirty sums of thirty terms lead to it."""
SIZES: dict[str, Any] = {
    "vocab_size": 61,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
    "attn_implementation": "eager",
}
EXPERTS = {"num_local_experts": 4, "num_experts_per_tok": 2, "rms_norm_eps": 1e-5}
QWEN3_MOE = {"head_dim": 8, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
GRANITE = {
    "embedding_multiplier": 12.0,
    "attention_multiplier": 0.2,
    "residual_multiplier": 0.22,
    "logits_scaling": 3.0,
}
GPT_OSS = {
    "head_dim": 8,
    "num_local_experts": 4,
    "num_experts_per_tok": 2,
    "sliding_window": 8,
    "rope_parameters": {"rope_type": "default", "rope_theta": 500.0},
}
DEEPSEEK = {
    "num_key_value_heads": 4,
    "kv_lora_rank": 12,
    "q_lora_rank": 10,
    "qk_rope_head_dim": 4,
    "qk_nope_head_dim": 6,
    "v_head_dim": 8,
    "n_routed_experts": 8,
    "num_experts_per_tok": 3,
    "n_group": 4,
    "topk_group": 2,
    "moe_intermediate_size": 16,
    "first_k_dense_replace": 1,
}
QWEN3_5 = {
    "head_dim": 16,
    "layer_types": ["linear_attention", "full_attention", "linear_attention"],
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 6,
    "linear_value_head_dim": 8,
}
MAMBA: dict[str, Any] = {
    "vocab_size": 61,
    "hidden_size": 32,
    "num_hidden_layers": 3,
    "num_heads": 8,
    "head_dim": 8,
    "state_size": 16,
    "n_groups": 1,
    "max_position_embeddings": 256,
}
KINDS = ["sliding_attention", "sliding_attention", "full_attention"]
LLAMA3 = {
    "rope_type": "llama3",
    "rope_theta": 500.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 32,
}
YARN = {"rope_type": "yarn", "rope_theta": 500.0, "factor": 4.0, "original_max_position_embeddings": 64}
LONGROPE = {
    "rope_type": "longrope",
    "rope_theta": 500.0,
    "short_factor": [1.0, 1.25],
    "long_factor": [1.5, 6.0],
}
GEMMA4 = {
    "head_dim": 8,
    "global_head_dim": 16,
    "sliding_window": 8,
    "layer_types": KINDS,
    "final_logit_softcapping": 3.0,
    "hidden_size_per_layer_input": 0,
}
GEMMA4_SMALL = {
    **GEMMA4,
    "num_hidden_layers": 6,
    "layer_types": KINDS * 2,
    "num_kv_shared_layers": 3,
    "use_double_wide_mlp": True,
    "hidden_size_per_layer_input": 6,
    "vocab_size_per_layer_input": 61,
}
GEMMA4_LARGE = {**GEMMA4, "attention_k_eq_v": True, "num_global_key_value_heads": 1}
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("Llama", {}),
    "ministral 3": (
        "Ministral3",
        {
            "head_dim": 8,
            "rope_parameters": {
                "rope_type": "yarn",
                "rope_theta": 500.0,
                "factor": 32.0,
                "original_max_position_embeddings": 8,
                "mscale": 1.0,
                "mscale_all_dim": 1.0,
                "llama_4_scaling_beta": 0.1,
            },
        },
    ),
    "llama tied": ("Llama", {"tie_word_embeddings": True, "rms_norm_eps": 1e-5}),
    "llama with biases": ("Llama", {"attention_bias": True, "mlp_bias": True}),
    "llama with wide heads": ("Llama", {"head_dim": 12}),
    "llama 3": ("Llama", {"rope_parameters": LLAMA3}),
    "llama linear": (
        "Llama",
        {"rope_parameters": {"rope_type": "linear", "rope_theta": 1e4, "factor": 3.0}},
    ),
    "llama yarn": ("Llama", {"rope_parameters": YARN}),
    "llama yarn by mscale": (
        "Llama",
        {"rope_parameters": {**YARN, "mscale": 0.7, "mscale_all_dim": 1.3, "truncate": False}},
    ),
    "qwen2": ("Qwen2", {"tie_word_embeddings": True}),
    "mistral": ("Mistral", {"sliding_window": 16}),
    "mistral without a window": ("Mistral", {"sliding_window": None}),
    "mixtral": ("Mixtral", EXPERTS),
    "mixtral tied, with a window": (
        "Mixtral",
        {**EXPERTS, "num_experts_per_tok": 3, "sliding_window": 16, "tie_word_embeddings": True},
    ),
    "qwen2 with a window in some layers": (
        "Qwen2",
        {"use_sliding_window": True, "sliding_window": 8, "max_window_layers": 1},
    ),
    "qwen3": ("Qwen3", {"head_dim": 12, "tie_word_embeddings": True}),
    "qwen3 with biases and a window in one layer": (
        "Qwen3",
        {
            "head_dim": 8,
            "attention_bias": True,
            "use_sliding_window": True,
            "sliding_window": 8,
            "layer_types": ["full_attention", "sliding_attention", "full_attention"],
        },
    ),
    "qwen3_moe": ("Qwen3Moe", {**QWEN3_MOE, "norm_topk_prob": True}),
    "qwen3_moe with a dense layer": ("Qwen3Moe", {**QWEN3_MOE, "mlp_only_layers": [0]}),
    "smollm3": ("SmolLM3", {"no_rope_layer_interval": 2}),
    "smollm3 with a window and biases": (
        "SmolLM3",
        {
            "no_rope_layers": [1, 0, 0],
            "use_sliding_window": True,
            "sliding_window": 8,
            "attention_bias": True,
            "mlp_bias": True,
            "tie_word_embeddings": False,
        },
    ),
    "granite": ("Granite", GRANITE),
    "granite tied, with biases": (
        "Granite",
        {**GRANITE, "tie_word_embeddings": True, "attention_bias": True, "mlp_bias": True},
    ),
    "olmo2": ("Olmo2", {}),
    "olmo2 tied, with biases": ("Olmo2", {"tie_word_embeddings": True, "attention_bias": True}),
    "olmo3": ("Olmo3", {"sliding_window": 8, "layer_types": KINDS}),
    "olmo3 stretched": (
        "Olmo3",
        {
            "sliding_window": 8,
            "layer_types": KINDS,
            "rope_parameters": {
                "full_attention": YARN,
                "sliding_attention": {"rope_type": "default", "rope_theta": 500.0},
            },
        },
    ),
    "phi3": ("Phi3", {"partial_rotary_factor": 0.5, "sliding_window": 8}),
    "phi3 within the original length": (
        "Phi3",
        {
            "partial_rotary_factor": 0.5,
            "original_max_position_embeddings": 40,
            "rope_parameters": LONGROPE,
            "tie_word_embeddings": True,
        },
    ),
    "phi3 beyond it": (
        "Phi3",
        {
            "original_max_position_embeddings": 39,
            "rope_parameters": {**LONGROPE, "short_factor": [1.0] * 4, "long_factor": [1.0, 2.0, 3.0, 9.0]},
        },
    ),
    "glm4": ("Glm4", {"head_dim": 8}),
    "glm4 that rotates whole heads, without biases": (
        "Glm4",
        {"head_dim": 12, "partial_rotary_factor": 1.0, "attention_bias": False, "tie_word_embeddings": True},
    ),
    "gemma3": (
        "Gemma3",
        {"head_dim": 8, "query_pre_attn_scalar": 8, "sliding_window": 8, "layer_types": KINDS},
    ),
    "gemma3 stretched, with other scores": (
        "Gemma3",
        {
            "head_dim": 12,
            "query_pre_attn_scalar": 7,
            "sliding_window": 8,
            "sliding_window_pattern": 2,
            "attention_bias": True,
            "tie_word_embeddings": False,
            "rope_parameters": {
                "full_attention": {"rope_type": "linear", "factor": 8.0, "rope_theta": 500.0},
                "sliding_attention": {"rope_type": "default", "rope_theta": 20.0},
            },
        },
    ),
    "gemma2": ("Gemma2", {"head_dim": 8, "query_pre_attn_scalar": 8, "sliding_window": 8}),
    "gemma2 without caps, with other scores": (
        "Gemma2",
        {
            "head_dim": 12,
            "query_pre_attn_scalar": 7,
            "attn_logit_softcapping": None,
            "final_logit_softcapping": None,
            "layer_types": KINDS,
            "sliding_window": 8,
        },
    ),
    "gpt_oss": ("GptOss", GPT_OSS),
    "gpt_oss with yarn": ("GptOss", {**GPT_OSS, "rope_parameters": {**YARN, "truncate": False}}),
    "deepseek_v3": ("DeepseekV3", DEEPSEEK),
    "deepseek_v3 with yarn and plain queries": (
        "DeepseekV3",
        {
            **DEEPSEEK,
            "q_lora_rank": None,
            "n_shared_experts": 2,
            "first_k_dense_replace": 0,
            "rope_parameters": {**YARN, "mscale": 1.0, "mscale_all_dim": 1.0},
        },
    ),
    "gemma4 with per-layer embeddings and shared keys": ("Gemma4", GEMMA4_SMALL),
    "gemma4 with keys as values and experts": (
        "Gemma4",
        {
            **GEMMA4_LARGE,
            "enable_moe_block": True,
            "num_experts": 4,
            "top_k_experts": 2,
            "moe_intermediate_size": 12,
        },
    ),
    "gemma4 unified": ("Gemma4Unified", GEMMA4_LARGE),
    "gpt2": ("GPT2", {}),
    "gpt2 untied, narrow": (
        "GPT2",
        {"n_inner": 40, "tie_word_embeddings": False, "activation_function": "gelu"},
    ),
    "gpt_neox": ("GPTNeoX", {}),
    "gpt_neox sequential, that rotates half": (
        "GPTNeoX",
        {
            "use_parallel_residual": False,
            "attention_bias": False,
            "rotary_pct": 0.5,
            "rotary_emb_base": 500,
            "hidden_act": "gelu_new",
        },
    ),
    "qwen3_5 tied, with yarn": (
        "Qwen3_5",
        {
            **QWEN3_5,
            "tie_word_embeddings": True,
            "rope_parameters": {**YARN, "partial_rotary_factor": 0.5, "mrope_section": [2, 1, 1]},
        },
    ),
    "qwen3_5_moe": ("Qwen3_5Moe", {**QWEN3_MOE, **QWEN3_5, "shared_expert_intermediate_size": 24}),
    "mamba2": ("Mamba2", {}),
    "mamba2 tied, in groups": (
        "Mamba2",
        {"tie_word_embeddings": True, "n_groups": 4, "expand": 1, "num_heads": 4, "conv_kernel": 3},
    ),
}

CONFIGS = {
    "Qwen3_5": "Qwen3_5Text",
    "Qwen3_5Moe": "Qwen3_5MoeText",
    "Gemma3": "Gemma3Text",
    "Gemma4": "Gemma4Text",
    "Gemma4Unified": "Gemma4UnifiedText",
}
PLAIN = TransformerConfig(
    vocab_size=61,
    hidden_size=32,
    num_layers=1,
    num_heads=4,
    num_kv_heads=2,
    head_dim=8,
    intermediate_size=48,
)
SMALL_EXPERTS = ExpertsConfig(num_experts=4, num_active=2, intermediate_size=8)


def their_model(case: str) -> Any:
    changed_cases = ("olmo3", "gemma4 unified", "gemma4 with per-layer", "qwen3_5", "mamba2 tied, in groups")
    if case.startswith(changed_cases) and Version(transformers.__version__) < Version("5.23"):
        pytest.skip("this transformers lacks the model, or computes or saves it otherwise than later ones")
    family, options = CASES[case]
    sizes = MAMBA if family == "Mamba2" else SIZES
    ends = {f"{name}_token_id": None for name in ("pad", "bos", "eos")}  # some are beyond the vocabulary
    config = getattr(transformers, f"{CONFIGS.get(family, family)}Config")(**{**sizes, **ends, **options})
    torch.manual_seed(sum(case.encode()))
    model = transformers.AutoModelForCausalLM.from_config(
        config, attn_implementation=config._attn_implementation
    ).eval()
    for name, parameter in model.named_parameters():
        if name.endswith(
            ("bias", "norm.weight", "norm_f.weight", ".D")
        ):  # else zeros and ones hide a mistake
            torch.nn.init.uniform_(parameter, 0.5, 1.5)
        else:
            torch.nn.init.normal_(parameter, std=0.1)
        if family.startswith("Qwen3_5"):
            parameter.data += offset_in_qwen3_5(name)
    for block in model.model.layers if family.startswith("Gemma4") else ():
        block.layer_scalar.uniform_(0.5, 1.5)
        block.self_attn.q_norm.weight.data /= 4  # in the place of 1 / √D: large scores amplify rounding
    for name, buffer in model.named_buffers():
        if name.endswith("correction_bias"):
            torch.nn.init.uniform_(buffer, -0.1, 0.1)
    return model


def read(folder: Path) -> tuple[HfModel, Transformer]:
    found = HfModel(str(folder))
    return found, Transformer.from_tensors(found.config, dict(found.tensors()))


def write(folder: Path, model: Transformer, **options: Any) -> None:
    folder.mkdir()
    options = {"seq_len": 256, "dtype": torch.float32, **options}
    for name, data in hf_files(model.config, model.state_dict().__getitem__, **options):
        (folder / name).write_bytes(data)


QUICK_CASES = ("llama 3", "llama yarn", "qwen3", "mistral", "mixtral", "gemma2", "gpt2", "deepseek_v3")


@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=[] if case in QUICK_CASES else [pytest.mark.not_quick]) for case in CASES],
)
def test_hugging_face_import_matches_transformers_logits_and_export_round_trips(
    case: str, tmp_path: Path
) -> None:
    theirs = their_model(case)
    theirs.save_pretrained(tmp_path / "theirs")
    found, ours = read(tmp_path / "theirs")
    assert found.seq_len == 256
    ids = torch.randint(61, (2, 40), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        wanted = theirs(ids).logits
        got = ours.logits(ours(ids))
    assert wanted.std() > 0.1
    assert (got - wanted).abs().max() < MODEL_ROUNDING

    assert all(value.device.type == "cpu" for value in ours.buffers())
    write(tmp_path / "ours", ours)
    again, back = read(tmp_path / "ours")
    assert again.config == found.config
    for name, parameter in back.named_parameters():
        assert torch.equal(parameter, ours.get_parameter(name)), name
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "ours", attn_implementation="eager")
    with torch.no_grad():
        assert torch.equal(loaded.train(mode=False)(ids).logits, wanted)


@pytest.mark.not_quick
@pytest.mark.parametrize("case", CASES)
def test_imported_hugging_face_model_has_the_same_gradients_as_transformers(
    case: str, tmp_path: Path
) -> None:
    theirs = their_model(case)
    theirs.save_pretrained(tmp_path / "theirs")
    _, ours = read(tmp_path / "theirs")
    ids = torch.randint(61, (2, 41), generator=torch.Generator().manual_seed(1))
    inputs, labels = ids[:, :-1], ids[:, 1:]
    torch.autograd.backward(ours.loss(ours(inputs), labels) / labels.numel())
    scores = theirs(inputs, use_cache=False).logits.flatten(0, 1)
    torch.autograd.backward(torch.nn.functional.cross_entropy(scores, labels.flatten()))
    for parameter in (*ours.parameters(), *theirs.parameters()):
        assert parameter.grad is not None
        parameter.data = parameter.grad
    write(tmp_path / "ours", ours)
    theirs.save_pretrained(tmp_path / "gradients")
    got, want = (
        safetensors.torch.load((tmp_path / name / "model.safetensors").read_bytes())
        for name in ("ours", "gradients")
    )
    assert set(got) == set(want)
    for name, value in want.items():
        assert (got[name] - value).abs().max() < MODEL_ROUNDING * max(1, value.abs().max()), name


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("case", "implementation"),
    [*((case, "auto") for case in CASES), ("llama", "transformers"), ("mixtral", "transformers")],
)
def test_temporary_import_reads_the_same_weights_from_the_original_files(
    case: str, implementation: str, tmp_path: Path
) -> None:
    their_model(case).save_pretrained(tmp_path)
    pieces = [
        Piece(url=str(path), name=path.name, file_index=0, start=0, end=0, num_bytes=0)
        for path in tmp_path.iterdir()
    ]
    opened, _ = import_model(pieces, str(tmp_path / "imported"), None, implementation, is_temporary=True)
    for name, value in HfModel(str(tmp_path), implementation).tensors():
        assert torch.equal(opened.read(f"model.{name}"), value), name
        offset = tuple(size // 2 for size in value.shape)
        corner = value[tuple(slice(first, None) for first in offset)]
        assert torch.equal(opened.read(f"model.{name}", offset=offset), corner), name
    copied = safetensors.torch.load_file(tmp_path / "imported/shard-00000.safetensors")
    if implementation == "auto":
        assert all(value.ndim < 2 or ".attention." in name for name, value in copied.items())


def test_hugging_face_export_shards_large_models_over_several_files(tmp_path: Path) -> None:
    theirs = their_model("llama tied")
    theirs.save_pretrained(tmp_path / "theirs")
    _, ours = read(tmp_path / "theirs")
    write(tmp_path / "ours", ours, file_bytes=20_000)
    names = sorted(path.name for path in (tmp_path / "ours").iterdir())
    assert len(names) > 4
    assert names[1] == "model-00001-of-" + f"{len(names) - 2:05d}.safetensors"
    index = json.loads((tmp_path / "ours" / "model.safetensors.index.json").read_bytes())
    assert index["metadata"]["total_size"] == 4 * sum(value.numel() for value in ours.parameters())
    _, back = read(tmp_path / "ours")
    assert all(torch.equal(value, ours.get_parameter(name)) for name, value in back.named_parameters())
    assert transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "ours") is not None


def test_hugging_face_export_supports_bfloat16_and_rejects_int8(tmp_path: Path) -> None:
    their_model("llama").save_pretrained(tmp_path / "theirs")
    _, ours = read(tmp_path / "theirs")
    write(tmp_path / "ours", ours, dtype=torch.bfloat16)
    assert json.loads((tmp_path / "ours" / "config.json").read_bytes())["dtype"] == "bfloat16"
    for name, value in HfModel(str(tmp_path / "ours")).tensors():
        assert torch.equal(value, ours.get_parameter(name).bfloat16()), name
    with pytest.raises(FormatError, match=r"unsupported export dtype(.|\n)*got: torch\.int8"):
        next(hf_files(ours.config, lambda name: torch.zeros(1), seq_len=8, dtype=torch.int8))


def changed(folder: Path, **values: Any) -> None:
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_bytes()) | values))


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            {"model_type": "llama99"},
            r"unknown family(.|\n)*docs/reference/models\.md(.|\n)*got: llama99",
        ),
        (
            {"hidden_act": "gelu"},
            r"unsupported(.|\n)*config\.json, hidden_act\n  expected: silu\n  got: gelu",
        ),
        ({"rope_parameters": {"rope_type": "longrope"}}, r"unsupported(.|\n)*got: longrope"),
        ({"num_hidden_layers": 4}, r"lacks tensors(.|\n)*model\.layers\.3(.|\n)*and 6 more"),
        ({"num_hidden_layers": 2}, r"has unexpected tensors(.|\n)*model\.layers\.2"),
        ({"intermediate_size": 40}, r"shape does not match(.|\n)*expected: \(40, 32\)\n  got: \(48, 32\)"),
    ],
)
def test_llama_import_rejects_a_config_that_is_unsupported_or_mismatches_the_weights(
    tmp_path: Path, values: dict[str, Any], message: str
) -> None:
    their_model("llama").save_pretrained(tmp_path)
    changed(tmp_path, **values)
    with pytest.raises(FormatError, match=message):
        read(tmp_path)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("case", "values", "message"),
    [
        ("mamba2", {"time_step_limit": [0.0, 0.5]}, r"time step limits(.|\n)*time_step_limit(.|\n)*0\.5"),
        ("gemma3", {"hidden_activation": "relu"}, r"unsupported(.|\n)*hidden_act(.|\n)*got: relu"),
        ("gemma3", {"layer_types": KINDS[:2]}, r"layer_types(.|\n)*each of the 3 blocks"),
        ("llama", {"rope_parameters": {"mrope_section": [1]}}, r"unsupported(.|\n)*mrope_section"),
        ("llama", {"partial_rotary_factor": 0.5}, r"unsupported(.|\n)*partial_rotary_factor"),
        ("gpt2", {"activation_function": "relu"}, r"activation_function(.|\n)*gelu_new(.|\n)*got: relu"),
        ("gpt2", {"scale_attn_by_inverse_layer_idx": True}, r"unsupported(.|\n)*inverse_layer_idx"),
        ("qwen3_5_moe", {"layer_types": ["mamba"] * 3}, r"or linear_attention .* 3 blocks\n.*got: mamba"),
        ("qwen3_5_moe", {"attn_output_gate": False}, r"unsupported(.|\n)*attn_output_gate"),
        ("gemma4 unified", {"use_bidirectional_attention": "all"}, r"unsupported(.|\n)*bidirectional"),
        (
            "gemma4 unified",
            {"per_layer_config": {"0": {"head_dim": 4}}},
            r"per-block options(.|\n)*per_layer_config, 0",
        ),
        ("mamba2", {"use_bias": True}, r"unsupported(.|\n)*use_bias"),
        ("mamba2", {"num_heads": 4}, r"shape does not match"),
        ("mixtral", {"num_local_experts": 5}, r"lacks tensors(.|\n)*experts\.4\.w1(.|\n)*and 6 more"),
    ],
)
def test_non_llama_import_rejects_a_config_that_is_unsupported_or_mismatches_the_weights(
    tmp_path: Path, case: str, values: dict[str, Any], message: str
) -> None:
    their_model(case).save_pretrained(tmp_path)
    changed(tmp_path, **values)
    with pytest.raises(FormatError, match=message):
        read(tmp_path)


def test_gpt2_import_accepts_unprefixed_tensor_names_and_stored_attention_masks(tmp_path: Path) -> None:
    their_model("gpt2").save_pretrained(tmp_path)
    want = {name: value.clone() for name, value in HfModel(str(tmp_path)).tensors()}
    stored = safetensors.torch.load((tmp_path / "model.safetensors").read_bytes())
    bare = {name.removeprefix("transformer."): value for name, value in stored.items()}
    safetensors.torch.save_file(bare | {"h.0.attn.bias": torch.ones(4, 4)}, tmp_path / "model.safetensors")
    torch.testing.assert_close(dict(HfModel(str(tmp_path)).tensors()), want, rtol=0, atol=0)


@pytest.mark.not_quick
def test_gemma4_import_skips_vision_and_audio_encoders_and_unused_key_weights(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    decoder = their_model("gemma4 with per-layer embeddings and shared keys")
    decoder.save_pretrained(tmp_path / "text")
    small = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    vision = {**small, "num_key_value_heads": 2, "intermediate_size": 8, "position_embedding_size": 4}
    config = transformers.Gemma4Config(text_config=decoder.config, vision_config=vision, audio_config=small)
    whole = transformers.Gemma4ForConditionalGeneration(config)
    whole.model.language_model.load_state_dict(decoder.model.state_dict())
    whole.model.language_model.layers[5].self_attn.k_proj = torch.nn.Linear(32, 32, bias=False)
    whole.save_pretrained(tmp_path)
    text_config = json.loads((tmp_path / "config.json").read_bytes())["text_config"]
    del text_config["per_layer_config"]
    changed(tmp_path, text_config={**text_config, "global_head_dim": 16, "num_global_key_value_heads": None})
    got, want = HfModel(str(tmp_path)), HfModel(str(tmp_path / "text"))
    assert got.config == want.config
    torch.testing.assert_close(dict(got.tensors()), dict(want.tensors()), rtol=0, atol=0)
    assert "without the vision encoder and the audio encoder" in caplog.text


def test_import_of_a_quantized_model_skips_extra_biases_only_if_they_are_zero(tmp_path):
    tmp_path /= "model"
    write(tmp_path, Transformer(preset("test", 96)))
    wanted = {name: value.clone() for name, value in HfModel(str(tmp_path)).tensors()}  # the file is mapped
    changed(tmp_path, quantization_config={"quant_method": "gptq", "bits": 4})
    path = tmp_path / "model.safetensors"
    tensors = safetensors.torch.load(path.read_bytes())
    name = "model.layers.0.mlp.down_proj.bias"
    path.write_bytes(safetensors.torch.save(tensors | {name: torch.zeros(32)}))
    torch.testing.assert_close(dict(HfModel(str(tmp_path)).tensors()), wanted, rtol=0, atol=0)
    path.write_bytes(safetensors.torch.save(tensors | {name: torch.ones(32)}))
    with pytest.raises(FormatError, match="unexpected tensors"):
        dict(HfModel(str(tmp_path)).tensors())


def test_longrope_is_read_from_the_older_su_config_format(tmp_path: Path) -> None:
    their_model("phi3 beyond it").save_pretrained(tmp_path)
    found = HfModel(str(tmp_path)).config
    lists = {"short_factor": list(found.rope_short_factors), "long_factor": list(found.rope_long_factors)}
    rope = {"type": "su", **lists}
    changed(tmp_path, rope_parameters=None, rope_scaling=rope, rope_theta=500.0)
    assert HfModel(str(tmp_path)).config == found
    changed(tmp_path, rope_scaling={**rope, "short_mscale": 1.2, "long_mscale": 1.2})
    assert HfModel(str(tmp_path)).config == replace(found, rope_magnitude=1.2)
    changed(tmp_path, rope_scaling={**rope, "short_mscale": 1.1, "long_mscale": 1.2})
    with pytest.raises(FormatError, match=r"mscale(.|\n)*got: 1\.1, 1\.2"):
        HfModel(str(tmp_path))


def test_mamba2_import_accepts_infinity_in_the_config_and_requires_state_size(tmp_path: Path) -> None:
    their_model("mamba2").save_pretrained(tmp_path)
    changed(tmp_path, time_step_limit=[0.0, float("inf")])
    assert "Infinity]" in (tmp_path / "config.json").read_text().replace("\n", "").replace(" ", "")
    found = HfModel(str(tmp_path))
    content = json.loads((tmp_path / "config.json").read_bytes())
    del content["state_size"], content["max_position_embeddings"]
    assert found.config.mamba == MambaConfig(num_heads=8, head_dim=8, state_size=16)
    (tmp_path / "config.json").write_text(json.dumps(content))
    with pytest.raises(FormatError, match=r"missing a required key(.|\n)*expected: state_size"):
        HfModel(str(tmp_path))


def test_from_tensors_loads_the_router_bias_or_defaults_it_to_zero() -> None:
    experts = replace(SMALL_EXPERTS, bias_rate=0.1)
    config = replace(PLAIN, num_layers=2, num_dense_layers=1, experts=experts)
    tensors = {name: value.detach() for name, value in Transformer(config).named_parameters()}
    bare = Transformer.from_tensors(config, tensors)
    buffers = dict(bare.named_buffers())
    assert {name: value.tolist() for name, value in buffers.items()} == {
        "layers.1.mlp.router.bias": [0.0] * 4,
        "layers.1.mlp.router.losses": [0.0] * 2,
        "layers.1.mlp.counts": [0] * 4,
    }
    bias = torch.tensor([0.1, -0.1, 0.0, 0.2])
    again = Transformer.from_tensors(config, {**tensors, "layers.1.mlp.router.bias": bias})
    assert torch.equal(again.get_buffer("layers.1.mlp.router.bias"), bias)
    with pytest.raises(FormatError, match=r"do not match(.|\n)*layers\.0\.mlp\.router\.bias"):
        Transformer.from_tensors(config, {**tensors, "layers.0.mlp.router.bias": bias})


def test_import_rejects_unsupported_layer_types(tmp_path: Path) -> None:
    their_model("qwen2").save_pretrained(tmp_path)
    kinds = ["full_attention", "sliding_attention", "chunked_attention"]
    changed(tmp_path, use_sliding_window=True, sliding_window=8, layer_types=kinds)
    with pytest.raises(FormatError, match=r"layer_types(.|\n)*got: chunked_attention"):
        HfModel(str(tmp_path))
    changed(tmp_path, layer_types=["full_attention"] * 3)
    assert HfModel(str(tmp_path)).config.sliding_window == 0


def test_import_rejects_dense_layers_after_moe_layers(tmp_path: Path) -> None:
    their_model("qwen3_moe with a dense layer").save_pretrained(tmp_path)
    changed(tmp_path, mlp_only_layers=[1])
    with pytest.raises(FormatError, match=r"dense blocks after MoE blocks(.|\n)*got: \[1\]"):
        HfModel(str(tmp_path))


def test_import_reports_missing_or_damaged_config_and_weight_files(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"config\.json"):
        HfModel(str(tmp_path))
    their_model("llama").save_pretrained(tmp_path)
    weights = tmp_path / "model.safetensors"
    data = weights.read_bytes()
    weights.write_bytes(data[:1000])
    with pytest.raises(
        FormatError, match=r"weight file is damaged(.|\n)*model\.safetensors(.|\n)*hf download"
    ):
        HfModel(str(tmp_path))
    weights.unlink()
    with pytest.raises(InputError, match=r"has no weight files(.|\n)*model\.safetensors"):
        HfModel(str(tmp_path))
    (tmp_path / "config.json").write_text("{")
    with pytest.raises(FormatError, match=r"invalid JSON(.|\n)*config\.json"):
        HfModel(str(tmp_path))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"output_bias": True, "qk_norm": "head"}, "output_bias True"),
        ({"experts": replace(SMALL_EXPERTS, shared_intermediate_size=8)}, "shared_intermediate_size=8"),
        ({"experts": replace(SMALL_EXPERTS, bias_rate=0.1)}, r"bias_rate=0\.1"),
        ({"mamba": MambaConfig(num_heads=8, head_dim=8)}, "MambaConfig"),
        (
            {"mamba": MambaConfig(num_heads=8, head_dim=8), "intermediate_size": 0, "attention_layers": (0,)},
            r"attention_layers \(0,\)",
        ),
    ],
)
def test_export_rejects_option_combinations_that_no_hugging_face_family_supports(
    options: dict[str, Any], message: str
) -> None:
    config = replace(PLAIN, **options)
    with pytest.raises(FormatError, match=r"no Hugging Face model family(.|\n)*" + message):
        next(hf_files(config, lambda name: torch.zeros(1), seq_len=8, dtype=torch.float32))


def test_export_folds_mup_multipliers_into_the_weights(tmp_path: Path) -> None:
    config = replace(PLAIN, mup_base_hidden_size=8, mup_base_head_dim=2, num_layers=2)
    mixture = replace(config, experts=SMALL_EXPERTS, intermediate_size=8)
    for name, wide in (("dense", config), ("experts", mixture)):
        model = Transformer(wide)
        write(tmp_path / name, model)
        found, back = read(tmp_path / name)
        assert not found.config.mup_base_hidden_size
        ids = torch.arange(40)[None]
        with torch.no_grad():
            wanted, got = (each.logits(each(ids)) for each in (model, back))
        assert wanted.std() > 1e-3
        assert (got - wanted).abs().max() < 1e-6


def test_auxiliary_router_losses_do_not_prevent_hugging_face_export(tmp_path: Path) -> None:
    experts = replace(SMALL_EXPERTS, balance_loss=0.01, z_loss=1e-3)
    write(tmp_path / "ours", Transformer(replace(PLAIN, experts=experts, intermediate_size=8)))
    assert HfModel(str(tmp_path / "ours")).config.experts == SMALL_EXPERTS


def test_import_accepts_a_stored_tied_head_only_if_it_equals_the_embedding(tmp_path: Path) -> None:
    their_model("llama tied").save_pretrained(tmp_path)
    path = tmp_path / "model.safetensors"
    tensors = safetensors.torch.load(path.read_bytes())
    tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"].clone()
    path.write_bytes(safetensors.torch.save(tensors))
    assert "head.weight" not in dict(HfModel(str(tmp_path)).tensors())
    tensors["lm_head.weight"][0, 0] += 1
    path.write_bytes(safetensors.torch.save(tensors))
    with pytest.raises(
        FormatError, match=r"stored output layer differs(.|\n)*lm_head(.|\n)*tie_word_embeddings"
    ):
        dict(HfModel(str(tmp_path)).tensors())


def test_import_ignores_rotary_inv_freq_tensors_of_old_checkpoints(tmp_path: Path) -> None:
    their_model("llama").save_pretrained(tmp_path)
    path = tmp_path / "model.safetensors"
    tensors = safetensors.torch.load(path.read_bytes())
    wanted = {name: value.clone() for name, value in HfModel(str(tmp_path)).tensors()}  # the file is mapped
    tensors["model.layers.0.self_attn.rotary_emb.inv_freq"] = torch.ones(4)
    path.write_bytes(safetensors.torch.save(tensors))
    assert set(dict(HfModel(str(tmp_path)).tensors())) == set(wanted)


def test_mamba2_imports_from_its_original_checkpoint_format(tmp_path: Path) -> None:
    """Names and values as transformers' own conversion script has them."""
    sizes = {"expand": 2, "num_heads": 4, "head_dim": 16, "state_size": 16, "n_groups": 1, "hidden_size": 32}
    config = transformers.Mamba2Config(**{**MAMBA, **sizes, "vocab_size": 64}, tie_word_embeddings=True)
    torch.manual_seed(2)
    theirs = transformers.Mamba2ForCausalLM(config).eval()
    names = {"backbone.embeddings.weight": "backbone.embedding.weight"}
    kept = {names.get(name, name): value for name, value in theirs.state_dict().items()}
    torch.save(kept, tmp_path / "pytorch_model.bin")
    content: dict[str, Any] = {
        "d_model": 32,
        "n_layer": 3,
        "vocab_size": 61,
        "ssm_cfg": {"layer": "Mamba2", "headdim": 16, "d_state": 16},
        "attn_layer_idx": [],
        "pad_vocab_size_multiple": 16,
        "tie_embeddings": True,
        "rms_norm": True,
    }
    (tmp_path / "config.json").write_text(json.dumps(content))
    _, ours = read(tmp_path)
    ids = torch.randint(61, (2, 20), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        assert (ours.logits(ours(ids)) - theirs(ids).logits).abs().max() < 1e-5
    (tmp_path / "config.json").write_text(json.dumps({**content, "attn_layer_idx": [1]}))
    with pytest.raises(FormatError, match=r"not supported[^$]*attn_layer_idx \[1\]"):
        HfModel(str(tmp_path))


@pytest.mark.not_quick
@pytest.mark.parametrize(("case", "is_tied"), [("ministral 3", True), ("mistral", False)])
@torch.no_grad()
def test_mistral3_import_loads_the_text_decoder_with_matching_logits(case, is_tied, tmp_path):
    images = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.Mistral3Config(
        text_config=their_model(case).config, vision_config=images, tie_word_embeddings=is_tied
    )
    theirs = transformers.Mistral3ForConditionalGeneration(config).eval()
    theirs.save_pretrained(tmp_path)
    (_, ours), ids = read(tmp_path), torch.arange(20, 60)[None]
    assert ours.config.tied_embeddings == is_tied
    torch.testing.assert_close(ours.logits(ours(ids)), theirs(ids).logits, rtol=0, atol=1e-6)


@pytest.mark.not_quick
@pytest.mark.parametrize("case", ["qwen3_5 tied, with yarn", "qwen3_5_moe"])
def test_qwen3_5_import_skips_vision_and_mtp_weights_and_matches_transformers(case, tmp_path, caplog):
    """With a vision encoder, a block for multi-token prediction, and stacked experts."""
    text, family = their_model(case), CASES[case][0]
    images = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "patch_size": 2}
    is_tied = text.config.tie_word_embeddings
    config = getattr(transformers, f"{family}Config")(
        text_config=text.config, vision_config=images | {"out_hidden_size": 32}, tie_word_embeddings=is_tied
    )
    theirs = getattr(transformers, f"{family}ForConditionalGeneration")(config).eval()
    theirs.model.language_model.load_state_dict(text.model.state_dict())
    config.save_pretrained(tmp_path)
    tensors = theirs.state_dict() | {"mtp.fc.weight": torch.zeros(32, 64)}
    if is_tied:
        del tensors["lm_head.weight"]
    safetensors.torch.save_file(tensors, tmp_path / "model.safetensors")
    (_, ours), ids = read(tmp_path), torch.arange(80)[None] % 61
    torch.testing.assert_close(ours.logits(ours(ids)), theirs(ids).logits, rtol=0, atol=MODEL_ROUNDING)
    assert "only the text decoder is read, without the vision encoder" in caplog.text
    if not is_tied:
        changed(tmp_path, text_config=text.config.to_dict() | {"num_experts": 3})
        stored = {name: value[:3] if ".mlp.gate." in name else value for name, value in tensors.items()}
        safetensors.torch.save_file(stored, tmp_path / "model.safetensors")
        with pytest.raises(FormatError, match=r"gate_up_proj\n.*expected: 3 matrices"):
            read(tmp_path)

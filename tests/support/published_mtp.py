"""Tiny published models with a block for multi-token prediction (MTP), or a vision encoder, or both."""

import json
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch
import transformers
from packaging.version import Version

NUM_LAYERS = 2
SIZES = {
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
    **dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id")),
}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 16}
ROUTED = {**EXPERTS, "n_routed_experts": 4, "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1}
LATENT = {
    "kv_lora_rank": 16,
    "q_lora_rank": 16,
    "qk_rope_head_dim": 4,
    "qk_nope_head_dim": 8,
    "v_head_dim": 8,
}
QWEN3_5 = {
    "head_dim": 16,
    "linear_num_value_heads": 2,
    "linear_num_key_heads": 2,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 10000.0,
        "partial_rotary_factor": 0.5,
        "mrope_section": [2, 1, 1],
        "mrope_interleaved": True,
    },
}
FAMILIES = {
    "glm": ("Glm4Moe", {**ROUTED, "head_dim": 8}),
    "deepseek": ("DeepseekV3", {**ROUTED, **LATENT, "num_key_value_heads": 4}),
    "qwen": ("Qwen3_5", QWEN3_5),
    "qwen_moe": (
        "Qwen3_5Moe",
        {**QWEN3_5, **EXPERTS, "num_experts": 4, "shared_expert_intermediate_size": 16},
    ),
}
VISION = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "patch_size": 2}
MTP_BLOCK = f"model.layers.{NUM_LAYERS}."


def publish(folder: Path, case: str, tokenizer: Path) -> dict[str, torch.Tensor]:
    """Write a model in bfloat16 with a copy of the file ``tokenizer``, and return its untrained tensors.

    transformers saves a model with one more block, which then becomes the MTP block.
    """
    _require_recent_transformers()
    vocab_size = len(transformers.PreTrainedTokenizerFast(tokenizer_file=str(tokenizer)))
    torch.manual_seed(0)
    model = _build(case, vocab_size, NUM_LAYERS + 1)
    for name, parameter in model.named_parameters():
        torch.nn.init.normal_(parameter, mean=0.5 if "norm" in name else 0.0, std=0.1)
    model.to(torch.bfloat16).save_pretrained(folder)
    tensors = read_tensors(folder)
    with torch.device("meta"):
        smaller = _build(case, vocab_size, NUM_LAYERS)
    content = smaller.config.to_dict() | {"architectures": [type(model).__name__], "dtype": "bfloat16"}

    norms = [torch.rand(32).bfloat16() + 0.5 for _ in range(3)]
    own = [*norms, (0.1 * torch.randn(32, 64)).bfloat16()]
    if case.startswith("qwen"):
        content["text_config"]["mtp_num_hidden_layers"] = 1
        block = f"model.language_model.layers.{NUM_LAYERS}."
        tensors = {name.replace(block, "mtp.layers.0."): value for name, value in tensors.items()}
        names = ["mtp.pre_fc_norm_embedding", "mtp.pre_fc_norm_hidden", "mtp.norm", "mtp.fc"]
        # An encoder may have a wider dtype than the decoder.
        tensors |= {name: torch.rand(value.shape) for name, value in tensors.items() if ".merger." in name}
        (folder / "preprocessor_config.json").write_text('{"patch_size": 2}')
    else:
        content.pop("num_mtp_layers", None)
        content["num_nextn_predict_layers"] = 1
        names = ["enorm", "hnorm", "shared_head.norm", "eh_proj", "embed_tokens", "shared_head.head"]
        names = [MTP_BLOCK + name for name in names]
        own += [tensors["model.embed_tokens.weight"].clone(), tensors["lm_head.weight"].clone()]
    tensors |= {f"{name}.weight": value for name, value in zip(names, own, strict=True)}
    write_folder(folder, tensors, content)
    shutil.copy(tokenizer, folder / "tokenizer.json")
    return select_untrained(tensors)


def _build(case, vocab_size, num_layers):
    family, options = FAMILIES[case]
    sizes = {**SIZES, **options, "vocab_size": vocab_size, "num_hidden_layers": num_layers}
    config_class = getattr(transformers, f"{family}Config")
    if not case.startswith("qwen"):
        return transformers.AutoModelForCausalLM.from_config(config_class(**sizes))
    sizes["layer_types"] = ["linear_attention"] + ["full_attention"] * (num_layers - 1)
    config = config_class(text_config=sizes, vision_config=VISION | {"out_hidden_size": 32})
    return transformers.AutoModelForImageTextToText.from_config(config)


def build_multimodal(name):
    """Return a model with a vision encoder and without MTP, by its ``model_type``."""
    _require_recent_transformers()
    text = {**SIZES, "vocab_size": 61, "num_hidden_layers": 2, "head_dim": 8}
    vision = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    if name.startswith("qwen"):
        text["rope_parameters"] = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 1, 1]}
        vision = VISION | {"out_hidden_size": 32}
    elif name == "gemma4":
        text |= {"global_head_dim": 8, "hidden_size_per_layer_input": 4, "vocab_size_per_layer_input": 61}
        text["pad_token_id"] = 0
        vision |= {"num_key_value_heads": 2, "position_embedding_size": 4}
    elif name == "gemma3":
        vision |= {"image_size": 32, "patch_size": 2}
    else:
        text["model_type"] = "mistral"
    config = transformers.AutoConfig.for_model(name, text_config=text, vision_config=vision)
    return transformers.AutoModelForImageTextToText.from_config(config)


def _require_recent_transformers():
    if Version(transformers.__version__) < Version("5.23"):
        pytest.skip("this transformers lacks multi-token prediction, or saves these models otherwise")


def write_folder(folder, tensors, content):
    safetensors.torch.save_file(tensors, folder / "model.safetensors", metadata={"format": "pt"})
    (folder / "config.json").write_text(json.dumps(content))


def read_config(folder):
    return json.loads(Path(folder, "config.json").read_text())


def read_tensors(folder):
    files = sorted(Path(folder).glob("*.safetensors"))
    return {
        name: value for file in files for name, value in safetensors.torch.load(file.read_bytes()).items()
    }


def select_untrained(tensors):
    prefixes = (MTP_BLOCK, "mtp.", "model.visual.")
    return {name: value for name, value in tensors.items() if name.startswith(prefixes)}


def assert_same_bits(got, expected):
    assert expected
    torch.testing.assert_close(got, expected, rtol=0, atol=0)  # this compares the names and dtypes too


def load_in_transformers(folder):
    """Load a folder as the class that it declares. Only the MTP block may be unexpected."""
    [architecture] = read_config(folder)["architectures"]
    model, info = getattr(transformers, architecture).from_pretrained(
        folder, dtype=torch.float32, output_loading_info=True
    )
    assert not info["missing_keys"]
    assert not [name for name in info["unexpected_keys"] if not name.startswith((MTP_BLOCK, "mtp."))]
    # transformers knows the block's number only for the published sizes.
    if not hasattr(model.config, "text_config"):
        model._keys_to_ignore_on_load_unexpected = [MTP_BLOCK.replace(".", r"\.") + ".*"]
    return model.eval()

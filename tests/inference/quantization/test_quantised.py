"""Tests of models whose weights are quantized at load time."""

from dataclasses import replace

import pytest
import torch
from training_programs import one_world

from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.quantization.quantised import QuantisedLinear
from tokenmill.inference.stored_weights import load_part, whole_tensors
from tokenmill.kernels.packed_products import unpacked
from tokenmill.models.layer_configs import LatentConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer

PLAIN = preset("test", 97)
LATENT = {
    "num_kv_heads": PLAIN.num_heads,
    "rope_dim": 4,
    "latent": LatentConfig(rank=12, value_dim=6, query_rank=10),
}


def random_model(**options: object) -> Transformer:
    model = Transformer(replace(PLAIN, **options))
    for number, parameter in enumerate(model.parameters()):
        torch.nn.init.normal_(parameter, 0.1, 0.3, generator=torch.Generator().manual_seed(number))
    return model


@pytest.mark.parametrize("options", [{"tied_embeddings": False, "qkv_bias": True}, LATENT])
@pytest.mark.not_quick
def test_int4_model_matches_a_float_model_with_the_dequantized_weights(options: dict[str, object]) -> None:
    packed = Engine(random_model(**options), EngineConfig(weights="int4")).model
    rounded = random_model(**options).eval()
    layers = {name: each for name, each in packed.named_modules() if isinstance(each, QuantisedLinear)}
    with torch.no_grad():
        for name, layer in layers.items():
            weight = rounded.embed.weight if name == "head" and rounded.head is None else None
            if weight is None:
                rounded.get_submodule(name).weight.copy_(unpacked(layer.packed))
    assert len(layers) >= 6 * PLAIN.num_layers
    ids = torch.arange(30)[None]
    with torch.inference_mode():
        torch.testing.assert_close(packed(ids), rounded(ids), rtol=0, atol=1e-4)
        scores, wanted = packed.logits(rounded(ids)), rounded.logits(rounded(ids))
    assert (scores - wanted).abs().max() < 0.02 * wanted.abs().max()  # eight bits


def test_unsupported_weight_quantization_is_rejected_with_the_valid_formats() -> None:
    with pytest.raises(ConfigError, match="int8, int4, nf4"):
        Engine(random_model(), EngineConfig(weights="int3"))


@pytest.mark.not_quick
@pytest.mark.parametrize("options", [{"tied_embeddings": False, "qkv_bias": True}, LATENT])
@torch.inference_mode()
def test_quantizing_while_loading_matches_quantizing_after_loading(options):
    whole, config = random_model(**options), EngineConfig(weights="int4")
    tensors = whole_tensors(whole.state_dict().items())
    early = Engine(load_part(whole.config, tensors, one_world(), torch.float32, "int4"), config).model
    late, ids = Engine(whole, config).model, torch.arange(30)[None]
    assert torch.equal(early.logits(early(ids)), late.logits(late(ids)))

"""The Numba decoder against torch's modules."""

import pytest
import torch

from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput
from tokenmill.kernels.cpu import machine_code
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.devices import threads

SIZES = {
    "vocab_size": 80,
    "hidden_size": 24,
    "num_layers": 2,
    "num_heads": 6,
    "num_kv_heads": 2,
    "head_dim": 8,
    "intermediate_size": 40,
}
EXPERTS = {"num_experts": 4, "num_active": 4, "intermediate_size": 8}


def engine(weights="", **options: object) -> Engine:
    model = Transformer(TransformerConfig(**SIZES | options))
    torch.manual_seed(0)
    for parameter in model.parameters():
        torch.nn.init.uniform_(parameter, -0.5, 0.5)
    return Engine(model, EngineConfig(seq_len=128, dtype="float32", weights=weights))


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"qk_norm": "head", "head_dim": 80},
        {"qk_norm": "all", "weights": "nf4"},
        {"weights": "int4"},
        {"model_type": "phi3"},
        {"sliding_window": 3, "attention_sinks": True, "attention_soft_cap": 0.3, "logit_soft_cap": 0.5},
        {"norms": "after", "parallel_residual": True, "residual_factor": 0.5, "mlp_bias": True},
        {"rope_score_mscale": 1.0, "rope_factor": 2.0},
        {"mup_base_hidden_size": 12, "mup_base_head_dim": 4},
        {"init": "zero_outputs", "tied_embeddings": False},
        {"query_growth": 0.5, "rope_original_seq_len": 4, "no_rope_layers": (1,), "attention_gate": True},
        {"experts": EXPERTS, "num_dense_layers": 1, "parallel_residual": True},
        {"qkv_bias": True, "tied_embeddings": False, "rope_dim": 4},
        {"rope_scaling": "llama3", "rope_factor": 4.0, "rope_original_seq_len": 32},
        {
            "rope_scaling": "longrope",
            "rope_original_seq_len": 32,
            "rope_short_factors": (1.0,) * 4,
            "rope_long_factors": (1.5,) * 4,
        },
    ],
)
@torch.inference_mode()
def test_numba_cpu_decoder_logits_match_the_torch_modules(options: dict[str, object]) -> None:
    found = []
    ids = torch.randint(80, (60,), generator=torch.Generator().manual_seed(1)).tolist()
    for is_plain in (True, False):
        model = PagedModel(engine(**options), num_pages=8)
        assert model._cpu is not None
        if not is_plain:
            model._cpu = None
        long = SequenceInput(pages=[5, 2, 7], start=0, ids=ids[:30], num_scored=0, text_len=35)
        short = SequenceInput(pages=[4], start=0, ids=ids[30:33], num_scored=1)
        scores = model.read([long, short])
        guessed = SequenceInput(pages=[5, 2, 7], start=30, ids=ids[40:45], num_scored=4, text_len=35)
        following = SequenceInput(pages=[4], start=3, ids=ids[33:34], num_scored=1)
        scores += model.read([guessed, following])
        tree = SequenceInput(pages=[4], start=4, ids=ids[50:56], num_scored=6, parents=[0, 0, 1, 2, 4])
        scores += model.read([tree])
        found.append(torch.cat([each.logits for each in scores]))
    assert found[0].shape == (12, 80)
    # inputs are rounded: for int4 to bytes, for the int8 output layer of any packed model to 16 bits
    tolerance = {None: 1e-5, "nf4": 5e-4, "int4": 2e-2}[options.get("weights")]
    torch.testing.assert_close(found[0], found[1], rtol=1e-5, atol=tolerance)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "options",
    [
        {"sliding_window": 270, "full_layers": (0,), "window_rope_theta": 50.0},
        {
            "mamba": {"num_heads": 4, "head_dim": 70, "state_size": 5, "num_groups": 2},
            "attention_layers": (0,),
        },
        {"delta_net": {"num_heads": 4, "num_key_heads": 2, "key_dim": 6, "value_dim": 70}},
    ],
)
@torch.inference_mode()
def test_cpu_decoder_logits_are_correct_for_long_and_forked_sequences(options):
    model = PagedModel(engine(**options), num_pages=80)
    ids = torch.randint(80, (600,), generator=torch.Generator().manual_seed(1)).tolist()
    [whole] = model.read([SequenceInput(pages=range(40), start=0, ids=ids, num_scored=600)])
    plain = model.engine.model
    torch.testing.assert_close(whole.logits, plain.logits(plain(torch.tensor([ids])))[0], rtol=0, atol=2e-5)
    model.read([SequenceInput(pages=range(40), start=0, ids=ids[:510], num_scored=0)])
    model.fork(range(40), range(40, 80), 510)
    with threads(2):
        for place in range(510, 515):
            other = SequenceInput(pages=range(40), start=place, ids=[0], num_scored=1)
            own = SequenceInput(pages=range(40, 80), start=place, ids=[ids[place]], num_scored=1)
            assert torch.equal(model.read([other, own])[1].logits[0], whole.logits[place])


@torch.inference_mode()
def test_bfloat16_moe_prefill_and_decode_share_the_kv_cache_on_cpu():
    model = PagedModel(Engine(engine(experts=EXPERTS).model, EngineConfig(dtype="bfloat16")), num_pages=5)
    [whole] = model.read([SequenceInput(pages=range(5), start=0, ids=range(80), num_scored=1)])
    [last] = model.read([SequenceInput(pages=range(5), start=79, ids=[79], num_scored=1)])
    torch.testing.assert_close(last.logits, whole.logits, rtol=0, atol=0.05)


@pytest.mark.parametrize("weights", ["", "int8", "int4", "nf4"])
def test_cpu_decoder_logits_are_bitwise_equal_for_prefill_and_token_by_token_decoding(weights):
    model = PagedModel(engine(weights, hidden_size=64, head_dim=64), num_pages=16)
    ids = torch.randint(80, (90,), generator=torch.Generator().manual_seed(1)).tolist()
    alone = [
        model.read([SequenceInput(pages=range(6), start=place, ids=[token], num_scored=1)])[0].logits
        for place, token in enumerate(ids)
    ]
    other = SequenceInput(pages=[15], start=0, ids=ids[:7], num_scored=1)
    with threads(3):
        _, whole = model.read([other, SequenceInput(pages=range(12, 6, -1), start=0, ids=ids, num_scored=90)])
    assert torch.equal(torch.cat(alone), whole.logits)


@pytest.mark.parametrize("weights", ["", "int4"])
def test_cpu_decoder_bfloat16_logits_match_float32_for_the_same_weights(weights):
    logits = []
    for dtype in ("float32", "bfloat16"):
        rounded = engine(hidden_size=64, qkv_bias=True, qk_norm="head").model.bfloat16()
        model = PagedModel(Engine(rounded, EngineConfig(dtype=dtype, weights=weights)), num_pages=1)
        outputs = model.read([SequenceInput(pages=[0], start=0, ids=range(7), num_scored=7)])
        outputs += model.read([SequenceInput(pages=[0], start=7, ids=[79], num_scored=1)])
        assert outputs[0].states.dtype == getattr(torch, dtype)  # as Medusa's heads expect
        logits.append(torch.cat([each.logits for each in outputs]))
    rounds_inputs = not weights and machine_code.host().has("avx512bf16")
    torch.testing.assert_close(*logits, rtol=0, atol=0.05 if rounds_inputs else 0)


@pytest.mark.parametrize(
    "options", [{}, {"sliding_window": 8}, {"experts": EXPERTS | {"capacity_factor": 1.0}}]
)
@torch.inference_mode()
def test_bfloat16_kv_cache_gives_nearly_the_same_logits_and_fp8_is_rejected(options):
    logits = {}
    for name in ("auto", "bfloat16"):
        model = PagedModel(Engine(engine(**options).model, EngineConfig(cache_dtype=name)), num_pages=2)
        model.read([SequenceInput(pages=[1, 0], start=0, ids=range(20), num_scored=0)])
        [(logits[name], _)] = model.read([SequenceInput(pages=[1, 0], start=20, ids=[79], num_scored=1)])
    assert {part.dtype for pair in model.settled_memory()._layers.values() for part in pair} == {
        torch.bfloat16
    }
    torch.testing.assert_close(logits["bfloat16"], logits["auto"], rtol=0, atol=0.01)
    with pytest.raises(ConfigError, match="auto, bfloat16"):
        Engine(engine().model, EngineConfig(cache_dtype="fp8"))


def test_cpu_decoder_last_logits_are_the_same_whether_or_not_earlier_tokens_are_scored():
    model, ids = PagedModel(engine(), num_pages=10), range(80)
    [last] = model.read([SequenceInput(pages=range(5), start=0, ids=ids, num_scored=1)])
    [every] = model.read([SequenceInput(pages=range(5, 10), start=0, ids=ids, num_scored=80)])
    assert torch.equal(last.logits, every.logits[-1:])


def test_cpu_decoder_low_level_read_matches_paged_read_and_checks_cache_bounds():
    model = PagedModel(engine(), num_pages=2)
    states = model._cpu.read([3, 4], [0, 1], [[1], [1]], [2, 2])
    assert torch.equal(
        states, model.read([SequenceInput(pages=[0], start=0, ids=[3, 4], num_scored=2)])[0].states
    )
    with pytest.raises(IndexError, match="outside the KV cache"):
        model._cpu.read([3], [0], [[2]], [1])

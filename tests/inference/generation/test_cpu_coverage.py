"""Tests of which model families and options the CPU decoder supports, and of its fallback warning."""

import functools
from dataclasses import dataclass, replace
from pathlib import Path
from typing import get_args, get_type_hints

import pytest
import torch
import yaml
from rounding import rounding_limit
from tools.lib.published_configs import list_published, read_published, write_published

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation import cpu_decoder
from tokenmill.inference.generation.cpu_coverage import REFUSED, TAKEN, find_refused_option, list_options
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput
from tokenmill.kernels.cpu.row_code import FUNCTIONS
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.variants import decoder_config
from tokenmill.models.presets import PRESETS
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.devices import threads
from tokenmill.training.planning.scaling_rules import _WIDTHS, _model_of_width

VOCAB_SIZE = 61
NATIVE = [
    name
    for name in list_published()
    if decoder_config(read_published(name, VOCAB_SIZE), where=name)["model_type"] in FAMILIES
]
IDS = torch.randint(1, VOCAB_SIZE, (2, 80), generator=torch.Generator().manual_seed(1))
PAGES = ([7, 2, 9, 0, 4], [1, 8, 3, 6, 5])
SMALL = PRESETS["test"]
EXPERTS = {"num_experts": 4, "num_active": 2, "intermediate_size": 8}
MAMBA = {"num_heads": 4, "head_dim": 4, "state_size": 4}


def piece(row, start, end, num_scored=None):
    ids = IDS[row, start:end].tolist()
    num_scored = num_scored or len(ids)
    return SequenceInput(pages=PAGES[row], start=start, ids=ids, num_scored=num_scored, text_len=80)


@pytest.mark.not_quick
@pytest.mark.parametrize("name", NATIVE)
def test_cpu_decoder_logits_match_transformers_for_each_supported_model_family(name, tmp_path):
    theirs = write_published(name, tmp_path, VOCAB_SIZE)
    found = HfModel(str(tmp_path))
    config = found.config
    engine = Engine(Transformer.from_tensors(config, dict(found.tensors())), EngineConfig(seq_len=80))
    model = PagedModel(engine, num_pages=10)
    if config.experts and (config.latent or config.delta_net or config.experts_beside_mlp):
        assert model._cpu is None
        return
    assert model._cpu is not None
    assert config.sliding_window < 40
    with torch.inference_mode():
        wanted = theirs(input_ids=IDS, use_cache=False).logits
        chunks = [(0, 3), (3, 50), (50, 51), (51, 79), (79, 80)]
        passes = [model.read([piece(0, *chunk), piece(1, *chunk)]) for chunk in chunks]
        logits = torch.stack([torch.cat([outputs[row].logits for outputs in passes]) for row in range(2)])
        assert (logits - wanted).abs().max() < rounding_limit(1000, size=4)
        if not config.experts:
            with threads(2):
                [alone] = model.read([piece(1, 0, 80, num_scored=9)])
            assert torch.equal(alone.logits, logits[1, -9:])


def test_every_model_option_is_either_supported_or_refused_by_the_cpu_decoder():
    configs = replace(SMALL, mamba=MAMBA), replace(SMALL, delta_net={"num_heads": 2, "num_key_heads": 1})
    options = {name for config in configs for name in list_options(config)}
    assert options == TAKEN ^ set(REFUSED), "compute it in cpu_steps, or refuse it in cpu_coverage"
    choices = {name: set(get_args(hint)) for name, hint in get_type_hints(TransformerConfig).items()}
    assert choices["activation"] <= set(FUNCTIONS)
    assert choices["norm_kind"] == {"rms", "layer"}


def test_cpu_decoder_refuses_an_unknown_model_option_only_when_it_is_set():
    @dataclass(frozen=True, kw_only=True)
    class Later(TransformerConfig):
        novelty: int = 1

    assert not find_refused_option(Later(**vars(SMALL)))
    assert find_refused_option(Later(**vars(SMALL), novelty=2)) == "the model option novelty"


def written_models(node):
    """Yield the options of each model that a part of a recipe spells out or changes."""
    for key, value in node.items() if isinstance(node, dict) else enumerate(node):
        if key in ("model", "model_changes") and isinstance(value, dict):
            yield value
        elif isinstance(value, dict | list):
            yield from written_models(value)


@pytest.mark.not_quick
def test_cpu_decoder_supports_the_models_of_all_presets_and_shipped_recipes():
    """A recipe names a preset, has its model sized by a budget, or spells it out."""
    for config in (*PRESETS.values(), *(_model_of_width(width, 512) for width in _WIDTHS)):
        assert not find_refused_option(config)
    paths = (Path(__file__).parents[3] / "configs/recipes").rglob("*.yaml")
    models = [
        each for path in paths for each in written_models(yaml.safe_load(path.read_text()).get("jobs", {}))
    ]
    assert len(models) > 5
    assert {name for each in models for name in each} <= TAKEN - {"experts"}  # these depend on their values


@pytest.mark.parametrize(
    ("options", "dtype", "reason"),
    [
        ({}, "float64", "but not float64"),
        ({"experts": EXPERTS | {"capacity_factor": 1.0}}, "float32", "experts with a capacity_factor"),
        ({"experts": EXPERTS, "mamba": MAMBA}, "float32", "experts together with recurrent layers"),
        (
            {"latent": {"rank": 4, "value_dim": 4}, "rope_dim": 4, "num_kv_heads": 4},
            "float32",
            "latent attention",
        ),
    ],
)
def test_cpu_decoder_fallback_logs_its_reason_once(options, dtype, reason, caplog, monkeypatch):
    monkeypatch.setattr(cpu_decoder, "_warn_once", functools.cache(cpu_decoder._warn_once.__wrapped__))
    engine = Engine(Transformer(replace(SMALL, vocab_size=9, **options)), EngineConfig(dtype=dtype))
    assert all(PagedModel(engine, num_pages=1)._cpu is None for _ in range(2))
    [message] = caplog.messages
    assert message.endswith(reason)

"""Tests of the caches and shortcuts that speed up model loading. They must not change any result."""

import functools
import sys
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file, save_file
from tools.lib.published_configs import list_published, read_published, write_published

from tokenmill.api.model_options import ModelLoadOptions
from tokenmill.api.options import Output
from tokenmill.base.jit.activity import on_activity
from tokenmill.base.jit.model_cache import cache_folder
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput
from tokenmill.inference.loading import load_model
from tokenmill.inference.quick_start import StartOptions
from tokenmill.kernels.cpu import machine_code, product_code
from tokenmill.kernels.cpu.panels import BlockFormat
from tokenmill.models.gguf.writer import write_gguf
from tokenmill.models.huggingface.convert import HfModel, hf_files
from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.variants import decoder_config
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.tokens.gguf_vocabulary import vocabulary
from tokenmill.tokens.tokenizer import Tokenizer, TrainOptions, train

pytestmark = pytest.mark.not_quick
SIZES = {"hidden_size": 64, "num_heads": 4, "num_kv_heads": 2, "head_dim": 16, "intermediate_size": 96}
UNTIED = {"tied_embeddings": False, "qkv_bias": True}
NATIVE = [
    name
    for name in list_published()
    if decoder_config(read_published(name, 300), where=name)["model_type"] in FAMILIES
]
QUICK = StartOptions(is_quick=True, keeps_bfloat16=True)


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("tokenmill.base.jit.model_cache._SETTLED_SECONDS", 0)


@functools.cache
def tokenizer():
    return train(["the cat sat"] * 9, options=TrainOptions(vocab_size=280))


def write_model(path, **options):
    model = Transformer(replace(preset("test", 300), **SIZES | options))
    torch.manual_seed(0)
    for parameter in model.parameters():
        torch.nn.init.uniform_(parameter, -0.3, 0.3)
    read = model.state_dict().__getitem__
    if path.suffix:
        words = vocabulary(tokenizer(), 300, where="")
        write_gguf(path, model.config, read, seq_len=64, dtype="q4_0", vocabulary=words)
        return str(path)
    path.mkdir()
    (path / "tokenizer.json").write_bytes(tokenizer().data)
    for name, data in hf_files(model.config, read, seq_len=64, dtype=torch.bfloat16):
        (path / name).write_bytes(data)
    return str(path)


@torch.inference_mode()
def logits_of(loaded):
    """Logits of torch's modules, of the decoder's prefill and of its next step."""
    ids = loaded.tokenizer.encode("the dog sat")
    model = loaded.engine.model
    decoder = PagedModel(loaded.engine, num_pages=1)
    prefill = decoder.forward([SequenceInput(pages=[0], start=0, ids=ids, num_scored=len(ids))])
    step = decoder.forward([SequenceInput(pages=[0], start=len(ids), ids=[5], num_scored=1)])
    return torch.cat([model.logits(model(torch.tensor([ids])))[0], prefill.logits, step.logits])


@pytest.mark.parametrize(
    ("name", "engine", "options"),
    [
        ("a.gguf", {}, {}),
        ("a.gguf", {}, UNTIED | {"intermediate_size": 40}),
        ("a.gguf", {"weights": "nf4"}, {}),
        ("folder", {"weights": "int8"}, {"intermediate_size": 40}),
        ("folder", {"weights": "int8", "dtype": "bfloat16"}, UNTIED),
    ],
    ids=str,
)
def test_second_model_load_reuses_cached_packed_weights_with_identical_logits(
    tmp_path, monkeypatch, name, engine, options
):
    place = write_model(tmp_path / name, **options)
    config = EngineConfig(device="cpu", packed_gguf=True, **engine)
    wanted = logits_of(load_model(place, config))
    assert not list(cache_folder().glob("weights*"))
    for each in (replace(config, weights="int4"), config):
        load_model(place, each, start=QUICK)
    monkeypatch.setattr("tokenmill.kernels.cpu.panels.PanelWeight.empty", None)
    monkeypatch.setattr("tokenmill.tokens.gguf_tokenizer.tokenizer_json", None)
    assert torch.equal(logits_of(load_model(place, config, start=QUICK)), wanted)


@pytest.mark.parametrize("options", [{}, UNTIED | {"intermediate_size": 40}], ids=str)
def test_weights_kept_in_bfloat16_give_the_same_logits_as_float32_weights(tmp_path, monkeypatch, options):
    has = machine_code.Processor.has
    monkeypatch.setattr(machine_code.Processor, "has", lambda *pair: pair[1] == "avx512bf16" or has(*pair))
    monkeypatch.setattr("tokenmill.kernels.cpu.pass_program.product_kernel", None)  # it would round inputs
    place = write_model(tmp_path / "folder", **options)
    config = EngineConfig(device="cpu", packed_gguf=True)
    kept = load_model(place, config, start=QUICK)
    assert kept.engine.model.head_weight.dtype == torch.bfloat16
    assert torch.equal(logits_of(kept), logits_of(load_model(place, config)))


@pytest.mark.slow
@pytest.mark.parametrize("name", NATIVE)
def test_quick_start_loading_gives_identical_logits_for_every_model_family(tmp_path, name):
    folder = tmp_path / "model"
    folder.mkdir()
    write_published(name, folder, 300)
    (folder / "tokenizer.json").write_bytes(tokenizer().data)
    file = folder / "model.safetensors"
    save_file({key: value.bfloat16().clone() for key, value in load_file(file).items()}, file)
    is_quantisable = HfModel(str(folder)).config.is_quantisable
    for weights in ("", "int8") if is_quantisable else ("",):
        config = EngineConfig(device="cpu", packed_gguf=True, weights=weights)
        wanted = logits_of(load_model(str(folder), config))
        for _ in range(2):
            loaded = load_model(str(folder), config, start=QUICK)
        assert torch.equal(logits_of(loaded), wanted)


def test_weight_cache_is_invalidated_only_by_changes_to_model_files(tmp_path):
    place = write_model(tmp_path / "folder")
    config = EngineConfig(device="cpu", weights="int8")
    load_model(place, config, start=QUICK)
    for name, is_outdated in (("server.log", False), ("config.json", True), ("model.safetensors", True)):
        (tmp_path / "folder" / name).touch()
        notes = []
        with on_activity(notes.append):
            load_model(place, config, start=QUICK)
        assert any("quantizing" in note for note in notes) == is_outdated


def test_quantized_weights_of_the_draft_model_are_cached_too(tmp_path):
    options = ModelLoadOptions(device="cpu", weights="int8", draft=write_model(tmp_path / "draft"))
    options.load_draft(options.load(write_model(tmp_path / "target")))
    assert len(list(cache_folder().glob("weights*"))) == 2


def test_compiled_machine_code_is_cached_per_function_and_processor(monkeypatch):
    host = machine_code.host()
    cases = [("bytes", 32, host), ("bytes", 64, host), ("bytes", 32, replace(host, features=""))]
    for _ in range(2):
        for case in cases:
            product_code._rounding.__wrapped__(*case)
        assert len(list(cache_folder().iterdir())) == len(cases)
        monkeypatch.setattr(machine_code, "_module", None)
    one, other = (product_code.product_source(BlockFormat(bits=4, zero=zero)) for zero in (0, 8))
    assert machine_code._describe(one) != machine_code._describe(other)


def test_lazy_tokenizer_switches_to_the_fast_encoder_for_long_text():
    lazy = Tokenizer(tokenizer().data, is_lazy=True)
    for text, encoder in (("the cat", "tokenizers"), ("the cat " * 30_000, "gigatoken")):
        assert (lazy.encode(text), lazy.encoder) == (tokenizer().encode(text), encoder)


@pytest.mark.parametrize("output", [Output(), Output(quiet=True), Output(json=True)], ids=str)
def test_model_loading_shows_progress_on_a_terminal_only_in_default_output_mode(
    tmp_path, capsys, monkeypatch, output
):
    place = write_model(tmp_path / "a.gguf")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    for is_first in (True, False):
        with ModelLoadOptions(device="cpu").open(place, output, max_rows=1):
            printed = capsys.readouterr()
        assert not printed.out
        assert ("loading the model" in printed.err) == (output == Output())
        assert ("packing the weights" in printed.err) == (is_first and output == Output())

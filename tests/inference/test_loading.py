"""Models of every kind load by their path alone."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from trained import TrainedModel

from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput
from tokenmill.inference.loading import load_model
from tokenmill.inference.resolving import tokenizer_of
from tokenmill.inference.speculative.drafts import ModelDraft, load_draft
from tokenmill.models.gguf.writer import write_gguf
from tokenmill.models.huggingface.convert import hf_files
from tokenmill.models.parameters import exact_names
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.tokens.gguf_vocabulary import vocabulary
from tokenmill.tokens.tokenizer import TrainOptions, train
from tokenmill.training.checkpointing.importing import import_model

CONFIG = EngineConfig()


def test_checkpoint_loads_with_an_explicit_tokenizer_or_one_in_a_sibling_folder(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    checkpoint = Path(trained_model.checkpoint[0].url).parent
    tokenizer = trained_model.tokenizer[0].url
    found = load_model(str(checkpoint), CONFIG, tokenizer=tokenizer)
    assert found.engine.vocab_size >= found.tokenizer.vocab_size
    (tmp_path / "checkpoint").symlink_to(checkpoint)
    with pytest.raises(InputError, match=r"without its tokenizer(.|\n)*--tokenizer FILE"):
        load_model(str(tmp_path / "checkpoint"), CONFIG)
    assert isinstance(load_draft(str(tmp_path / "checkpoint"), 2, found), ModelDraft)
    (tmp_path / "tokenizer").mkdir()
    (tmp_path / "tokenizer" / "tokenizer.json").write_bytes(Path(tokenizer).read_bytes())
    assert load_model(str(tmp_path / "checkpoint"), CONFIG).name == "checkpoint"


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("stored", "options", "quantization", "weights"),
    [
        (torch.float32, {"dtype": "bfloat16"}, "auto", "int6"),
        (torch.float32, {"weights": "int4"}, "auto", "int4"),
        (torch.float32, {"weights": "int4"}, "none", ""),
        (torch.float32, {"compile": True}, "auto", ""),
        ("q4_0", {"dtype": "bfloat16"}, "auto", "packed"),
        ("q4_0", {"packed_gguf": True}, "none", ""),
        ("q4_0", {}, "nf4", "nf4"),
    ],
)
def test_draft_model_quantization_follows_the_options_and_rejects_invalid_values(
    stored, options, quantization, weights, tmp_path: Path
) -> None:
    made = train(["the cat sat on the mat"] * 9, options=TrainOptions(vocab_size=290))
    model = Transformer(preset("test", 300))
    file = tmp_path / "small.gguf"
    words = vocabulary(made, 300, where="")
    write_gguf(file, model.config, model.state_dict().__getitem__, seq_len=64, dtype=stored, vocabulary=words)
    target = load_model(str(file), EngineConfig(device="cpu", **options))
    engine = load_draft(str(file), 2, target, quantization=quantization).engine
    assert ("packed" if engine.model.embed.quantised else engine.config.weights) == weights
    for name, wrong, message in (
        (str(file), "int3", "unknown quantization"),
        ("ngram", "int8", "no draft model"),
    ):
        with pytest.raises(ConfigError, match=message):
            load_draft(name, 2, target, quantization=wrong)


def test_hugging_face_folder_and_gguf_file_load_with_the_original_logits(tmp_path: Path) -> None:
    made = train(["the cat sat on the mat"] * 9, options=TrainOptions(vocab_size=290))
    model = Transformer(preset("test", 300))
    folder = tmp_path / "theirs"
    folder.mkdir()
    files = hf_files(model.config, model.state_dict().__getitem__, seq_len=64, dtype=torch.float32)
    for name, data in (*files, ("tokenizer.json", made.data), *made.companions().items()):
        (folder / name).write_bytes(data)
    write_gguf(
        tmp_path / "small.gguf",
        model.config,
        model.state_dict().__getitem__,
        seq_len=64,
        dtype=torch.float32,
        vocabulary=vocabulary(made, 300, where=""),
    )
    ids = torch.tensor([made.encode("the cat")])
    wanted = model.logits(model(ids))
    for place, name in ((folder, "theirs"), (tmp_path / "small.gguf", "small")):
        found = load_model(str(place), CONFIG)
        assert (found.name, found.engine.seq_len, found.tokenizer.end_id) == (name, 64, made.end_id)
        assert torch.equal(found.engine.model.logits(found.engine.model(ids)), wanted)


@pytest.mark.not_quick
def test_loading_mamba_in_bfloat16_keeps_its_decay_parameters_in_float32(tmp_path):
    mamba = {"num_heads": 8, "head_dim": 8, "state_size": 4}
    model = Transformer(replace(preset("test", 300), hidden_size=32, intermediate_size=0, mamba=mamba))
    made = train(["the cat sat on the mat"] * 9, options=TrainOptions(vocab_size=290))
    files = hf_files(model.config, model.state_dict().__getitem__, seq_len=64, dtype=torch.float32)
    for name, data in (*files, ("tokenizer.json", made.data), *made.companions().items()):
        (tmp_path / name).write_bytes(data)
    engine = load_model(str(tmp_path), EngineConfig(dtype="bfloat16")).engine
    kept = {name: value for name, value in engine.model.named_parameters() if value.dtype == torch.float32}
    assert set(kept) == exact_names(model) != set()
    assert all(torch.equal(value, model.get_parameter(name)) for name, value in kept.items())
    [output] = PagedModel(engine, 1).read([SequenceInput(pages=[0], start=0, ids=[1, 2], num_scored=1)])
    assert output.logits.isfinite().all()


def test_loading_a_missing_path_or_a_run_without_checkpoint_raises_input_error(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"no model was found(.|\n)*got: nothing"):
        load_model(str(tmp_path / "nowhere"), CONFIG)
    (tmp_path / "run.json").write_text(json.dumps({"format": 1, "jobs": []}))
    with pytest.raises(InputError, match=r"no checkpoint yet(.|\n)*tokenmill status"):
        load_model(str(tmp_path), CONFIG)


def test_model_import_ignores_a_config_json_in_a_subfolder(tmp_path: Path) -> None:
    model = Transformer(preset("test", 300))
    files = hf_files(model.config, model.state_dict().__getitem__, seq_len=64, dtype=torch.float32)
    (tmp_path / "onnx").mkdir()
    pieces = []
    for name, data in (*files, ("onnx/config.json", b"{}")):
        (tmp_path / name).write_bytes(data)
        pieces.append(Piece(url=str(tmp_path / name), name=name, file_index=0, start=0, end=0, num_bytes=0))
    assert import_model(pieces, str(tmp_path / "imported"))[0].names


def test_model_name_that_is_not_a_local_path_is_looked_up_on_the_hub(hub: Any) -> None:
    with pytest.raises(InputError, match=r"no model was found(.|\n)*the path(.|\n)*team/lama on the Hugging"):
        load_model("team/lama", CONFIG)
    with pytest.raises(InputError, match="no tokenizer was found"):
        tokenizer_of("", "", "team/lama")

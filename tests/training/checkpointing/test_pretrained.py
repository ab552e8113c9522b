"""Import and export of external models."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.loading import load_model
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.huggingface.convert import HfModel, hf_files
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task
from tokenmill.tokens.tokenizer import Tokenizer, train
from tokenmill.training.checkpointing import exporting, importing
from tokenmill.training.checkpointing.pretrained import run_export, run_import
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig, ModelImportConfig

MODEL = preset("test", 96)
PORTS = ("checkpoint", "tokenizer")


def write_model(folder: Path, config: TransformerConfig = MODEL) -> Transformer:
    model = Transformer(config)
    folder.mkdir()
    parameters = dict(model.named_parameters())
    for name, data in hf_files(
        config, lambda name: parameters[name].detach(), seq_len=77, dtype=torch.float32
    ):
        (folder / name).write_bytes(data)
    return model


def task_for(folder: str, inputs: Mapping[str, Sequence[str]]) -> Task:
    pieces = {
        name: tuple(
            Piece(
                url=url,
                name=f"port/{Path(url).name}",
                file_index=index,
                start=0,
                end=Path(url).stat().st_size,
                num_bytes=Path(url).stat().st_size,
            )
            for index, url in enumerate(urls)
        )
        for name, urls in inputs.items()
    }
    return Task(
        job=Job(name="job", entry="x.y"),
        shard=Shard(index=0, inputs=pieces),
        num_shards=1,
        attempt="a0",
        job_url=folder,
    )


def files(folder: Path) -> list[str]:
    return sorted(str(path) for path in folder.iterdir())


def outputs(task: Task) -> dict[str, Path]:
    return {found["name"]: Path(task.job_url) / found["path"] for found in task.outputs}


@pytest.mark.not_quick
@pytest.mark.parametrize("shard_bytes", [2_000_000_000, 10_000])
def test_hf_model_round_trips_through_import_and_export(tmp_path: Path, shard_bytes: int) -> None:
    # Write a Hugging Face folder with a tokenizer and a chat template.
    model = write_model(tmp_path / "theirs")
    tokenizer = train(["the cat sat"], vocab_size=300, special_tokens=("<s>", "</s>")).data
    (tmp_path / "theirs" / "tokenizer.json").write_bytes(tokenizer)
    (tmp_path / "theirs" / "tokenizer_config.json").write_text('{"eos_token": "</s>", "chat_template": "x"}')

    # The import has the same tokenizer and the same weights.
    task = task_for(str(tmp_path / "import"), {"model": files(tmp_path / "theirs")})
    run_import(ModelImportConfig(shard_bytes=shard_bytes), task)
    made = outputs(task)
    assert made["tokenizer/tokenizer.json"].read_bytes() == tokenizer
    opened = tensor_files.open_folder(str(made["checkpoint/index.json"].parent))
    assert opened.state.extra["config"]["seq_len"] == 77
    assert len(opened.state.extra["tokenizer_sha256"]) == 64
    assert (len(opened.files) > 3) == (shard_bytes < 100_000)
    opened.verify()
    for name, parameter in model.named_parameters():
        assert torch.equal(opened.read(f"model.{name}"), parameter), name

    # The export is a complete Hugging Face folder with the original config and weights.
    inputs = {
        "checkpoint": [str(path) for name, path in made.items() if name.startswith("checkpoint/")],
        "tokenizer": [str(path) for name, path in made.items() if name.startswith("tokenizer/")],
    }
    task = task_for(str(tmp_path / "export"), inputs)
    run_export(ModelExportConfig(dtype="float32"), task)
    folder = outputs(task)["model/config.json"].parent
    assert sorted(path.name for path in folder.iterdir()) == [
        "README.md",
        "config.json",
        "generation_config.json",
        "model.safetensors",
        "tokenizer.json",
        "tokenizer_config.json",
    ]
    for name in ("config.json", "generation_config.json"):
        assert json.loads((folder / name).read_text())["eos_token_id"] == 1, name
    assert json.loads((folder / "tokenizer_config.json").read_text())["chat_template"] == "x"
    back = HfModel(str(folder))
    assert (back.config, back.seq_len) == (MODEL, 77)
    assert all(torch.equal(value, model.get_parameter(name)) for name, value in back.tensors())


def test_import_accepts_folder_with_only_a_sentencepiece_tokenizer(tmp_path: Path) -> None:
    sentencepiece = pytest.importorskip("sentencepiece")
    write_model(tmp_path / "theirs", replace(MODEL, vocab_size=300))
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(["the cat sat on the mat"]),
        model_prefix=str(tmp_path / "theirs" / "tokenizer"),
        model_type="bpe",
        vocab_size=280,
        byte_fallback=True,
        minloglevel=2,
    )
    pieces = sentencepiece.SentencePieceProcessor(model_file=str(tmp_path / "theirs" / "tokenizer.model"))
    task = task_for(str(tmp_path / "import"), {"model": files(tmp_path / "theirs")})
    run_import(ModelImportConfig(), task)
    made = outputs(task)
    tokenizer = Tokenizer.load(str(made["tokenizer/tokenizer.json"]))
    assert tokenizer.encode("the cat sat.") == pieces.encode("the cat sat.")
    loaded = load_model(str(tmp_path / "theirs"), EngineConfig())
    assert loaded.tokenizer.sha256 == tokenizer.sha256


def test_transformers_loads_exported_model_and_tokenizer_directly(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    options = {"rope_theta": 5e5, "rope_scaling": "linear", "rope_factor": 2.0}
    write_model(tmp_path / "theirs", replace(MODEL, vocab_size=300, **options))
    tokenizer = train(["the cat sat"], vocab_size=300)
    (tmp_path / "theirs" / "tokenizer.json").write_bytes(tokenizer.data)
    (tmp_path / "theirs" / "generation_config.json").write_text('{"pad_token_id": 7}')
    task = task_for(str(tmp_path / "import"), {"model": files(tmp_path / "theirs")})
    run_import(ModelImportConfig(), task)
    made = outputs(task)
    ports = {port: [str(path) for name, path in made.items() if name.startswith(port)] for port in PORTS}
    task = task_for(str(tmp_path / "export"), ports)
    run_export(ModelExportConfig(), task)
    folder = outputs(task)["model/config.json"].parent
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    assert (model.generation_config.eos_token_id, model.config.pad_token_id) == (tokenizer.end_id, 7)
    read = transformers.AutoTokenizer.from_pretrained(folder)
    assert read("the cat sat.")["input_ids"] == tokenizer.encode("the cat sat.")
    assert read.eos_token == "<|endoftext|>"
    config = json.loads((folder / "config.json").read_text())
    older = {"rope_type": "linear", "factor": 2.0}  # transformers 4, vLLM and llama.cpp read these
    assert (config["rope_theta"], config["rope_scaling"]) == (5e5, older)
    assert config["rope_parameters"] == {"rope_theta": 5e5, **older}


def test_model_round_trips_through_gguf_export_and_import(tmp_path: Path) -> None:
    model = write_model(tmp_path / "theirs", replace(MODEL, vocab_size=300))
    (tmp_path / "theirs" / "tokenizer.json").write_bytes(train(["the cat sat"], vocab_size=300).data)
    task = task_for(str(tmp_path / "import"), {"model": files(tmp_path / "theirs")})
    run_import(ModelImportConfig(), task)
    ports = {
        port: [str(path) for name, path in outputs(task).items() if name.startswith(port)] for port in PORTS
    }
    for _ in range(2):  # a second attempt replaces what the first one left
        task = task_for(str(tmp_path / "export"), ports)
        run_export(ModelExportConfig(format="gguf", dtype="float32"), task)
    [path] = outputs(task).values()
    assert path.name == "model.gguf"
    task = task_for(str(tmp_path / "again"), {"model": [str(path)]})
    run_import(ModelImportConfig(), task)
    made = outputs(task)
    opened = tensor_files.open_folder(str(made["checkpoint/index.json"].parent))
    assert all(torch.equal(opened.read(f"model.{name}"), value) for name, value in model.named_parameters())
    with pytest.raises(InputError, match="needs the model's tokenizer"):
        run_export(
            ModelExportConfig(format="gguf"),
            task_for(str(tmp_path / "x"), {"checkpoint": ports["checkpoint"]}),
        )
    with pytest.raises(ConfigError, match=r"only by GGUF files[^$]*config\.format=gguf"):
        run_export(ModelExportConfig(dtype="q4_0"), task_for(str(tmp_path / "y"), ports))


def test_gguf_import_uses_adjacent_tokenizer_json_for_unknown_pre_tokenizer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = SimpleNamespace(metadata={"tokenizer.ggml.model": "gpt2", "tokenizer.ggml.pre": "unknown"})
    monkeypatch.setattr(importing, "GgufModel", lambda _: held)
    (tmp_path / "a.gguf").write_text("x")
    own = train(["the cat sat"], vocab_size=300)
    (tmp_path / "tokenizer.json").write_bytes(own.data)
    names = ["a.gguf", "tokenizer.json"]
    task = task_for(str(tmp_path / "import"), {"model": [str(tmp_path / name) for name in names]})
    model, tokenizer = importing._open_pieces(task.inputs("model"))
    assert (model, tokenizer.sha256) == (held, own.sha256)
    task = task_for(str(tmp_path / "import"), {"model": [str(tmp_path / "a.gguf")]})
    with pytest.raises(FormatError, match=r"unknown pre-tokenizer(.|\n)*tokenizer\.json"):
        importing._open_pieces(task.inputs("model"))


def test_import_can_be_rerun_over_the_files_of_an_earlier_attempt(tmp_path: Path) -> None:
    write_model(tmp_path / "theirs")
    for _ in range(2):
        task = task_for(str(tmp_path / "import"), {"model": files(tmp_path / "theirs")})
        run_import(ModelImportConfig(dtype="bfloat16"), task)
    opened = tensor_files.open_folder(str(outputs(task)["checkpoint/index.json"].parent))
    assert opened.read("model.norm.weight").dtype == torch.bfloat16


def test_bfloat16_import_and_export_keep_mamba_state_parameters_in_full_precision(tmp_path: Path) -> None:
    mamba = MambaConfig(num_heads=8, head_dim=8, state_size=4)
    model = write_model(tmp_path / "theirs", replace(MODEL, mamba=mamba, intermediate_size=0))
    task = task_for(str(tmp_path / "import"), {"model": files(tmp_path / "theirs")})
    run_import(ModelImportConfig(dtype="bfloat16"), task)
    opened = tensor_files.open_folder(str(outputs(task)["checkpoint/index.json"].parent))
    assert opened.read("model.layers.0.mamba.z.weight").dtype == torch.bfloat16
    for name in ("a_log", "d", "dt_bias"):
        whole = f"layers.1.mamba.{name}"
        assert torch.equal(opened.read(f"model.{whole}"), model.get_parameter(whole)), name
    assert (
        exporting.export_model(ModelExportConfig(), opened, None, str(tmp_path / "out")).dtype == "bfloat16"
    )
    exported = dict(HfModel(str(tmp_path / "out")).tensors())
    torch.testing.assert_close(exported, opened.tensors(), rtol=0, atol=0)


@pytest.mark.parametrize("dtype", ["auto", "float32"])
def test_export_of_pretrained_checkpoint_uses_its_master_weights(tmp_path: Path, dtype) -> None:
    masters = Transformer(MODEL).state_dict()
    tensors = {f"model.{name}": value.bfloat16() for name, value in masters.items()}
    tensors |= {f"optimizer.master.{name}": value for name, value in masters.items()}
    state = State(step=1, consumed_tokens=1, model=asdict(MODEL), extra={})
    boxes = {name: tensor_files.Box.whole(value) for name, value in tensors.items()}
    tensor_files.write_index(str(tmp_path), state, [tensor_files.write_shard(str(tmp_path), 0, boxes)])
    folder = str(tmp_path / "out")
    exporting.export_model(
        ModelExportConfig(dtype=dtype), tensor_files.open_folder(str(tmp_path)), None, folder
    )
    torch.testing.assert_close(dict(HfModel(folder).tensors()), dict(masters), rtol=0, atol=0)


@pytest.mark.parametrize("names", [[], ["notes.txt"], ["a.gguf", "b.gguf"]])
def test_import_refuses_input_with_no_model_or_several_gguf_models(tmp_path: Path, names: list[str]) -> None:
    for name in names:
        (tmp_path / name).write_text("x")
    task = task_for(str(tmp_path / "import"), {"model": [str(tmp_path / name) for name in names]})
    message = r"no model was found in the input(.|\n)*config\.json, or one model \*\.gguf"
    if "a.gguf" in names:
        message = r"several GGUF models(.|\n)*got: a\.gguf, b\.gguf\n.*one of them, such as .*a\.gguf"
    with pytest.raises(InputError, match=message):
        run_import(ModelImportConfig(), task)


def test_import_of_damaged_gguf_file_raises_error_naming_it(tmp_path: Path) -> None:
    (tmp_path / "a.gguf").write_text("x" * 100)
    task = task_for(str(tmp_path / "import"), {"model": [str(tmp_path / "a.gguf")]})
    with pytest.raises(FormatError, match=r"not a GGUF file(.|\n)*a\.gguf"):
        run_import(ModelImportConfig(), task)


def test_export_refuses_input_without_checkpoint(tmp_path: Path) -> None:
    task: Any = task_for(str(tmp_path / "export"), {"checkpoint": []})
    with pytest.raises(InputError, match="the input contains no checkpoint"):
        run_export(ModelExportConfig(), task)

"""Everything that reads model files finds the same model, in every format.

transformers and the package gguf write the files, from the sizes below.
"""

import json
import shutil
from pathlib import Path

import gguf
import numpy as np
import pytest
import transformers
from small_tokenizers import make
from tools.lib.alignment_jobs import run_job
from tools.lib.tasks import piece_of

from tokenmill.alignment.planning.origins import sizes_at
from tokenmill.errors import FormatError, InputError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.loading import load_model
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.origins import model_at
from tokenmill.models.stored import find_model, read_model
from tokenmill.recipes.external_models import is_external
from tokenmill.recipes.preflight import facts_of
from tokenmill.run_folder.listing.input_files import InputFile

IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
VOCAB, HIDDEN, LAYERS, CONTEXT = 288, 16, 2, 77
SIZES = {"vocab_size": VOCAB, "hidden_size": HIDDEN, "num_layers": LAYERS}
NO_IDS = {"bos_token_id": None, "eos_token_id": None, "pad_token_id": None}
DECODER = NO_IDS | {
    "vocab_size": VOCAB,
    "hidden_size": HIDDEN,
    "num_hidden_layers": LAYERS,
    "max_position_embeddings": CONTEXT,
    "intermediate_size": 24,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 8,
}


def llama(folder, **options):
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**DECODER)).save_pretrained(folder, **options)


def sharded(folder):
    llama(folder, max_shard_size="20KB")
    assert len(list(folder.glob("*.safetensors"))) > 1


def multimodal(folder):
    images = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.Mistral3Config(
        text_config=transformers.MistralConfig(**DECODER, sliding_window=None), vision_config=images
    )
    transformers.Mistral3ForConditionalGeneration(config).save_pretrained(folder)


def gpt2(folder):
    sizes = {"vocab_size": VOCAB, "n_embd": HIDDEN, "n_layer": LAYERS, "n_positions": CONTEXT, "n_head": 2}
    transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, **NO_IDS)).save_pretrained(folder)


def saved_as(encoding):
    def write(folder):
        llama(folder)
        text = (folder / "config.json").read_text()
        (folder / "config.json").write_text(text, encoding=encoding, newline="\r\n")

    return write


def with_other_model_below(folder):
    llama(folder)
    (folder / "onnx").mkdir()
    other = json.loads((folder / "config.json").read_text()) | {"max_position_embeddings": 5}
    (folder / "onnx/config.json").write_text(json.dumps(other))
    make("</s>", "<other>").save(str(folder / "onnx/tokenizer.json"))


def one_gguf(folder, split=0):
    writer = gguf.GGUFWriter(folder / "model.gguf", "llama", split_max_tensors=split)
    writer.add_block_count(LAYERS)
    writer.add_context_length(CONTEXT)
    writer.add_embedding_length(HIDDEN)
    writer.add_feed_forward_length(24)
    writer.add_head_count(2)
    writer.add_layer_norm_rms_eps(1e-6)
    shapes = {"token_embd": (VOCAB, HIDDEN), "output_norm": (HIDDEN,)}
    block = dict.fromkeys(("attn_q", "attn_k", "attn_v", "attn_output"), (HIDDEN, HIDDEN))
    block |= {"attn_norm": (HIDDEN,), "ffn_norm": (HIDDEN,), "ffn_down": (HIDDEN, 24)}
    block |= {"ffn_gate": (24, HIDDEN), "ffn_up": (24, HIDDEN)}
    shapes |= {f"blk.{layer}.{name}": shape for layer in range(LAYERS) for name, shape in block.items()}
    for name, shape in shapes.items():
        writer.add_tensor(f"{name}.weight", np.ones(shape, dtype=np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def gguf_beside_a_config(folder):
    one_gguf(folder)
    transformers.LlamaConfig(**DECODER | {"max_position_embeddings": 5}).save_pretrained(folder)


FORMATS = {
    "folder": llama,
    "sharded": sharded,
    "text_config": multimodal,
    "other key names": gpt2,
    "BOM and CRLF": saved_as("utf-8-sig"),
    "UTF-16": saved_as("utf-16"),
    "another model below": with_other_model_below,
    "GGUF": one_gguf,
    "GGUF in parts": lambda folder: one_gguf(folder, split=8),
    "GGUF beside a config": gguf_beside_a_config,
}


def listed(folder: Path) -> dict[str, str]:
    paths = sorted(path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): str(path) for path in paths}


def input_files(folder: Path) -> list[InputFile]:
    return [InputFile(name=name, url=url, num_bytes=1) for name, url in listed(folder).items()]


def check_readers(folder: Path, origin: InputOrigin, sha256: str) -> None:
    known = model_at(origin)
    assert ({name: known.sizes[name] for name in SIZES}, known.seq_len) == (SIZES, CONTEXT)
    assert known.tokenizer.sha256 == sha256
    assert {name: getattr(sizes_at(origin), name) for name in SIZES} == SIZES
    assert facts_of(input_files(folder), [], "model").context_tokens == CONTEXT


@pytest.mark.not_quick
@pytest.mark.parametrize("form", FORMATS)
def test_all_model_readers_agree_with_the_import_job_for_every_file_format(form, tmp_path):
    folder = tmp_path / "my model"
    folder.mkdir()
    FORMATS[form](folder)
    make("</s>").save(str(folder / "tokenizer.json"))

    pieces = tuple(piece_of(Path(url), name=name) for name, url in listed(folder).items())
    written = run_job(IMPORT, {}, tmp_path / "import", model=pieces)["checkpoint"]
    state = tensor_files.open_pieces(written).state
    assert {name: state.model[name] for name in SIZES} == SIZES
    assert state.extra["config"]["seq_len"] == CONTEXT
    sha256 = state.extra["tokenizer_sha256"]

    assert is_external(str(folder))
    before_import = InputOrigin(entry=IMPORT, inputs={"model": InputOrigin(files=listed(folder).copy)})
    check_readers(folder, before_import, sha256)
    assert facts_of(input_files(folder), [], "model").tokenizer.sha256 == sha256
    loaded = load_model(str(folder), EngineConfig(device="cpu"))
    assert (loaded.engine.seq_len, loaded.tokenizer.sha256) == (CONTEXT, sha256)

    imported = Path(written[0].url).parent
    assert not is_external(str(imported))
    check_readers(imported, InputOrigin(files=listed(imported).copy), sha256)


def test_folder_with_two_gguf_models_is_rejected_as_ambiguous(tmp_path):
    one_gguf(tmp_path)
    shutil.copy(tmp_path / "model.gguf", tmp_path / "other.gguf")
    origin = InputOrigin(files=listed(tmp_path).copy)
    assert model_at(origin) is None
    for read in (
        lambda: sizes_at(origin),
        lambda: facts_of(input_files(tmp_path), [], "model"),
        lambda: load_model(str(tmp_path), EngineConfig(device="cpu")),
    ):
        with pytest.raises(InputError, match=r"several GGUF models[^$]*got: model\.gguf, other\.gguf"):
            read()


@pytest.mark.parametrize(
    ("content", "seq_len"),
    [
        ({"model_type": "next-year", "max_position_embeddings": 9}, 9),
        ({"model_type": "next-year", "text_config": {"max_position_embeddings": 9}}, 9),
        ({"model_type": "next-year", "text_config": None}, 0),
        (DECODER | {"model_type": "llama", "num_attention_heads": "two"}, CONTEXT),
        (DECODER | {"model_type": "llama", "num_attention_heads": 0}, CONTEXT),
    ],
)
def test_model_summary_reads_basic_sizes_even_from_an_unsupported_config(content, seq_len, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(content))
    summary = read_model(find_model(listed(tmp_path)))
    assert (summary.sizes, summary.seq_len) == (SIZES if "vocab_size" in content else {}, seq_len)


@pytest.mark.parametrize(("text", "message"), [("{", "invalid JSON"), ("[]", "not a JSON object")])
def test_damaged_config_json_error_names_the_file(text, message, tmp_path):
    (tmp_path / "config.json").write_text(text)
    with pytest.raises(FormatError, match=rf"{message}\n.*config\.json"):
        facts_of(input_files(tmp_path), [], "model")

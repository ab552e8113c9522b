"""Finds the model in a set of files, and reads its description without its weights and without torch.

    files ──find_model──► StoredModel ──read_model──► ModelSummary: sizes, context length
                          kind, URL   ──load_own_tokenizer──► the tokenizer that an import writes

A model is a tokenmill checkpoint, a Hugging Face folder or a GGUF file. The last two are *external*, and must
be imported. Planning and the import job both call ``find_model``, so a plan describes the same model that the
run will read.
"""

import contextlib
import importlib.util
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Literal

from tokenmill import storage
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, FormatError, InputError, MissingExtraError, TokenmillError
from tokenmill.models.carried import count_mtp_layers
from tokenmill.models.gguf.file import GgufFile, parts_of
from tokenmill.models.huggingface.families import read_config
from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.mtp_layouts import count_declared_blocks, find_depths
from tokenmill.models.huggingface.value_types import check_layout
from tokenmill.models.huggingface.variants import decoder_config
from tokenmill.models.layers.protocol import load_with_torch
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, NEW_TOKENS_KEY, read_index, state_of
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.storage.git_lfs import refuse_pointer_file
from tokenmill.storage.model_files import LAYOUTS, MTP_FILE, choose_weights, read_weight_map
from tokenmill.tokens.files import load_gguf_tokenizer, load_tokenizer
from tokenmill.tokens.special import PIECES_NAME, TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer

UNTRAINED_TOKENS_NAME = "untrained_tokens.json"
"""The file in which an export lists the tokens that were added to its model, and not trained yet."""
_CONFIG_NAME = "config.json"
_WEIGHT_SUFFIXES = (".safetensors", ".bin")
_GGUF_HEAD_BYTES = 4096
_GGUF_ARCHITECTURE = re.compile(rb"general\.architecture\x08\0{3}(.)\0{7}(?=.{64})", re.DOTALL)
"""Matches the architecture's key, string type and length in a GGUF header, with 64 bytes after them."""
_MAX_HEADER_BYTES = 100_000_000
"""The limit that the safetensors format sets on the header of a file."""
_COMMON_SIZES = {"vocab_size": "vocab_size", "hidden_size": "hidden_size", "num_layers": "num_hidden_layers"}
"""Maps fields of ``TransformerConfig`` to the keys that most config.json files use for them."""


class QuantizationMethod(StrEnum):
    """The values of ``quant_method`` that an import can read. See ``dequantise.METHODS`` for the formats."""

    FP8 = "fp8"
    COMPRESSED_TENSORS = "compressed-tensors"
    GPTQ = "gptq"
    AWQ = "awq"
    MXFP4 = "mxfp4"
    BITSANDBYTES = "bitsandbytes"


@dataclass(frozen=True, kw_only=True)
class StoredModel:
    """The format and location of a model, as inferred from the names of its files."""

    kind: Literal["checkpoint", "huggingface", "gguf"]
    url: str
    """The file that describes the model: ``index.json``, ``config.json``, or a GGUF file's first part."""
    files: Mapping[str, str]
    """The URL of each of the files, by its base name."""
    is_external: bool
    """Whether the files hold weights that must be imported. False for a ``config.json`` alone."""

    @property
    def folder_url(self) -> str:
        """The folder that holds the model."""
        return self.url.rpartition("/")[0]

    def check_single(self) -> None:
        """Raise ``InputError`` if the files hold several GGUF models, so it is unclear which is meant."""
        first_parts = {parts_of(name)[0] for name in self.files if name.endswith(".gguf")}
        if self.kind == "gguf" and len(first_parts) > 1:
            raise InputError(
                "the folder holds several GGUF models",
                where=self.folder_url,
                expected="one model *.gguf",
                got=", ".join(sorted(first_parts)),
                fix=f"pass the path of one of them, such as {self.url}",
            )


@dataclass(frozen=True, kw_only=True)
class ModelSummary:
    """The facts about a model that its files state, apart from the weights."""

    sizes: Mapping[str, Any] = field(default_factory=dict)
    """Fields of the model's ``TransformerConfig``. A GGUF file or an unsupported model has only a few."""
    seq_len: int = 0
    """The context length that the model was trained with, or 0 if it is unknown."""
    tokenizer_sha256: str = ""
    """The digest of the tokenizer that a checkpoint records. For other kinds, see ``load_own_tokenizer``."""
    has_new_tokens: bool = False
    """Whether a checkpoint has added tokens that it has not been trained on yet."""
    vocabulary_sha256: str = ""
    """The digest of the tokenizer's mapping of ids to tokens, if the checkpoint records it."""
    tuning: Tuning = field(default_factory=Tuning, compare=False)
    """A checkpoint's record of its fine-tuning runs."""
    num_mtp_layers: int = 0
    """The number of layers for multi-token prediction in the files. ``sizes`` lacks the carried ones."""


def find_model(files: Mapping[str, str]) -> StoredModel | None:
    """Identify the model in a mapping from file names to URLs, without reading any file.

    Returns None if there is no model. A Hugging Face folder with weights takes precedence, then a GGUF file,
    then a checkpoint. A ``config.json`` without weights comes last, because repositories of GGUF files often
    keep a copy of the original model's.

    >>> find_model({"config.json": "m/config.json", "q4.gguf": "m/q4.gguf"}).url
    'm/q4.gguf'
    """
    # Later files replace earlier ones of the same base name, so config.json wins over onnx/config.json.
    deepest_first = sorted(files.items(), key=lambda file: -file[1].count("/"))
    urls = {name.rpartition("/")[2]: url for name, url in deepest_first}
    if _CONFIG_NAME in urls and any(name.endswith(_WEIGHT_SUFFIXES) for name in urls):
        return StoredModel(kind="huggingface", url=urls[_CONFIG_NAME], files=urls, is_external=True)
    if gguf_urls := [url for name, url in urls.items() if name.endswith(".gguf")]:
        return StoredModel(kind="gguf", url=parts_of(min(gguf_urls))[0], files=urls, is_external=True)
    if INDEX_NAME in urls:
        first_index_url = next(url for name, url in files.items() if name.rpartition("/")[2] == INDEX_NAME)
        return StoredModel(kind="checkpoint", url=first_index_url, files=urls, is_external=False)
    if _CONFIG_NAME in urls:
        return StoredModel(kind="huggingface", url=urls[_CONFIG_NAME], files=urls, is_external=False)
    return None


def check_supported(model: StoredModel, implementation: str = "auto") -> None:
    """Reject an external model whose description shows that it cannot be loaded. No weights are read.

    Raises:
        InputError: there are several GGUF models.
        FormatError: the model's family, one of its options or its quantization method is not supported, or a
            local file is only a Git LFS pointer.
    """
    model.check_single()
    if model.is_external and storage.is_local(model.url):
        _refuse_pointers(model)
    if model.kind == "gguf" and storage.is_hub(model.url) and not storage.cached_copy(model.url):
        _check_remote_gguf(model.url)
    if model.kind == "gguf" and implementation == "transformers":
        fix = "pass the model's Hugging Face folder, or omit the option implementation"
        raise FormatError(
            "a GGUF file cannot be run with implementation=transformers", where=model.url, fix=fix
        )
    if model.kind != "huggingface":
        return
    content = read_hf_config(model.url)
    decoder = decoder_config(content, where=model.url)
    read_any_config(content, model.url, implementation)
    if options := content.get("quantization_config") or decoder.get("quantization_config"):
        check_quantization_method(options, where=model.folder_url)


def has_16_bit_weights(model: StoredModel) -> bool:
    """Return whether a model's ``config.json`` declares unquantized 16-bit weights.

    Quantized weights do not count, because they may need more than 16 bits once dequantized.
    """
    return model.kind == "huggingface" and read_stated_dtype(model.url) in ("bfloat16", "float16")


def read_stated_dtype(config_url: str) -> str:
    """Return the dtype of the weights according to a ``config.json``, or "" if they are quantized."""
    values = _read_flat_config(config_url)
    dtype = values.get("dtype") or values.get("torch_dtype")  # transformers has renamed the key
    return "" if values.get("quantization_config") else str(dtype or "")


def has_mappable_weights(model: StoredModel) -> bool:
    """Return whether a Hugging Face model is in unquantized safetensors files, locally or on the Hub."""
    if model.kind != "huggingface" or not (storage.is_local(model.url) or storage.is_hub(model.url)):
        return False
    is_quantized = _read_flat_config(model.url).get("quantization_config")
    return not is_quantized and any(name.endswith(".safetensors") for name in model.files)


def _read_flat_config(url: str) -> dict[str, Any]:
    """Read a ``config.json``, with the keys of its ``text_config`` merged into the top level."""
    content = read_hf_config(url)
    text_config = content.get("text_config")
    return content | text_config if isinstance(text_config, dict) else content


def needs_transformers(content: Mapping[str, Any], where: str, implementation: str) -> bool:
    """Return whether the model of a ``config.json`` will be run by the transformers library."""
    if implementation != "auto":
        return implementation == "transformers"
    name = decoder_config(content, where=where).get("model_type")
    return isinstance(name, str) and name not in FAMILIES


def read_any_config(
    content: Mapping[str, Any], where: str, implementation: str = "auto"
) -> tuple[TransformerConfig, int]:
    """Return a model's config and context length, using tokenmill's families or else transformers.

    Raises:
        FormatError: neither can run the model.
        ConfigError: the model needs remote code that is not allowed.
        MissingExtraError: the model needs torch and transformers, which are not installed.
    """
    if not needs_transformers(content, where, implementation):
        return read_config(decoder_config(content, where=where), where=where)
    if importlib.util.find_spec("torch") is None:
        raise MissingExtraError.of("torch", "transformers", f"the model {content.get('model_type')}")
    found: tuple[TransformerConfig, int] = load_with_torch("whole.published_config").describe_model(
        content, where
    )
    return found


def _refuse_pointers(model: StoredModel) -> None:
    """Raise an error if a file that the import reads is only a Git LFS pointer.

    Other files are not checked, because a clone may have pulled only one format.
    """
    if model.kind == "gguf":
        urls = list(parts_of(model.url))
    else:
        top_files = {
            name: url for name, url in model.files.items() if url == storage.join(model.folder_url, name)
        }
        weight_names = choose_weights(
            top_files, lambda index: read_weight_map(storage.read_json(top_files[index]), top_files[index])
        )
        tokenizers = [name for name in (TOKENIZER_NAME, PIECES_NAME) if name in top_files]
        # Of the two tokenizer formats, check only the first one that the folder has.
        urls = [storage.join(model.folder_url, name) for name in (*weight_names, *tokenizers[:1])]
    for url in filter(storage.exists, urls):  # the import reports a missing file
        refuse_pointer_file(storage.local_path(url), url)


def _check_remote_gguf(url: str) -> None:
    """Check the architecture in the first bytes of a remote GGUF file.

    If it is stated later in the file, the import checks it.
    """
    head = storage.read_range(url, 0, _GGUF_HEAD_BYTES).data
    if match := _GGUF_ARCHITECTURE.search(head):
        name_length = match[1][0]
        name = head[match.end() : match.end() + name_length].decode(errors="replace")
        with contextlib.suppress(ImportError):  # the table needs torch, and a plan must work without it
            from tokenmill.models.gguf.config import Metadata

            Metadata({"general.architecture": name}, where=url)  # raises if the architecture is not supported


def check_quantization_method(options: Any, *, where: str) -> None:
    """Raise ``FormatError`` if the method of a ``quantization_config`` is unknown."""
    name = str(options.get("quant_method") if isinstance(options, Mapping) else options)
    if name not in list(QuantizationMethod):
        raise FormatError(
            "unknown quantisation method",
            where=f"{where}, quantization_config.quant_method",
            expected=", ".join(QuantizationMethod),
            got=name,
            fix="use a version of the model whose weights are in bfloat16",
        )


def read_model(model: StoredModel, implementation: str = "auto") -> ModelSummary:
    """Read the sizes and the context length of a model. The summary of a remote GGUF file is empty.

    Raises:
        InputError: a file is missing, or there are several GGUF models.
        FormatError: a file is damaged.
        VersionError: another version of tokenmill wrote the checkpoint.
    """
    if model.kind == "huggingface":
        return replace(
            _read_huggingface(model.url, implementation),
            num_mtp_layers=_count_mtp_blocks(model),
            has_new_tokens=UNTRAINED_TOKENS_NAME in model.files,
        )
    if model.kind == "gguf":
        file = _open_gguf(model)
        return _read_gguf(file) if file else ModelSummary()
    state = state_of(read_index(model.url))
    return ModelSummary(
        sizes=state.model,
        seq_len=state.context_len,
        tokenizer_sha256=state.extra.get("tokenizer_sha256", ""),
        vocabulary_sha256=state.extra.get("vocabulary_sha256", ""),
        has_new_tokens=NEW_TOKENS_KEY in state.extra,
        tuning=Tuning.from_extra(state.extra),
        num_mtp_layers=count_mtp_layers(state),
    )


def load_own_tokenizer(model: StoredModel) -> Tokenizer | None:
    """Load the tokenizer that comes with an external model.

    Returns None if the model has no tokenizer, or is a remote GGUF file.

    Raises:
        FormatError: the tokenizer is damaged.
        ConfigError: the tokenizer's end token is unknown.
    """
    if model.kind == "gguf":
        file = _open_gguf(model)
        return load_gguf_tokenizer(file.metadata, model.files, where=model.url) if file else None
    if model.kind == "checkpoint" or not model.files.keys() & {TOKENIZER_NAME, PIECES_NAME}:
        return None
    files = [InputFile(name=name, url=url, num_bytes=0) for name, url in model.files.items()]
    return load_tokenizer(files, where=model.folder_url, is_lazy=True)


def read_hf_config(url: str) -> dict[str, Any]:
    """Return the content of a ``config.json``, in UTF-8 or UTF-16, with or without a byte order mark.

    Raises:
        InputError: the file is missing.
        FormatError: the file is not a JSON object.
    """
    try:
        content = json.loads(storage.read_bytes(url))
    except (ValueError, RecursionError) as error:
        raise FormatError("invalid JSON", where=url, got=str(error)) from error
    if not isinstance(content, dict):
        raise FormatError("the model config is not a JSON object", where=url, got=type(content).__name__)
    check_layout(content, url)
    return content


def _read_huggingface(url: str, implementation: str) -> ModelSummary:
    content = read_hf_config(url)
    try:
        sizes, seq_len = read_any_config(content, url, implementation)
    except (FormatError, ConfigError, MissingExtraError):  # the import explains what it does not support
        return _read_common_keys(content)
    return ModelSummary(sizes=plain(sizes), seq_len=seq_len)


def _count_mtp_blocks(model: StoredModel) -> int:
    """Return the number of MTP blocks in a Hugging Face folder, or 0 if its tensor names cannot be read.

    The names decide, since transformers saves a model without the blocks that its config still declares.
    """
    content = read_hf_config(model.url)
    if not count_declared_blocks(content):
        return 0
    with contextlib.suppress(TokenmillError, ValueError):  # the import reports a damaged file
        return len(set(find_depths(_read_tensor_names(model), content).values()))
    return 0


def _read_tensor_names(model: StoredModel) -> list[str]:
    """Return the names of the tensors in a folder's safetensors files, without reading any weights."""
    index_url, single_url = map(model.files.get, LAYOUTS[0])
    names = _read_header_names(model.files[MTP_FILE]) if MTP_FILE in model.files else []
    if index_url:
        names += read_weight_map(storage.read_json(index_url), index_url)
    elif single_url:
        names += _read_header_names(single_url)
    return names


def _read_header_names(url: str) -> list[str]:
    """Return the keys in the header of a safetensors file."""
    # The file starts with the length of its JSON header, in 8 bytes.
    header_bytes = int.from_bytes(storage.read_range(url, 0, 8).data, "little")
    if header_bytes > _MAX_HEADER_BYTES:
        return []
    return list(json.loads(storage.read_range(url, 8, header_bytes).data))


def _read_common_keys(content: Mapping[str, Any]) -> ModelSummary:
    """Read the sizes that most families of transformers store under the same keys."""
    text_config = content.get("text_config")
    decoder = text_config if isinstance(text_config, Mapping) else content
    numbers = {key: value for key, value in decoder.items() if isinstance(value, int)}
    sizes = {ours: numbers[theirs] for ours, theirs in _COMMON_SIZES.items() if theirs in numbers}
    return ModelSummary(sizes=sizes, seq_len=numbers.get("max_position_embeddings", 0))


def _open_gguf(model: StoredModel) -> GgufFile | None:
    model.check_single()
    if not storage.is_local(model.url):  # the parser memory-maps the file, so it would download all of it
        return None
    return GgufFile(storage.local_path(model.url), where=model.url)


def _read_gguf(file: GgufFile) -> ModelSummary:
    """Read the sizes that all GGUF architectures store under the same keys.

    ``gguf.config`` can read the other options too, but needs torch.
    """
    prefix = f"{file.metadata.get('general.architecture')}."
    numbers = {
        key.removeprefix(prefix): value for key, value in file.metadata.items() if isinstance(value, int)
    }
    sizes = {}
    if "embedding_length" in numbers:
        sizes["hidden_size"] = numbers["embedding_length"]
    if "block_count" in numbers:  # the import leaves out the blocks for multi-token prediction
        sizes["num_layers"] = numbers["block_count"] - numbers.get("nextn_predict_layers", 0)
    embedding = file.tensors.get("token_embd.weight")
    if embedding and embedding.shape:
        sizes["vocab_size"] = embedding.shape[0]
    return ModelSummary(sizes=sizes, seq_len=numbers.get("context_length", 0))

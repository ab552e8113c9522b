"""Import and export Hugging Face (HF) model folders, on the CPU.

Training, alignment and inference load published models with ``HfModel``, and exports are written with
``stream_hf_files``. A family is the description of one HF ``model_type`` in ``family_table``. A model
without a family is run by the transformers library instead.

A tensor table (``families.tensor_table``) maps each HF tensor to tokenmill's parameters. Import splits and
stacks the tensors by that table, and export concatenates the parameters. Both work one tensor at a time, so a
model need not fit into memory twice.
"""

import contextlib
import functools
import json
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.errors import FormatError
from tokenmill.models.carried import Carried
from tokenmill.models.checkpoint.safetensors_writer import (
    FileParts,
    TensorSpool,
    sort_like_library,
    stream_file,
)
from tokenmill.models.huggingface import tensor_names
from tokenmill.models.huggingface.carried_export import CarriedExport, TensorSet
from tokenmill.models.huggingface.dequantise import DequantisedWeights
from tokenmill.models.huggingface.families import family_of, read_config, tensor_table, write_config
from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.mtp_layouts import (
    count_declared_blocks,
    export_table,
    find_depths,
    is_unlisted,
)
from tokenmill.models.huggingface.quantise import QuantisedFormat, check_packable, is_packed
from tokenmill.models.huggingface.tensor_names import TensorPart
from tokenmill.models.huggingface.variants import (
    BaseModelWeights,
    StateSpacesWeights,
    TextModelWeights,
    UnstackedExperts,
    as_transformers,
    decoder_config,
    find_encoder,
    has_encoders,
    has_text_part,
    is_state_spaces,
    text_only_name,
)
from tokenmill.models.huggingface.weight_files import (
    INDEX_NAME,
    ONE_FILE,
    RenamedWeights,
    WeightFiles,
    WeightSource,
)
from tokenmill.models.parameters import check_finite, exact_names
from tokenmill.models.stored import needs_transformers, read_any_config, read_hf_config
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.published_files import ExportedTensors, code_files, list_unloaded, read_tensors
from tokenmill.models.whole.tensors import list_paths
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.storage.model_files import MTP_FILE

_log = logging.getLogger("tokenmill.models")

CONFIG_NAME = "config.json"
MULTIMODAL_KEY = "is_multimodal"
"""Key in a checkpoint's ``extra`` that marks it as the unchanged text decoder of a multimodal model."""
_SCORE = "score.weight"
"""Name of the output layer that a ``…ForSequenceClassification`` model has instead of ``lm_head``."""
_EMBEDDING = "embed_tokens.weight"
"""Name of the token embedding within the decoder of a multimodal model."""
_INV_FREQ = "rotary_emb.inv_freq"
"""Suffix of the RoPE frequencies in old files. They are ignored, since the config determines them."""
_DTYPE_NAMES = {torch.float32: "float32", torch.bfloat16: "bfloat16", torch.float16: "float16"}
_FILE_BYTES = 5_000_000_000
_NUM_EXPERT_STACKS = 3
"""Number of tensors in which a block stacks the matrices of its experts: gate, up and down."""


@dataclass(frozen=True)
class StoredView:
    """A parameter, or one expert's slice of it, which may share memory with a memory-mapped file."""

    values: Tensor
    expert: int | None
    """The expert's index, or None if ``values`` is the whole parameter."""
    place: Mapping[str, Any]
    """The location of the values in the weight files, as ``WeightFiles.locate`` returns it."""


class HfModel:
    """A model in a Hugging Face folder on a local disk, in an object store or on the Hub.

    ``implementation`` chooses the code that runs the model: ``tokenmill``, ``transformers``, or ``auto``,
    which uses transformers if tokenmill has no family for the model. ``is_carrying`` says that the caller
    keeps the encoders and the MTP blocks (see ``find_carried``), so that no warning calls them left out.

    Raises:
        InputError: a file is missing.
        FormatError: the family is not known, or a file is damaged.

    Attributes:
        config: the model's config.
        seq_len: the training sequence length.
        folder_url: the folder, as it was given.
        has_score: whether this is a reward model, whose output layer is ``score.weight``.
        is_multimodal: whether the model is the text decoder of a multimodal model in the folder.
    """

    def __init__(self, folder_url: str, implementation: str = "auto", *, is_carrying: bool = False) -> None:
        self.folder_url = folder_url
        where = storage.join(folder_url, CONFIG_NAME)
        content = read_hf_config(where)
        self._content = content
        if needs_transformers(content, where, implementation):
            self._open_with_transformers(content, where)
        else:
            self._open_family(content, where)
        self.is_carrying: bool = is_carrying and not self.has_score  # a reward model is never exported

    @functools.cached_property
    def files(self) -> WeightFiles:
        """The folder's weight files."""
        return WeightFiles(self.folder_url, declares_mtp=count_declared_blocks(self._content) > 0)

    def find_carried(self) -> tuple[Carried, list[str]]:
        """Return the record and the stored names of the tensors that an import carries."""
        depths = self._mtp_depths
        names = [name for name in self.files.names if name in depths]
        carried = Carried(num_mtp_layers=len(set(depths.values())), config=self._content)
        other_names = self._list_unloaded() if self.config.transformers is not None else []
        if other_names:
            return replace(carried, has_other_tensors=True), [*names, *other_names]
        if not self.is_multimodal:
            return carried, names
        encoder_names = [name for name in self.files.names if find_encoder(name)]
        embedding = next(
            (name for name in self.files.names if text_only_name(name) == f"model.{_EMBEDDING}"),
            f"model.{_EMBEDDING}",
        )
        encoders = _list_encoders(encoder_names)
        carried = replace(carried, encoders=encoders, decoder_prefix=embedding.removesuffix(_EMBEDDING))
        return carried, [*encoder_names, *names]

    def _list_unloaded(self) -> list[str]:
        """Return the stored names of the tensors that transformers does not load, with their scales."""
        unloaded = set(list_unloaded(self.config, self._weights, self.folder_url))
        modules = {name.rpartition(".")[0] for name in unloaded}
        # Dequantization hides the stored parts of a quantized matrix, which share its module.
        hidden = set(self.files.names) - set(self._weights.names) - self._mtp_depths.keys()
        unloaded |= {name for name in hidden if name.rpartition(".")[0] in modules}
        return [name for name in self.files.names if name in unloaded]

    def _without_mtp(self, loaded_names: Iterable[str] = ()) -> WeightSource:
        """Find the MTP blocks, and return the other tensors of the weight files.

        If ``loaded_names``, the tensors of the model's class, include MTP blocks, they are ordinary weights.
        """
        are_loaded = find_depths(loaded_names, self._content)
        self._mtp_depths = {} if are_loaded else find_depths(self.files.names, self._content)
        kept_names = {name: name for name in self.files.names if name not in self._mtp_depths}
        return RenamedWeights(self.files, kept_names)

    def _open_with_transformers(self, content: Mapping[str, Any], where: str) -> None:
        """Open a model that the transformers library runs."""
        self.config, self.seq_len = read_any_config(content, where, "transformers")
        self.has_score = False
        # Adapters and exports of such a model use the published tensor names in any case.
        self.is_multimodal = False
        self._weights = self._without_mtp(
            path for paths in list_paths(self.config).values() for path in paths
        )
        text_config = content.get("text_config") or {}
        if options := content.get("quantization_config") or text_config.get("quantization_config"):
            self._weights = DequantisedWeights(self._weights, options, where=self.folder_url)

    def _open_family(self, content: Mapping[str, Any], where: str) -> None:
        """Open a model of a family that tokenmill implements.

        The weight files are wrapped in adapters until they look like those of an ordinary, unquantised text
        model.
        """
        folder_url = self.folder_url
        self.is_multimodal = has_encoders(content)
        if is_state_spaces(content):
            content = as_transformers(content, where=where)
            weights: WeightSource = StateSpacesWeights(self._without_mtp())
        elif has_text_part(content):
            text_model = TextModelWeights(self._without_mtp(), content)
            content = text_model.content
            weights = text_model
        else:
            weights = self._without_mtp()
        self.config, self.seq_len = read_config(content, where=where)
        self._is_quantized = bool(content.get("quantization_config"))
        if options := content.get("quantization_config"):
            weights = DequantisedWeights(weights, options, where=folder_url)
        family = FAMILIES[content["model_type"]]
        self._family = family
        if self.config.experts and family.experts and family.experts.experts:
            weights = UnstackedExperts(weights, num_experts=self.config.experts.num_experts, where=folder_url)
        embedding_module = next(iter(family.ends))
        weights = BaseModelWeights(weights, embedding=f"{embedding_module}.weight")
        self._weights = weights
        self._head = next(f"{module}.weight" for module, name in family.ends.items() if name == "head")
        self._names = self._find_used_names()
        self.has_score = _SCORE in self._names

    def _find_used_names(self) -> set[str]:
        """Return the names of the decoder's stored tensors, without those that it is known not to use.

        Unused tensors include the key and value tensors of blocks that share the KV cache of an earlier
        block.
        """
        num_layers = self.config.num_layers
        shared_kv_layers = range(num_layers - self.config.num_shared_kv_layers, num_layers)
        unused_prefixes = tuple(
            f"model.layers.{layer}.self_attn.{kind}_" for layer in shared_kv_layers for kind in "kv"
        )
        names = {
            name
            for name in self._weights.names
            if not name.endswith(_INV_FREQ) and not name.startswith(unused_prefixes)
        }
        if ignored_pattern := self._family.ignored:
            names -= {name for name in names if re.search(ignored_pattern, name)}
        return names

    def tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the name and value of each parameter, one at a time and in the file's dtype.

        Each value is a copy, so a running model is not affected if its files are overwritten.

        Raises:
            FormatError: tensors are missing or unexpected, or have the wrong shape.
        """
        for name, views in self.views():
            value = join_views(views)
            yield name, value.clone() if value is views[0].values else value

    def views(self) -> Iterator[tuple[str, list[StoredView]]]:
        """Yield the name and the stored views of each parameter, like ``tensors`` but without copying.

        A model must not keep the views, because their values change when the files are overwritten.
        """
        if self.config.transformers is not None:
            for name, value in read_tensors(self.config, self._weights, self.folder_url):
                yield name, [StoredView(value, None, self.files.locate(value))]
            return
        table = tensor_names.tensor_table(self.config, self._family)
        shapes = shapes_of(self.config)
        # A reward model has ``score.weight`` in place of the output layer.
        if self.has_score:
            self._check_score()
            table.pop(self._head, None)
            self._names.discard(self._head)
            table[_SCORE] = (TensorPart(name=_SCORE),)
            shapes[_SCORE] = (1, self.config.hidden_size)
        elif self.config.tied_embeddings:
            self._check_tied_head(next(iter(table)))  # the embedding is the table's first tensor
        if self._is_quantized:  # AutoGPTQ stored a bias of zeros for every packed layer that has none
            biases = {name for name in self._names - table.keys() if name.endswith(".bias")}
            self._names -= {name for name in biases if not self._weights.read(name).any()}
        check_names(self._names, table, where=self.folder_url)
        self.warn_of_left_out()
        yield from _list_views(table, shapes, self._weights.read, self.files.locate, where=self.folder_url)

    def warn_of_left_out(self) -> None:
        """Log a warning that lists the encoders in the files, if they are neither loaded nor carried."""
        # A decoder that was saved alone has no config for any encoders in its files, so they are not carried.
        are_carried = self.is_carrying and self.is_multimodal
        if self.config.transformers is not None or are_carried:
            return
        encoders = _list_encoders(self.files.names)
        if encoders:
            _log.warning(
                "%s: only the text decoder is read, without %s", self.folder_url, " and ".join(encoders)
            )

    def _check_score(self) -> None:
        """Raise FormatError unless the classifier has exactly one output, as a reward model does."""
        if (num_labels := len(self._weights.read(_SCORE))) != 1:
            raise FormatError(
                "a classifier with several outputs cannot be used as a reward model",
                where=f"{self.folder_url}, {_SCORE}",
                expected="num_labels 1",
                got=str(num_labels),
                fix="call it from a reward function: {kind: function, function: MODULE.NAME}",
            )

    def _check_tied_head(self, embedding: str) -> None:
        """Skip a stored copy of a tied output layer, provided it equals the embedding."""
        head = self._head
        if head not in self._names or embedding not in self._names:
            return
        # Check for NaN first, which would otherwise be reported as a difference from the embedding.
        stored = check_finite(self._weights.read(head), where=f"{self.folder_url}, {head}")
        if not torch.equal(stored, self._weights.read(embedding)):
            raise FormatError(
                "the embeddings are tied, but the stored output layer differs",
                where=f"{self.folder_url}, {head}",
                expected=f"the values of {embedding}",
                got="different values",
                fix=f"set tie_word_embeddings to false in {CONFIG_NAME} to use the stored output layer, "
                "or remove that tensor",
            )
        self._names.remove(head)


def _list_encoders(names: Iterable[str]) -> tuple[str, ...]:
    """Return the encoders that have tensors among ``names``, with the vision encoder first."""
    return tuple(sorted({find_encoder(name) for name in names} - {""}, reverse=True))


def is_multimodal_decoder(state: State) -> bool:
    """Return whether a checkpoint is the decoder of a multimodal model, whose names its adapters must use."""
    if state.model.get("transformers"):  # such a model has the published names in any case
        return False
    return bool(state.extra.get(MULTIMODAL_KEY) or Carried.from_state(state).encoders)


def assemble_parameters(
    table: Mapping[str, tuple[TensorPart, ...]],
    shapes: Mapping[str, tuple[int, ...]],
    read: Callable[[str], Tensor],
    *,
    where: str,
) -> Iterator[tuple[str, Tensor]]:
    """Yield the name and value of each tokenmill parameter, built from the tensors of a file.

    Args:
        table: the parameters that each stored tensor holds, by the tensor's name.
        shapes: the shape of each parameter, by name.
        read: a function that returns a stored tensor by name.
        where: the model's location, for error messages.

    Raises:
        FormatError: a tensor has the wrong shape.
    """
    for name, views in _list_views(table, shapes, read, lambda _: {}, where=where):
        yield name, join_views(views)


def join_views(views: Sequence[StoredView]) -> Tensor:
    """Join the views of one parameter into a contiguous tensor, stacking them if they are experts."""
    if views[0].expert is None:
        return views[0].values.contiguous()
    return torch.stack([view.values for view in views])


def _list_views(
    table: Mapping[str, tuple[TensorPart, ...]],
    shapes: Mapping[str, tuple[int, ...]],
    read: Callable[[str], Tensor],
    locate: Callable[[Tensor], Mapping[str, Any]],
    *,
    where: str,
) -> Iterator[tuple[str, list[StoredView]]]:
    """Split each stored tensor by ``table``, and yield the views of each parameter once it is complete.

    A parameter whose experts are stored separately is complete when its last expert has been read.
    """
    pending_views: dict[str, list[StoredView]] = {}
    for stored_name, parts in table.items():
        tensor_location = f"{where}, {stored_name}"
        stored = check_finite(read(stored_name), where=tensor_location)
        for part, piece in zip(
            parts, split_tensor(stored, parts, shapes, where=tensor_location), strict=True
        ):
            pending_views.setdefault(part.name, []).append(StoredView(piece, part.expert, locate(piece)))
            if part.expert is None or len(pending_views[part.name]) == shapes[part.name][0]:
                yield part.name, pending_views.pop(part.name)


def split_tensor(
    value: Tensor, parts: tuple[TensorPart, ...], shapes: Mapping[str, tuple[int, ...]], *, where: str
) -> tuple[Tensor, ...]:
    """Split a stored tensor into tokenmill parameters."""
    part_shapes = [_part_shape(part, shapes) for part in parts]
    expected = _stored_shape(parts, part_shapes)
    if tuple(value.shape) != expected:
        raise FormatError(
            "a tensor's shape does not match the config",
            where=where,
            expected=str(expected),
            got=str(tuple(value.shape)),
        )
    # Undo the layout. This is the inverse of ``join_parameters``.
    if parts[0].is_stacked:
        interleaved = (value[..., start :: len(parts)] for start in range(len(parts)))
        return tuple(piece.transpose(1, 2) if piece.ndim > 2 else piece for piece in interleaved)
    if parts[0].is_fused:
        return tuple(value.chunk(len(parts), dim=1))
    value = value.t() if parts[0].is_transposed else value
    # The rows come in groups, and each group has some rows of every parameter.
    num_groups = parts[0].num_groups
    groups = torch.unflatten(value, 0, (num_groups, -1))
    rows_per_group = [shape[0] // num_groups for shape in part_shapes]
    pieces = [piece.flatten(0, 1) for piece in torch.split(groups, rows_per_group, dim=1)]
    return tuple(_permute_heads(piece, part.order) for piece, part in zip(pieces, parts, strict=True))


def _stored_shape(parts: tuple[TensorPart, ...], part_shapes: Sequence[tuple[int, ...]]) -> tuple[int, ...]:
    """Return the shape of the stored tensor that holds ``parts``. ``TensorPart`` describes the layouts."""
    first_shape = part_shapes[0]
    stored = (sum(shape[0] for shape in part_shapes), *first_shape[1:])
    if parts[0].is_stacked:
        num_experts, *expert_shape = first_shape
        stored = (num_experts, *reversed(expert_shape[1:]), expert_shape[0] * len(parts))
    if parts[0].is_fused:
        stored = (first_shape[0], sum(shape[1] for shape in part_shapes), first_shape[2])
    return stored[::-1] if parts[0].is_transposed else stored


def check_names(found: Iterable[str], wanted: Iterable[str], *, where: str) -> None:
    """Raise FormatError if tensors are missing or unexpected."""
    missing = sorted(set(wanted) - set(found))
    unknown = sorted(set(found) - set(wanted))
    for problem, names in (("lacks tensors", missing), ("has unexpected tensors", unknown)):
        if names:
            raise FormatError(
                f"the model {problem}",
                where=where,
                got=", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else ""),
            )


def shapes_of(config: TransformerConfig) -> dict[str, tuple[int, ...]]:
    """Return the shape of every parameter and persistent buffer of a model, by name."""
    with torch.device("meta"):
        model = Transformer(config)
    return {name: tuple(value.shape) for name, value in model.state_dict().items()}


def exact_names_of(config: TransformerConfig) -> set[str]:
    """Return the names of the model's tensors that must stay in at least float32."""
    with torch.device("meta"):
        return exact_names(Transformer(config))


@dataclass(frozen=True, kw_only=True)
class WeightsOutput:
    """The size and the destination of an export's weight files."""

    max_bytes: int = _FILE_BYTES
    """The maximum size of the tensors in one file, before quantisation."""
    folder_url: str = ""
    """The folder that the caller writes the files to. The ``TensorSpool`` is created there too."""


def hf_files(
    config: TransformerConfig, read: Callable[[str], Tensor], *, file_bytes: int = _FILE_BYTES, **options: Any
) -> Iterator[tuple[str, bytes]]:
    """Yield the files of ``stream_hf_files``, each whole in memory. This suits only a small model."""
    for name, parts in stream_hf_files(config, read, files=WeightsOutput(max_bytes=file_bytes), **options):
        yield name, b"".join(parts)


def stream_hf_files(
    config: TransformerConfig,
    read: Callable[[str], Tensor],
    *,
    seq_len: int,
    dtype: torch.dtype,
    files: WeightsOutput,
    packing: QuantisedFormat | None = None,
    carried: CarriedExport | None = None,
) -> Iterator[tuple[str, FileParts]]:
    """Yield the files of a model's Hugging Face folder, with the index and the config last.

    Args:
        config: the model's config.
        read: a function that returns a parameter by name.
        seq_len: the training sequence length.
        dtype: the dtype of the stored tensors. Tensors that need float32, such as a router's bias, keep it.
        files: the size and the destination of the weight files.
        packing: the format to which the weights of linear layers are quantised. None stores them in
            ``dtype``.
        carried: the published tensors that the model's checkpoint carries, if they are to be exported.

    Yields:
        The name and the content of each file. The content is computed one tensor at a time, and must be
        consumed before the next file is requested.

    Raises:
        FormatError: no family has this model's options, or the dtype is not supported.
    """
    if dtype not in _DTYPE_NAMES:
        raise FormatError(
            "unsupported export dtype",
            where="dtype",
            expected=", ".join(_DTYPE_NAMES.values()),
            got=str(dtype),
        )
    read = fold_mup_factors(config, read)
    content = write_config(config, seq_len=seq_len, dtype=_DTYPE_NAMES[dtype])
    if packing is not None:
        check_packable(config)
        content["quantization_config"] = dict(packing.options)
    for name, data in code_files(config).items():
        yield name, iter([data])
    tensor_sets = list(_list_tensor_sets(config, read, dtype, packing, carried.rename if carried else str))
    if carried is not None:
        content = carried.describe(content)
        tensor_sets += carried.list_tensor_sets(read, dtype)
    family = FAMILIES.get(decoder_config(content, where=CONFIG_NAME).get("model_type", ""))
    listed = [tensor_set for tensor_set in tensor_sets if not is_unlisted(tensor_set.mtp_name, family)]
    unlisted = [tensor_set for tensor_set in tensor_sets if is_unlisted(tensor_set.mtp_name, family)]
    groups = _file_groups(listed, dtype.itemsize, files.max_bytes)
    yield from _weight_files(groups, unlisted, files.folder_url)
    yield CONFIG_NAME, iter([_dump(content)])


def _weight_files(
    groups: Sequence[Sequence[TensorSet]], unlisted: Sequence[TensorSet], folder_url: str
) -> Iterator[tuple[str, FileParts]]:
    """Yield a file for each group of tensors, one for the unlisted MTP tensors, and then the index."""
    weight_map: dict[str, str] = {}
    total_bytes = 0
    for number, group in enumerate(groups, start=1):
        file = ONE_FILE if len(groups) == 1 else f"model-{number:05d}-of-{len(groups):05d}.safetensors"
        with _open_weight_file(group, folder_url) as (templates, parts):
            total_bytes += sum(template.nbytes for template in templates.values())
            weight_map |= dict.fromkeys(templates, file)
            yield file, parts
    if unlisted:
        with _open_weight_file(unlisted, folder_url) as (_, parts):
            yield MTP_FILE, parts
    if len(groups) > 1 or unlisted:  # without an index, vLLM reads every safetensors file of the folder
        index = {"metadata": {"total_size": total_bytes}, "weight_map": dict(sorted(weight_map.items()))}
        yield INDEX_NAME, iter([_dump(index)])


@contextlib.contextmanager
def _open_weight_file(
    tensor_sets: Iterable[TensorSet], folder_url: str
) -> Iterator[tuple[dict[str, Tensor], FileParts]]:
    """Yield the templates of a file's tensors by name, and the file's content.

    The file's header needs all dtypes and shapes. So sets without a template, such as quantized matrices, are
    computed first, and wait in a temporary file.
    """
    templates: dict[str, Tensor] = {}
    deferred: dict[str, TensorSet] = {}
    with contextlib.closing(TensorSpool(folder_url)) as spool:
        for tensor_set in tensor_sets:
            if tensor_set.template is None:
                templates |= {name: spool.add(name, value) for name, value in tensor_set.make().items()}
            else:
                name, template = tensor_set.template
                templates[name] = template
                deferred[name] = tensor_set

        def read(name: str) -> Tensor:
            return deferred[name].make()[name] if name in deferred else spool.read(name)

        yield templates, stream_file(sort_like_library(templates), read, {"format": "pt"})


def fold_mup_factors(config: TransformerConfig, read: Callable[[str], Tensor]) -> Callable[[str], Tensor]:
    """Wrap ``read`` to fold the muP factors into the weights: other libraries have no such factors."""
    if config.mup_base_hidden_size and config.norm_adds_one:
        raise FormatError(
            "the muP factors cannot be folded into norms that add 1 to their weights",
            where="norm_adds_one",
            expected="false with mup_base_hidden_size",
            got="true",
        )
    return lambda name: apply_mup_factor(config, name, read(name))


def apply_mup_factor(config: TransformerConfig, name: str, values: Tensor) -> Tensor:
    """Multiply a parameter, or a part of it, by its muP factor."""
    scaled_query = "query" if config.qk_norm == "none" else "query_norm"  # a norm would cancel the factor
    factors = {
        r"^(mtp\.\d+\.)?norm\.(weight|bias)$": 1 / config.width_factor,
        r"\.router\.weight$": 1 / config.width_factor,
        rf"\.attention\.{scaled_query}\.(weight|bias)$": config.mup_score_factor,
    }
    factor = next((value for pattern, value in factors.items() if re.search(pattern, name)), 1.0)
    return values if factor == 1 else values * factor


def _list_tensor_sets(
    config: TransformerConfig,
    read: Callable[[str], Tensor],
    dtype: torch.dtype,
    packing: QuantisedFormat | None,
    rename: Callable[[str], str],
) -> Iterator[TensorSet]:
    """Yield each set of tensors that must go into the same file, without computing the tensors yet.

    ``rename`` gives a tensor's exported name, from its name in the model's family.
    """
    float32_names = exact_names_of(config)
    if config.transformers is not None:
        exported = ExportedTensors(config, read)
        for names in exported.groups:
            convert = functools.partial(
                exported.convert, names, lambda name: torch.float32 if name in float32_names else dtype
            )
            yield TensorSet(exported.count_values(names), convert)
        return

    shapes = shapes_of(config)
    # Each expert's matrix is a slice of a stack, which would otherwise be read once for every expert.
    read_stack = functools.lru_cache(maxsize=_NUM_EXPERT_STACKS)(read)

    def describe(name: str, parts: tuple[TensorPart, ...], mtp_name: str = "") -> TensorSet:
        shape = _stored_shape(parts, [_part_shape(part, shapes) for part in parts])
        join = functools.partial(join_parameters, parts, read if parts[0].expert is None else read_stack)
        num_values = _num_values(parts, shapes)
        if packing is not None and is_packed(name, shape):
            return TensorSet(num_values, lambda: packing.pack(name, join()), mtp_name)
        stored_dtype = torch.float32 if any(part.name in float32_names for part in parts) else dtype
        template = torch.empty(shape, dtype=stored_dtype, device="meta")
        return TensorSet(num_values, lambda: {name: join().to(stored_dtype)}, mtp_name, (name, template))

    for name, parts in tensor_table(config).items():
        yield describe(rename(name), parts)
    for name, parts in export_table(config, FAMILIES[family_of(config)]).items():
        yield describe(rename(name), parts, mtp_name=name)


def _file_groups(tensor_sets: Iterable[TensorSet], itemsize: int, limit: int) -> list[list[TensorSet]]:
    """Group consecutive sets of tensors into files of at most ``limit`` bytes.

    A set that is larger than the limit gets its own file.
    """
    groups: list[list[TensorSet]] = [[]]
    group_bytes = 0
    for tensor_set in tensor_sets:
        size = tensor_set.num_values * itemsize
        if groups[-1] and group_bytes + size > limit:
            groups.append([])
            group_bytes = 0
        groups[-1].append(tensor_set)
        group_bytes += size
    return groups


def _num_values(parts: tuple[TensorPart, ...], shapes: Mapping[str, tuple[int, ...]]) -> int:
    return sum(torch.Size(_part_shape(part, shapes)).numel() for part in parts)


def _part_shape(part: TensorPart, shapes: Mapping[str, tuple[int, ...]]) -> tuple[int, ...]:
    return shapes[part.name] if part.expert is None else shapes[part.name][1:]


def join_parameters(parts: tuple[TensorPart, ...], read: Callable[[str], Tensor]) -> Tensor:
    """Build one stored tensor from the tokenmill parameters that ``parts`` lists."""
    if parts[0].is_stacked:
        values = [read(part.name) for part in parts]
        values = [value.transpose(1, 2) if value.ndim > 2 else value for value in values]
        return torch.stack(values, dim=-1).flatten(-2)
    if parts[0].is_fused:
        return torch.cat([read(part.name) for part in parts], dim=1)
    pieces = []
    for part in parts:
        value = read(part.name) if part.expert is None else read(part.name)[part.expert]
        inverse_order = (
            None if part.order is None else sorted(range(len(part.order)), key=part.order.__getitem__)
        )
        pieces.append(_permute_heads(value, inverse_order))
    grouped_pieces = [torch.unflatten(piece, 0, (parts[0].num_groups, -1)) for piece in pieces]
    joined = pieces[0] if len(pieces) == 1 else torch.cat(grouped_pieces, dim=1).flatten(0, 1)
    return joined.t() if parts[0].is_transposed else joined


def _permute_heads(value: Tensor, order: Sequence[int] | None) -> Tensor:
    """Permute the rows within each head."""
    if order is None or value.is_meta:  # indexing a meta tensor would import sympy
        return value
    heads = value.view(-1, len(order), *value.shape[1:])
    return heads[:, list(order)].reshape(value.shape)


def _dump(content: Mapping[str, Any]) -> bytes:
    return (json.dumps(content, indent=2) + "\n").encode()

"""Models in folders of Hugging Face: a config and weights, both ways, on the CPU.

``families.py`` says which of our tensors make up each of theirs. Reading cuts and stacks by that table,
writing joins by it, one tensor after the other: a model need not fit into memory twice.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import safetensors
import safetensors.torch
import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.errors import FormatError
from tokenmill.models.families import read_config, tensor_table, write_config
from tokenmill.models.packed_weights import UnpackedWeights
from tokenmill.models.packing import Packing, check_packable, is_packed
from tokenmill.models.parameters import exact_names
from tokenmill.models.state_spaces import UsualNames, as_transformers, is_state_spaces
from tokenmill.models.tensor_names import Part
from tokenmill.models.text_part import TextPart, has_text_part
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.weight_files import INDEX_NAME, ONE_FILE, WeightFiles, Weights

CONFIG_NAME = "config.json"
_DERIVED = "rotary_emb.inv_freq"
"""Ending of the names of rotary frequencies, which old files hold though the config gives them."""
_DTYPE_NAMES = {torch.float32: "float32", torch.bfloat16: "bfloat16", torch.float16: "float16"}


class HfModel:
    """A model in a folder of Hugging Face, be it local, in a store or on the Hub.

    Args:
        folder_url: the folder.

    Raises:
        InputError: a file is missing.
        FormatError: the family is not known, or a file is damaged.

    Attributes:
        config: sizes of the model.
        seq_len: positions that it was trained with.
    """

    def __init__(self, folder_url: str) -> None:
        self._url = folder_url
        where = storage.join(folder_url, CONFIG_NAME)
        content = _read_json(where)
        weights: Weights
        if is_state_spaces(content):
            content = as_transformers(content, where=where)
            weights = UsualNames(WeightFiles(folder_url))
        elif has_text_part(content):
            part = TextPart(WeightFiles(folder_url), content)
            content, weights = part.content, part
        else:
            weights = WeightFiles(folder_url)
        self.config, self.seq_len = read_config(content, where=where)
        if options := content.get("quantization_config"):
            weights = UnpackedWeights(weights, options, where=folder_url)
        self._weights = weights
        first = self.config.num_layers  # behind the others lie blocks that guess further tokens
        guessing = range(first, first + int(content.get("num_nextn_predict_layers") or 0))
        unused = tuple(f"model.layers.{layer}." for layer in guessing)
        self._names = {
            name for name in weights.names if not name.endswith(_DERIVED) and not name.startswith(unused)
        }

    def tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Name -> weight in the dtype of the file, one after another.

        Raises:
            FormatError: tensors are missing, are there that belong to nothing, or have other shapes.
        """
        table, shapes = tensor_table(self.config), shapes_of(self.config)
        if self.config.tied_embeddings:
            self._check_tied_head(next(iter(table)))  # the embedding is the first
        check_names(self._names, table, where=self._url)
        yield from assembled(table, shapes, self._weights.read, where=self._url)

    def _check_tied_head(self, embedding: str) -> None:
        """Pass over a tied output layer that is in the files as well, if it is the embedding."""
        head = "lm_head.weight"
        if head not in self._names or embedding not in self._names:
            return
        if not torch.equal(self._weights.read(head), self._weights.read(embedding)):
            raise FormatError(
                "a model whose output layer is the embedding has another one beside it",
                where=f"{self._url}, {head}",
                expected=f"the values of {embedding}",
                got="others",
                fix=f"to use it set tie_word_embeddings to false in {CONFIG_NAME}; else remove it",
            )
        self._names.remove(head)


def assembled(
    table: Mapping[str, tuple[Part, ...]],
    shapes: Mapping[str, tuple[int, ...]],
    read: Callable[[str], Tensor],
    *,
    where: str,
) -> Iterator[tuple[str, Tensor]]:
    """Our tensors, one after another, from those of a file.

    Args:
        table: name of each of their tensors -> ours that make it up.
        shapes: name -> shape of ours.
        read: gives one of their tensors by its name.
        where: the model, for messages.

    Raises:
        FormatError: a tensor has another shape.
    """
    stacked: dict[str, list[Tensor]] = {}
    for theirs, parts in table.items():
        pieces = _cut(read(theirs), parts, shapes, where=f"{where}, {theirs}")
        for part, piece in zip(parts, pieces, strict=True):
            if part.expert is None:
                yield part.name, piece
                continue
            stacked.setdefault(part.name, []).append(piece)
            if len(stacked[part.name]) == shapes[part.name][0]:
                yield part.name, torch.stack(stacked.pop(part.name))


def _cut(
    value: Tensor, parts: tuple[Part, ...], shapes: Mapping[str, tuple[int, ...]], *, where: str
) -> tuple[Tensor, ...]:
    """Our pieces of one of their tensors."""
    wanted = [shapes[part.name] if part.expert is None else shapes[part.name][1:] for part in parts]
    whole = (sum(shape[0] for shape in wanted), *wanted[0][1:])
    if parts[0].is_stacked:
        first, *others = wanted[0]
        whole = (first, *reversed(others[1:]), others[0] * len(parts))
    if tuple(value.shape) != whole:
        raise FormatError(
            "a tensor of another shape than the config says",
            where=where,
            expected=str(whole),
            got=str(tuple(value.shape)),
        )
    if parts[0].is_stacked:
        mixed = (value[..., start :: len(parts)] for start in range(len(parts)))
        return tuple((piece.transpose(1, 2) if piece.ndim > 2 else piece).contiguous() for piece in mixed)
    pieces = torch.split(value, [shape[0] for shape in wanted])
    return tuple(_in_order(piece, part.order) for piece, part in zip(pieces, parts, strict=True))


def check_names(found: Iterable[str], wanted: Iterable[str], *, where: str) -> None:
    """Refuse a model whose tensors are not just those that its config asks for.

    Raises:
        FormatError: tensors are missing, or are there that belong to nothing.
    """
    missing, unknown = sorted(set(wanted) - set(found)), sorted(set(found) - set(wanted))
    for problem, names in (("lacks tensors", missing), ("has tensors of unknown use", unknown)):
        if names:
            raise FormatError(
                f"a model {problem}",
                where=where,
                got=", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else ""),
            )


def shapes_of(config: TransformerConfig) -> dict[str, tuple[int, ...]]:
    """Name -> shape of every parameter of a model, and of what is kept beside them."""
    with torch.device("meta"):
        model = Transformer(config)
    return {name: tuple(value.shape) for name, value in model.state_dict().items()}


def exact_names_of(config: TransformerConfig) -> set[str]:
    """Names of what stays in at least float32."""
    with torch.device("meta"):
        return exact_names(Transformer(config))


def hf_files(
    config: TransformerConfig,
    read: Callable[[str], Tensor],
    *,
    seq_len: int,
    dtype: torch.dtype,
    file_bytes: int = 5_000_000_000,
    packing: Packing | None = None,
) -> Iterator[tuple[str, bytes]]:
    """Files of a folder of Hugging Face, the index and the config last.

    Args:
        config: sizes of the model.
        read: gives a parameter by its name.
        seq_len: positions that it was trained with.
        dtype: of the tensors in the files.
        file_bytes: most bytes of tensors in a file, before they are packed.
        packing: packs the matrices of linear layers; None: they have the dtype.

    Yields:
        File name and content.

    Raises:
        FormatError: no family of models has the options of this one, or their dtype.
    """
    if dtype not in _DTYPE_NAMES:
        raise FormatError(
            "a dtype that models are not kept in",
            where="dtype",
            expected=", ".join(_DTYPE_NAMES.values()),
            got=str(dtype),
        )
    read = without_factors(config, read)
    content = write_config(config, seq_len=seq_len, dtype=_DTYPE_NAMES[dtype])
    if packing is not None:
        check_packable(config)
        content["quantization_config"] = dict(packing.options)
    table, shapes = tensor_table(config), shapes_of(config)
    groups = _groups(table, shapes, dtype.itemsize, file_bytes)
    weight_map: dict[str, str] = {}
    total = 0
    for number, names in enumerate(groups, start=1):
        file = ONE_FILE if len(groups) == 1 else f"model-{number:05d}-of-{len(groups):05d}.safetensors"
        tensors: dict[str, Tensor] = {}
        for name in names:
            value = joined(table[name], read)
            if packing is not None and is_packed(name, value.shape):
                tensors |= packing.pack(name, value)
            else:
                tensors[name] = value.to(dtype).contiguous()
        total += sum(value.nbytes for value in tensors.values())
        weight_map |= dict.fromkeys(tensors, file)
        yield file, safetensors.torch.save(tensors, metadata={"format": "pt"})
    if len(groups) > 1:
        index = {"metadata": {"total_size": total}, "weight_map": dict(sorted(weight_map.items()))}
        yield INDEX_NAME, _dump(index)
    yield CONFIG_NAME, _dump(content)


def without_factors(config: TransformerConfig, read: Callable[[str], Tensor]) -> Callable[[str], Tensor]:
    """Parameters that hold the factors of muP themselves: others know no such factors."""
    if config.mup_base_hidden_size and config.norm_adds_one:
        raise FormatError(
            "norms whose weights cannot hold the factors of muP",
            where="norm_adds_one",
            expected="false with mup_base_hidden_size",
            got="true",
        )
    scaled_query = "query" if config.qk_norm == "none" else "query_norm"  # a norm takes factors away
    factors = {
        r"^norm\.weight$": 1 / config.width_factor,
        r"\.router\.weight$": 1 / config.width_factor,
        rf"\.attention\.{scaled_query}\.(weight|bias)$": config.mup_score_factor,
    }

    def scaled(name: str) -> Tensor:
        factor = next((value for pattern, value in factors.items() if re.search(pattern, name)), 1.0)
        return read(name) if factor == 1 else read(name) * factor

    return scaled


def _groups(
    table: Mapping[str, tuple[Part, ...]], shapes: Mapping[str, tuple[int, ...]], itemsize: int, limit: int
) -> list[list[str]]:
    groups: list[list[str]] = [[]]
    held = 0
    for name, parts in table.items():
        size = _num_values(parts, shapes) * itemsize
        if groups[-1] and held + size > limit:
            groups.append([])
            held = 0
        groups[-1].append(name)
        held += size
    return groups


def _num_values(parts: tuple[Part, ...], shapes: Mapping[str, tuple[int, ...]]) -> int:
    def values(part: Part) -> int:
        shape = shapes[part.name]
        return torch.Size(shape if part.expert is None else shape[1:]).numel()

    return sum(map(values, parts))


def joined(parts: tuple[Part, ...], read: Callable[[str], Tensor]) -> Tensor:
    """One of their tensors, from ours by their names."""
    if parts[0].is_stacked:
        values = [read(part.name) for part in parts]
        values = [value.transpose(1, 2) if value.ndim > 2 else value for value in values]
        return torch.stack(values, dim=-1).flatten(-2)
    pieces = []
    for part in parts:
        value = read(part.name) if part.expert is None else read(part.name)[part.expert]
        back = None if part.order is None else sorted(range(len(part.order)), key=part.order.__getitem__)
        pieces.append(_in_order(value, back))
    return pieces[0] if len(pieces) == 1 else torch.cat(pieces)


def _in_order(value: Tensor, order: Sequence[int] | None) -> Tensor:
    """The rows of each head in another order."""
    if order is None:
        return value
    heads = value.view(-1, len(order), *value.shape[1:])
    return heads[:, list(order)].view(value.shape)


def _read_json(url: str) -> dict[str, Any]:
    try:
        found = json.loads(storage.read_bytes(url))
    except ValueError as error:
        raise FormatError("this is no JSON", where=url, got=str(error)) from error
    if not isinstance(found, dict):
        raise FormatError("this is no JSON object", where=url, got=type(found).__name__)
    return found


def _dump(content: Mapping[str, Any]) -> bytes:
    return (json.dumps(content, indent=2) + "\n").encode()

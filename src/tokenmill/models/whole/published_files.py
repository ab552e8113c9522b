"""Import and export the tensors of a model that transformers runs, one tensor or group at a time.

    files ──the conversions of transformers, such as stacking experts──▶ its parameters ──▶ tokenmill's names

``models.huggingface.convert`` calls this module. An export goes the same way back. So it has the published
class and tensor names, and includes the parts that text does not reach.
"""

import copy
import functools
import json
import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import Any

import torch
from torch import Tensor

from tokenmill.base.internals import require_internal
from tokenmill.errors import FormatError
from tokenmill.models.huggingface.mtp_layouts import COUNT_KEYS, find_depths, text_part_of, without_mtp_count
from tokenmill.models.huggingface.weight_files import WeightSource
from tokenmill.models.parameters import check_finite
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.library import find_classes
from tokenmill.models.whole.published import build_published, change_config
from tokenmill.models.whole.tensors import list_paths, root_of, stored_shape

_MIN_OWN_GROUP_VALUES = 1 << 24
"""The size from which a tensor is exported alone. Smaller tensors are grouped by their block."""
_log = logging.getLogger("tokenmill.models")


def _find(name: str) -> Any:
    """Return an internal function or class of transformers by its dotted name."""
    return require_internal(f"transformers.{name}", "a model that transformers runs")


def read_tensors(
    config: TransformerConfig, weights: WeightSource, where: str
) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors of a folder under tokenmill's names, in the dtype of its files.

    Raises:
        FormatError: a tensor is missing, has the wrong shape, or differs from one that it is tied to.
    """
    assert config.whole is not None
    model: Any = root_of(config.whole.build_whole(config))
    expected_tensors = model.state_dict()
    name_by_path = {path: name for name, paths in list_paths(config).items() for path in paths}
    conversions, unused_names = _plan_conversions(model, weights, where)
    if unused_names:
        _log.info(
            "%s: transformers does not use %d tensors, such as %s",
            where,
            len(unused_names),
            ", ".join(unused_names[:3]),
        )
    # The conversion that gave each tensor so far, by tokenmill's name.
    read_from: dict[str, Callable[[], Mapping[str, Tensor]]] = {}
    for convert in conversions:
        for path, value in convert().items():
            location = f"{where}, {path}"
            _check_shape(value, expected_tensors[path], location)
            name = name_by_path[path]
            if name in read_from:
                # The files hold a tied tensor twice. Read the first copy again, to compare the two.
                first_copy = next(
                    tensor
                    for first_path, tensor in read_from[name]().items()
                    if name_by_path[first_path] == name
                )
                _check_tied(value, first_copy, location)
                del first_copy  # it may be large
                continue
            read_from[name] = convert
            check_finite(value, where=location)
            yield name, value.reshape(stored_shape(value)).contiguous()
    if missing := [paths[0] for name, paths in list_paths(config).items() if name not in read_from]:
        more = f" and {len(missing) - 3} more" if len(missing) > 3 else ""
        raise FormatError("the model's files lack tensors", where=where, got=", ".join(missing[:3]) + more)


def list_unloaded(config: TransformerConfig, weights: WeightSource, where: str) -> list[str]:
    """Return the names of a folder's tensors that the model's class does not load."""
    assert config.whole is not None
    _, unused_names = _plan_conversions(root_of(config.whole.build_whole(config)), weights, where)
    return unused_names


def _plan_conversions(
    model: Any, weights: WeightSource, where: str
) -> tuple[list[Callable[[], Mapping[str, Tensor]]], list[str]]:
    """Match the tensors in the files to the model's parameters, by the rules of transformers.

    Returns:
        Functions that each read and convert some parameters, and the names of the unused tensors in the
        files.
    """
    expected_tensors = model.state_dict()
    rename = _find("core_model_loading.rename_source_key")
    steps = _find("conversion_mapping.get_model_conversion_mapping")(model)
    converters = [step for step in steps if isinstance(step, _find("core_model_loading.WeightConverter"))]
    renamings = [step for step in steps if step not in converters]
    converter_by_pattern = {
        pattern: converter for converter in converters for pattern in converter.source_patterns
    }
    # For each parameter, the stored tensors that it is made from, each with the pattern of its converter. The
    # pattern is None for a tensor that needs no conversion.
    sources: dict[str, list[tuple[str, str | None]]] = defaultdict(list)
    unused_names = []
    for stored in sorted(weights.names, key=_find("core_model_loading.dot_natural_key")):
        path, pattern = rename(stored, renamings, converters, model.base_model_prefix, expected_tensors)
        if path not in expected_tensors and stored in expected_tensors:
            path = stored
            pattern = None
        if path in expected_tensors:
            sources[path].append((stored, pattern))
        elif not stored.endswith(("inv_freq", "position_ids")):  # constants that old files store
            unused_names.append(stored)

    def convert(path: str) -> Mapping[str, Tensor]:
        first_source, pattern = sources[path][0]
        if pattern is None:
            return {path: weights.read(first_source)}
        converter = copy.deepcopy(converter_by_pattern[pattern])
        for stored, pattern in sources[path]:
            converter.add_tensor(path, stored, pattern, functools.partial(weights.read, stored))
        try:
            converted = converter.convert(path, model=model, config=model.config)
        except (RuntimeError, LookupError, ValueError, TypeError) as error:
            what = "transformers cannot make a parameter from the stored tensors"
            raise FormatError(what, where=f"{where}, {path}", got=str(error)[:300]) from error
        return {name: value[0] if isinstance(value, list) else value for name, value in converted.items()}

    return [functools.partial(convert, path) for path in sources], unused_names


def _check_shape(value: Tensor, like: Tensor, where: str) -> None:
    if value.shape != like.shape:
        what = "a tensor's shape does not match the config"
        raise FormatError(what, where=where, expected=str(tuple(like.shape)), got=str(tuple(value.shape)))


def _check_tied(value: Tensor, first: Tensor, where: str) -> None:
    if not torch.equal(value, first):
        raise FormatError(
            "two tensors are tied, but the files hold different values for them",
            where=where,
            fix="if it is the output layer, set tie_word_embeddings to false in config.json",
        )


class ExportedTensors:
    """The tensors of an exported folder, in groups that transformers converts together.

    Args:
        config: the model.
        read: returns a tensor by tokenmill's name.

    Attributes:
        groups: the tensors of each group, by tokenmill's names.
    """

    def __init__(self, config: TransformerConfig, read: Callable[[str], Tensor]) -> None:
        assert config.transformers is not None
        self._model = build_published(config.transformers, config)
        self._read = read
        self._like = self._model.state_dict()
        tied_paths = getattr(self._model, "all_tied_weights_keys", {})
        paths = list_paths(config)
        # Of a tied tensor's paths, prefer the one that transformers saves.
        self._paths = {
            name: next((path for path in tensor_paths if path not in tied_paths), tensor_paths[0])
            for name, tensor_paths in paths.items()
        }
        # Group the tensors by their block, such as ``layers.3``. Those outside the blocks form one group.
        names_by_block: dict[str, list[str]] = defaultdict(list)
        for name in paths:
            block = ".".join(name.split(".")[:2]) if name.startswith("layers.") else ""
            names_by_block[block].append(name)
        self.groups = [group for names in names_by_block.values() for group in self._split(names)]

    def _split(self, names: list[str]) -> list[list[str]]:
        """Give each large tensor of a block a group of its own, if the exported tensors stay the same."""
        large = [name for name in names if self.count_values([name]) >= _MIN_OWN_GROUP_VALUES]
        groups = [[name] for name in large] + [[name for name in names if name not in large]]
        if not large:
            return groups
        try:
            split_shapes = [item for group in groups for item in self._list_shapes(group)]
        except (RuntimeError, LookupError, ValueError, TypeError):  # a conversion needs tensors of two groups
            return [names]
        if sorted(split_shapes) != self._list_shapes(names):
            return [names]
        return [group for group in groups if group]

    def _list_shapes(self, names: Sequence[str]) -> list[tuple[str, tuple[int, ...]]]:
        """Return the sorted names and shapes of the exported tensors that a group becomes."""
        exported = self._revert({self._paths[name]: self._like[self._paths[name]] for name in names})
        return sorted((name, tuple(value.shape)) for name, value in exported.items())

    def _revert(self, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        """Convert parameters back to the tensors of the published files."""
        exported: dict[str, Tensor] = _find("core_model_loading.revert_weight_conversion")(
            self._model, tensors
        )
        return exported

    def count_values(self, names: Sequence[str]) -> int:
        """Return the total number of elements of the named tensors."""
        return sum(self._like[self._paths[name]].numel() for name in names)

    def convert(self, names: Sequence[str], dtype_of: Callable[[str], torch.dtype]) -> dict[str, Tensor]:
        """Convert a group to the tensors that the exported files hold.

        ``dtype_of`` gives the dtype of each floating-point tensor.
        """
        tensors = {}
        for name in names:
            template = self._like[self._paths[name]]
            dtype = dtype_of(name) if template.is_floating_point() else template.dtype
            tensors[self._paths[name]] = self._read(name).to(dtype).reshape(template.shape)
        return self._revert(tensors)


def describe_export(config: TransformerConfig, dtype: str) -> dict[str, Any]:
    """Return the content of the ``config.json`` of an export without carried tensors."""
    assert config.transformers is not None
    content = change_config(config.transformers, config)
    paths = [path for tensor_paths in list_paths(config).values() for path in tensor_paths]
    if not find_depths(paths, content):  # few classes have the MTP blocks that their config declares
        content = without_mtp_count(content)
    for part in (content, *(nested for nested in content.values() if isinstance(nested, dict))):
        part.update({key: dtype for key in ("dtype", "torch_dtype") if key in part})
        part.pop("quantization_config", None)
    config_class, model_class = find_classes(content, config.transformers.code)
    # A class may assume an MTP block if the config is silent.
    if getattr(config_class, "num_mtp_layers", 0) and not text_part_of(content).keys() & set(COUNT_KEYS):
        content["num_nextn_predict_layers"] = 0
    return content | {"architectures": [model_class.__name__], "dtype": dtype}


def code_files(config: TransformerConfig) -> dict[str, bytes]:
    """Return the files of a model's remote code."""
    code = config.transformers.code if config.transformers else ""
    return {PurePath(name).name: text.encode() for name, text in json.loads(code or "{}").items()}

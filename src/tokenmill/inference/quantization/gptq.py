"""The job that quantizes a model's weights with GPTQ.

    checkpoint, tokens ──run──▶ checkpoint

The transformer blocks are quantized one after another. Each block is calibrated on the outputs of the
quantized blocks before it, and only the current block is in memory. Finished blocks are saved, so a resumed
job continues after them.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np
import safetensors.torch
import torch
from torch import Tensor, nn

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, checker
from tokenmill.executors.planning.shrinking import NUM_SMOKE_ITEMS, SMOKE_SEQ_LEN
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import task_engine
from tokenmill.inference.loading import lone_world
from tokenmill.inference.quantization.quantised import linear_layers
from tokenmill.inference.stored_weights import checkpoint_tensors, load_part
from tokenmill.kernels.gptq import gptq, nearest
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box, Checkpoint
from tokenmill.models.huggingface.convert import MULTIMODAL_KEY
from tokenmill.models.huggingface.quantise import check_packable
from tokenmill.models.mtp_weights import without_mtp
from tokenmill.models.origins import check_model_inputs, config_at, naming_job
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.devices import threads
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear
from tokenmill.run_folder.files.checkpoint_index import ORIGIN_KEY
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.shards import TokenShard, open_shards

SCALES = "gptq."
"""Prefix of the tensor names of the scales in a checkpoint. The weight's name follows it."""
_MIN_BITS = 2
_MAX_BITS = 8
_MAX_GROUP = 128
_BATCH_SIZE = 8
"""Sequences that pass through a block together."""


@dataclass(frozen=True, kw_only=True)
class GptqConfig:
    """Options of the GPTQ quantization job."""

    bits: int = 4
    """Bits per weight, from 2 to 8."""
    group_size: int = 0
    """Number of weights in a row that share a scale. It must divide the widths of all matrices.

    0 picks the largest power of two up to 128 that divides them.
    """
    num_sequences: int = 128
    """Number of calibration sequences."""
    seq_len: int = 512
    """Length of each calibration sequence, in tokens."""
    act_order: bool = True
    """Quantize the columns with the largest inputs first (activation order)."""
    damping: float = 0.01
    """Fraction of the Hessian's mean diagonal that is added to its diagonal."""
    rounding: str = "gptq"
    """``gptq``, or ``nearest`` to round each weight independently, as a baseline for GPTQ."""
    engine: EngineConfig = field(default_factory=EngineConfig)
    """Device and threads. GPTQ always computes in float32, which holds the rounded weights exactly."""

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for a short calibration, with groups that fit a tiny model."""
        return replace(
            self,
            num_sequences=min(self.num_sequences, NUM_SMOKE_ITEMS),
            seq_len=min(self.seq_len, SMOKE_SEQ_LEN),
            group_size=min(self.group_size, 32),
        )


def _check(config: GptqConfig, request: EstimateRequest) -> Findings:
    """Run the job's config checks during planning, so that an invalid config fails before submission."""
    if (model_config := config_at(request.origins.get("checkpoint"))) is not None:
        with naming_job(request.job), torch.device("meta"):
            _fit_to_model(config, Transformer(model_config))
    return check_model_inputs(config, request)


@role("conversion", model_from="checkpoint")
@checker(_check)
@ports(lambda _: Ports(needs=("checkpoint", "tokens"), gives=("checkpoint",), packages=("torch",)))
def run(config: GptqConfig, task: Task) -> None:
    """Quantize the matrices of all blocks with GPTQ, and write the result to ``checkpoint/``.

    The checkpoint holds the rounded weights and their scales. Inputs: ``checkpoint``, ``tokens``.
    ``training.checkpointing.pretrained.run_export`` packs the result.

    Raises:
        ConfigError: a value is invalid, or the groups do not divide the matrices.
        FormatError: the export cannot pack this model, for example because it has experts or Mamba-2.
        InputError: there are too few tokens.
        TaskStopped: a stop was requested. Finished blocks are saved.
    """
    engine = task_engine(replace(config.engine, dtype="float32"), task)
    world = lone_world(engine)
    source = without_mtp(tensor_files.open_pieces(task.inputs("checkpoint")))
    with torch.device("meta"):
        model = Transformer(TransformerConfig(**source.state.model))
    config = _fit_to_model(config, model)
    sha256 = source.state.extra.get("tokenizer_sha256", "")
    shards = open_shards([piece.url for piece in task.inputs("tokens")], tokenizer_sha256=sha256)
    with threads(engine.num_threads), torch.inference_mode():
        _Quantiser(config, task, source, model, world).run(_sequences(shards, config))


def _fit_to_model(config: GptqConfig, model: Transformer) -> GptqConfig:
    """Validate the config for a model, and return it with the group size filled in.

    Raises ConfigError for an invalid option, and the errors of ``check_packable``.
    """
    check_packable(model.config)
    width = math.gcd(*(layer.weight.shape[1] for _, _, layer in linear_layers(model)))
    if not config.group_size:
        config = replace(config, group_size=math.gcd(width, _MAX_GROUP))
    checks = {
        "bits": (_MIN_BITS <= config.bits <= _MAX_BITS, f"{_MIN_BITS} to {_MAX_BITS}"),
        "group_size": (
            config.group_size > 0 and not width % config.group_size,
            f"a divisor of {width}",
        ),
        "num_sequences": (config.num_sequences > 0, "1 or more"),
        "seq_len": (config.seq_len > 0, "1 or more"),
        "damping": (config.damping >= 0, "0 or more"),
        "rounding": (config.rounding in ("gptq", "nearest"), "gptq or nearest"),
    }
    for name, (is_valid, expected) in checks.items():
        if not is_valid:
            got = str(getattr(config, name))
            raise ConfigError("a GPTQ option has an invalid value", where=name, expected=expected, got=got)
    return config


def _sequences(shards: Sequence[TokenShard], config: GptqConfig) -> Tensor:
    """Return the calibration sequences [num_sequences, S], spread evenly over the token shards."""
    length = config.seq_len
    starts = [(shard, start) for shard in shards for start in range(0, shard.num_tokens - length + 1, length)]
    if not starts:
        raise InputError(
            "no shard has enough tokens for a calibration sequence",
            expected=f"a shard of {length} tokens",
            got=f"{sum(shard.num_tokens for shard in shards)} tokens in {len(shards)} shards",
            fix="pass more documents, or set a smaller seq_len",
        )
    count = min(config.num_sequences, len(starts))
    chosen = [starts[number * len(starts) // count] for number in range(count)]
    return torch.from_numpy(
        np.stack([shard.read(start, start + length).astype(np.int64) for shard, start in chosen])
    )


class _HessianRecorder(nn.Module):
    """A wrapper of a linear layer that accumulates 2 x xᵀ over the layer's inputs x."""

    def __init__(self, layer: ColumnLinear | RowLinear) -> None:
        super().__init__()
        self.layer = layer
        self.num_inputs = 0
        width = layer.weight.shape[1]
        self.total = torch.zeros(width, width, device=layer.weight.device)

    def forward(self, inputs: Tensor) -> Tensor:
        rows = inputs.flatten(0, -2)
        self.total.addmm_(rows.t(), rows, alpha=2)
        self.num_inputs += len(rows)
        outputs: Tensor = self.layer(inputs)
        return outputs


class _Quantiser:
    """Quantizes a checkpoint block by block. ``model`` is on the meta device, and gives the structure."""

    def __init__(
        self, config: GptqConfig, task: Task, source: Checkpoint, model: Transformer, world: World
    ) -> None:
        self._config = config
        self._task = task
        self._source = source
        self._model = model
        self._world = world
        self._folder = storage.join(task.progress_url, "rounded")

    def run(self, ids_bs: Tensor) -> None:
        """Quantise all blocks and publish the checkpoint."""
        task = self._task
        model = self._model
        states = self._first_inputs(ids_bs)
        entries = []
        report_rows = []
        meter = task.progress_meter()
        for number, layer in enumerate(model.layers):
            chunk = self._load(number)
            url = storage.join(self._folder, f"block-{number:05d}.json")
            # An earlier attempt may have finished this block already.
            if storage.exists(url):
                entry = storage.read_json(url)
                self._restore(entry, f"layers.{layer}.", chunk.layers[layer])
                meter = task.progress_meter(done=number + 1)
            else:
                entry = self._quantise_block(number, chunk, states)
                storage.write_atomic(url, storage.dump_json(entry))
            entries.append(entry["shard"])
            report_rows.append((layer, *(f"{error:.3%}" for error in entry["errors"])))
            text = f"block {number + 1} of {len(model.layers)}, error {report_rows[-1][1]}"
            meter.update(text, number + 1, len(model.layers))
            # The quantized block's outputs are the calibration inputs of the next block.
            for index, batch in enumerate(states):
                states[index] = chunk(batch)
            del chunk
            if task.stop_requested() and number + 1 < len(model.layers):
                raise TaskStopped
        task.report.table("GPTQ", columns=("block", "error", "error of round-to-nearest"), rows=report_rows)
        self._publish(entries)

    def _load(self, number: int, *, has_embedding: bool = False) -> Transformer:
        """Load a partial model that has only the block ``number``."""
        chunk = Chunk(first_layer=number, end_layer=number + 1, has_embedding=has_embedding, has_head=False)
        tensors = checkpoint_tensors(self._source)
        return load_part(self._model.config, tensors, self._world, torch.float32, chunk=chunk)

    def _first_inputs(self, ids_bs: Tensor) -> list[Tensor]:
        """Return the embedded inputs of the first block, in batches."""
        first = self._load(0, has_embedding=True)
        parts = torch.split(ids_bs, _BATCH_SIZE)
        # ``through`` skips the block, so that only the embedding runs.
        return [first(part.to(self._world.device), through=lambda _, x_bsh, __: x_bsh) for part in parts]

    def _quantise_block(self, number: int, chunk: Transformer, states: Sequence[Tensor]) -> dict[str, Any]:
        """Quantize and save a block, and return its index entry and its relative output errors."""
        prefix = f"layers.{number}."
        block = chunk.layers[str(number)]
        # Run the calibration inputs through the block, recording the Hessian of each linear layer.
        layers = linear_layers(block)
        recorders = [_HessianRecorder(layer) for _, _, layer in layers]
        for (parent, name, _), recorder in zip(layers, recorders, strict=True):
            setattr(parent, name, recorder)
        for batch in states:
            chunk(batch)
        for parent, name, layer in layers:
            setattr(parent, name, layer)
        names = {id(value): name for name, value in block.named_parameters()}
        scales = {}
        errors = np.zeros(3)  # the sums of the three squared norms that _quantise_weight returns
        for (_, _, layer), recorder in zip(layers, recorders, strict=True):
            key = f"{SCALES}{prefix}{names[id(layer.weight)]}"
            scales[key], squares = self._quantise_weight(layer.weight, recorder.total / recorder.num_inputs)
            errors += squares
        values = {f"model.{prefix}{name}": value for name, value in block.state_dict().items()} | scales
        boxes = {name: Box.whole(value) for name, value in values.items()}
        shard = tensor_files.write_shard(self._folder, number, boxes)
        return {"shard": shard, "errors": (errors[:2] / errors[2]).tolist()}

    def _quantise_weight(self, weight: Tensor, hessian: Tensor) -> tuple[Tensor, tuple[float, float, float]]:
        """Quantize a weight in place.

        Returns:
            The weight's scales, and three squared norms: of the output error with GPTQ, of the output error
            with round-to-nearest, and of the outputs themselves.
        """
        config = self._config
        options = {"bits": config.bits, "group_size": config.group_size}
        result = gptq(weight, hessian, **options, by_size=config.act_order, damping=config.damping)

        def square(change: Tensor) -> float:
            return float((change @ hessian * change).sum())

        nearest_weight = nearest(weight, result.scales, config.bits)
        squares = square(result.weight - weight), square(nearest_weight - weight), square(weight)
        weight.copy_(nearest_weight if config.rounding == "nearest" else result.weight)
        return result.scales, squares

    def _restore(self, entry: Mapping[str, Any], prefix: str, block: nn.Module) -> None:
        """Give a block the weights that an earlier attempt has saved."""
        saved = safetensors.torch.load(storage.read_bytes(storage.join(self._folder, entry["shard"]["file"])))
        for name, value in block.state_dict().items():
            value.copy_(saved[f"model.{prefix}{name}"])

    def _publish(self, entries: list[dict[str, Any]]) -> None:
        """Save the tensors outside the blocks and the index, and adopt all files as outputs."""
        source = self._source
        config = self._config
        shards = [*entries]
        keys = [f"model.{name}" for name in self._model.state_dict() if not name.startswith("layers.")]
        for key in keys:
            # Write one file per tensor, so that the host holds only one at a time.
            shards.append(
                tensor_files.write_shard(
                    self._folder, len(shards), {key: Box.whole(source.read(key).float())}
                )
            )
        extra = {
            key: value for key, value in source.state.extra.items() if key not in (MULTIMODAL_KEY, ORIGIN_KEY)
        }
        extra["gptq"] = {"bits": config.bits, "group_size": config.group_size}
        tensor_files.write_index(
            self._folder, replace(source.state, extra=extra), shards, carried_from=source
        )
        saved = tensor_files.open_folder(self._folder)
        for name, url in saved.files.items():
            self._task.adopt(url, f"checkpoint/{name}", sha256=saved.sha256_of(name))

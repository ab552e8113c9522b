"""Join the adapters of consecutive LoRA stages, such as SFT and DPO, into one adapter on the first base.

Each stage adds its product to the matrices that the stage before it has left, so the factors are joined
along the rank::

    W + s₁ B₁ A₁ + s₂ B₂ A₂  =  W + s₂ [(s₁ / s₂) B₁, B₂] [A₁; A₂]

A stage without an adapter on a matrix contributes zeros. All matrices thus have the same rank, which servers
such as vLLM need. ``adapter_export`` calls this module.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill import storage
from tokenmill.alignment.adapter_embeddings import EMBED, HEAD
from tokenmill.alignment.adapter_experts import Factors
from tokenmill.alignment.adapters import build_adapter, read_adapter, read_saved
from tokenmill.alignment.configs import LoraConfig
from tokenmill.inference.merged_checkpoints import open_base
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.huggingface.convert import is_multimodal_decoder
from tokenmill.models.lora_factors import find_factor_names
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.history import RESULT_FOLDER, locate_output
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_writer

_MODULES: dict[str, Literal["embed", "head"]] = {EMBED: "embed", HEAD: "head"}
"""The weights that an adapter can hold whole, with their names in ``lora.modules_to_save``."""


@dataclass(frozen=True, kw_only=True)
class LoraStage:
    """The changes of one LoRA training to the model that it started from."""

    base: Checkpoint
    factors: Factors
    """B and A by the matrix's name. The stage adds ``scale`` · B A to the matrix."""
    scale: float
    saved: Mapping[str, Tensor]
    """The tensors that the stage replaces as a whole."""
    nf4_dtype: str
    """The dtype to which QLoRA dequantized the base. Empty without QLoRA."""
    dropout: float = 0.0

    @classmethod
    def from_trained(
        cls, trained: Mapping[str, Tensor], base: Checkpoint, *, scale: float, nf4_dtype: str, dropout: float
    ) -> "LoraStage":
        """Build a stage from its trained parameters, which have their names in the model."""
        factors = {}
        for name in base.names:
            if pair := find_factor_names(name.removeprefix("model."), trained):
                factors[name.removeprefix("model.")] = trained[pair[0]], trained[pair[1]]
        saved = {name: value for name, value in trained.items() if ".lora_" not in name}
        return cls(base=base, factors=factors, scale=scale, saved=saved, nf4_dtype=nf4_dtype, dropout=dropout)

    @property
    def rank(self) -> int:
        """The highest rank among the stage's matrices."""
        return max((factor_b.shape[-1] for factor_b, _ in self.factors.values()), default=0)

    @property
    def has_experts(self) -> bool:
        """Whether the stage has adapters on routed experts."""
        return any(factor_b.ndim == 3 for factor_b, _ in self.factors.values())


def read_stage(model: Checkpoint) -> LoraStage | None:
    """Return the LoRA stage that ends in a model, or None if no adapter of such a stage is stored."""
    if model.is_adapted:
        return LoraStage.from_trained(
            model.read_trained(),
            model.base,
            scale=model.base_record["scale"],
            nf4_dtype=model.nf4_dtype,
            dropout=model.base_record["dropout"],
        )
    # A result that is stored merged has its adapter next to it.
    writer = find_writer(model.url)
    if (
        writer is None
        or not is_job(writer.job_url)
        or not writer.inner.startswith(f"progress/{RESULT_FOLDER}/")
    ):
        return None
    job = JobFolder(writer.job_url)
    adapter = locate_output(job, "adapter")
    return read_peft_stage(adapter, open_base(job), Tuning.from_extra(model.state.extra)) if adapter else None


def read_peft_stage(folder: str, base: Checkpoint, tuning: Tuning) -> LoraStage:
    """Read a stage from the output ``adapter`` of its job. ``tuning`` is the history that ends in it."""
    pieces = [
        Piece(url=storage.join(folder, name), name=name, file_index=0, start=0, end=0, num_bytes=0)
        for name in storage.list_names(folder)
    ]
    config = TransformerConfig(**base.state.model)
    is_quantized = any(stage.options.get("nf4") for stage in tuning.stages[-1:])
    saved = read_saved(pieces, config)
    if config.tied_embeddings:
        saved.pop(HEAD, None)
    return LoraStage(
        base=base,
        factors=read_adapter(pieces, config),
        scale=1.0,
        saved=saved,
        nf4_dtype=tuning.nf4_dtype or ("float32" if is_quantized else ""),
    )


def list_stages(last: LoraStage) -> list[LoraStage]:
    """Return the consecutive LoRA stages that end in ``last``, the first stage first."""
    stages = [last]
    while earlier := read_stage(stages[0].base):
        stages.insert(0, earlier)
    return stages


def find_obstacle(stages: Sequence[LoraStage]) -> str:
    """Return why no single adapter gives the model after these stages, or "" if one does."""
    first, *later = stages
    if _is_merged_lora(first.base):
        return "the model that it started from has an earlier adapter merged into its weights"
    if not later:
        return ""
    if any(stage.nf4_dtype for stage in later):
        return "a later stage used QLoRA, which rounded the weights together with the earlier adapter"
    if first.nf4_dtype and not first.has_experts and any(stage.has_experts for stage in later):
        return "a later stage has adapters on experts that the first stage, with QLoRA, did not round"
    return _find_unfit_weights(stages)


def _find_unfit_weights(stages: Sequence[LoraStage]) -> str:
    """Describe a change by one of the stages that a joined adapter cannot hold, if there is one."""
    for stage in stages:
        if not shares_gate_factor(stage.factors):
            return "one stage has separate adapters for the gate and up matrices of its experts"
        for name, values in stage.saved.items():
            if _is_inexpressible(name, values, stages[0].base):
                return f"one stage has changed {name} in a way that an adapter cannot hold"
    return ""


def _is_merged_lora(model: Checkpoint) -> bool:
    """Return whether the last training of a model was a LoRA training."""
    if any("lora.rank" in stage.options for stage in Tuning.from_extra(model.state.extra).stages[-1:]):
        return True
    writer = find_writer(model.url)  # a step before the result records no options
    if (
        writer is None
        or not is_job(writer.job_url)
        or not writer.inner.startswith(("progress/kept/", "progress/merged-"))
    ):
        return False
    job = JobFolder(writer.job_url).job
    return bool(job.kind.select_options(job.config).get("lora"))


def shares_gate_factor(factors: Factors) -> bool:
    """Return whether all matrices of the adapted experts have factors, with one A for gate and up."""
    for layer in {name.rpartition(".")[0] for name, (factor_b, _) in factors.items() if factor_b.ndim == 3}:
        if any(f"{layer}.{matrix}" not in factors for matrix in ("gate", "up", "down")):
            return False
        if not torch.equal(factors[f"{layer}.gate"][1], factors[f"{layer}.up"][1]):
            return False
    return True


def _is_inexpressible(name: str, values: Tensor, base: Checkpoint) -> bool:
    """Return whether a tensor differs from the base's in a way that ``modules_to_save`` does not cover."""
    stored_name = f"model.{name}"
    if stored_name not in base.names:  # a buffer that a published model lacks is zero, as is a router's bias
        return name in _MODULES or bool(values.any())
    if base.shape(stored_name) != values.shape:
        return True
    return name not in _MODULES and not torch.equal(base.read(stored_name).to(values.dtype), values)


def join_stages(stages: Sequence[LoraStage]) -> dict[str, bytes]:
    """Return the PEFT files of the one adapter for these stages. ``find_obstacle`` must have found none."""
    base = stages[0].base
    scale = stages[-1].scale
    tensors = {name: values for stage in stages for name, values in stage.saved.items()}
    # For each matrix, the factors of any stage, whose shapes the zeros of the other stages get.
    examples = {name: pair for stage in stages for name, pair in stage.factors.items()}
    for name, (example_b, example_a) in examples.items():
        empty = example_b[..., :0], example_a[..., :0, :]
        factors_b = []
        factors_a = []
        for stage in stages:
            factor_b, factor_a = stage.factors.get(name, empty)
            num_missing = stage.rank - factor_b.shape[-1]
            factors_b.append(functional.pad((factor_b * (stage.scale / scale)).float(), (0, num_missing)))
            factors_a.append(functional.pad(factor_a.float(), (0, 0, 0, num_missing)))
        module = name.removesuffix(".weight")
        tensors[f"{module}.lora_b"] = torch.cat(factors_b, dim=-1)
        tensors[f"{module}.lora_a"] = torch.cat(factors_a, dim=-2)
    rank = max(1, sum(stage.rank for stage in stages))
    lora = LoraConfig(
        rank=rank,
        alpha=round(scale * rank, 10),
        modules_to_save=tuple(module for name, module in _MODULES.items() if name in tensors),
    )
    if not any(stage.has_experts for stage in stages):  # PEFT refuses dropout on experts
        lora = replace(lora, dropout=stages[-1].dropout)
    config = TransformerConfig(**base.state.model)
    return build_adapter(config, tensors, lora, is_multimodal=is_multimodal_decoder(base.state), base=base)

"""Models that transformers runs: SFT at a real size against its plan, and the values of a small one."""

import functools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from tools.compare.any_model.configs import build_small_model
from tools.lib import alignment_jobs as jobs
from tools.null_cuda.cases import Rows, case, same_as_cpu
from tools.null_cuda.cases_alignment import run_steps

from tokenmill import recipes
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.decoding import Prompt
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.transformer import Transformer

MAX_DEVIATION = 0.15
"""Of the peak from the plan; the blocks of other code are planned from a trace, not from formulas."""
_EXAONE_32B = {  # the sizes of LGAI-EXAONE/EXAONE-4.0-32B
    "model_type": "exaone4",
    "vocab_size": 102_400,
    "hidden_size": 5120,
    "intermediate_size": 27_392,
    "num_hidden_layers": 64,
    "num_attention_heads": 40,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 131_072,
    "sliding_window": 4096,
    "sliding_window_pattern": 4,
    "tie_word_embeddings": False,
}
_ONE_GPU_EACH = ("jobs.sft.resources.gpus=1",)


def _fits(content: Mapping[str, Any], overrides: tuple[str, ...]) -> Rows:
    Path("model").mkdir()
    Path("model/config.json").write_text(json.dumps(content))
    save_file({"model.norm.weight": torch.ones(content["hidden_size"])}, "model/model.safetensors")
    Path("rows.jsonl").write_text("{}\n")
    given = ("inputs.model=model", "inputs.conversations=rows.jsonl", *_ONE_GPU_EACH, *overrides)
    config = HfModel("model").config
    assert config.is_whole, "choose a family that tokenmill lacks"
    for row in run_steps(recipes.load_recipe("sft", given), config, "sft"):
        limits = {"at_least": 1 - MAX_DEVIATION, "at_most": 1 + MAX_DEVIATION}
        yield row | limits | {"ok": abs(row["ratio"] - 1) <= MAX_DEVIATION}


for _name, _overrides in {
    "on 16 GPUs": ("jobs.sft.resources.tasks=16",),
    "with LoRA on 2 GPUs": ("jobs.sft.resources.tasks=2", "jobs.sft.config.lora.rank=16"),
}.items():
    case(f"SFT of EXAONE 4.0 32B {_name}", mode="count")(functools.partial(_fits, _EXAONE_32B, _overrides))


def _values(name: str) -> Rows:
    """Two steps of SFT and some decoding give the numbers of the CPU."""
    inputs = jobs.small_inputs(Path.cwd())["conversations"]
    build_small_model(name, 320, 0).save_pretrained("published")
    entry = "tokenmill.training.checkpointing.pretrained.run_import"
    inputs |= jobs.run_job(
        entry, {}, Path("import").absolute(), model=jobs.files(Path("published").absolute())
    )

    def tune(device: str) -> list[float]:
        config = {
            "device": device,
            "dtype": "float32",
            "num_steps": 2,
            "batch_size": 4,
            "learning_rate": 1e-3,
        }
        records = jobs.metrics_of(jobs.run_job("sft", config, Path(device).absolute(), **inputs))
        return [record["loss"] for record in records if "loss" in record]

    def decode(device: str) -> list[list[int]]:
        published = HfModel("published")
        model = Transformer.from_tensors(published.config, dict(published.tensors()))
        engine = Engine(model, EngineConfig(device=device, dtype="float32", cache_tokens=256, seq_len=64))
        prompts = [Prompt(name=str(size), ids=tuple(range(3, size))) for size in (5, 20)]
        texts = engine.generate(prompts, max_new_tokens=4, sampling=SamplingConfig(temperature=0))
        return [list(text.ids) for (text,) in texts]

    yield same_as_cpu("losses of SFT", tune)
    yield same_as_cpu("greedy tokens", decode)


for _name in ("cohere2", "bloom"):
    case(f"values of {_name}", mode="compute")(functools.partial(_values, _name))

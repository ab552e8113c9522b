"""Train with the ``Trainer`` of torchtitan 0.3.0 on two CPU ranks. The argument is the file of the job.

torchtitan is made for GPUs. These changes let it run on CPUs, and none of them adds work to a step:

- The device is the CPU, which has no memory statistics, no peak FLOP/s and no timeouts to adjust.
- Attention is torchtitan's SDPA module, since FlexAttention has no backward pass on a CPU.
- The backend is ``partial_dtensor``, since the default ``spmd_types`` needs a later torch than 2.13.
- The pipeline schedule of torch 2.13 takes a whole batch, so the microbatches are joined for it.
- The batches come from a file, and the ranks meet through a file.
"""

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from tools.bench.two_ranks.probe import record_step
from torchtitan.tools import utils


class Host:
    """A stand-in for ``torch.cuda``, whose other functions do nothing."""

    def get_device_properties(self, _: object) -> SimpleNamespace:
        """Return a size of the memory, which only the log uses."""
        return SimpleNamespace(total_memory=1 << 34)

    def memory_stats(self, _: object) -> dict[str, int]:
        """Return no statistics."""
        return {}

    def __getattr__(self, _: str) -> Any:
        return lambda *_, **__: 0


# The other modules of torchtitan copy these values when they are imported.
utils.device_type = "cpu"
utils.device_module = Host()
utils.get_local_device = lambda: torch.device("cpu")
utils.get_peak_flops = lambda _: 1e11

from torchtitan.components.loss import CrossEntropyLoss  # noqa: E402
from torchtitan.components.optimizer import default_adamw  # noqa: E402
from torchtitan.config import ParallelismConfig, TrainingConfig  # noqa: E402
from torchtitan.distributed import utils as distributed_utils  # noqa: E402
from torchtitan.models import llama3  # noqa: E402
from torchtitan.models.common.attention import ScaledDotProductAttention  # noqa: E402
from torchtitan.trainer import Trainer  # noqa: E402

distributed_utils.set_pg_timeouts = lambda **_: None
llama3.get_attention_config = lambda _: ScaledDotProductAttention.Config()


class StoredBatches:
    """The config of a dataloader that reads the samples of all steps from a file."""

    def __init__(self, path: str) -> None:
        self._samples = torch.from_numpy(np.load(path))

    def build(self, *, dp_world_size: int, dp_rank: int, local_batch_size: int, **_: Any) -> Iterator[Any]:
        """Yield the inputs and labels of this rank's microbatches."""
        positions = torch.arange(self._samples.shape[1] - 1).repeat(local_batch_size, 1)
        for rows in self._samples.split(local_batch_size)[dp_rank::dp_world_size]:
            yield {"input": rows[:, :-1].contiguous(), "positions": positions}, rows[:, 1:].contiguous()


def build_model_spec(sizes: dict[str, Any], seq_len: int, *, fuse_qkv: bool) -> Any:
    """Return torchtitan's Llama 3 with the sizes of tokenmill's model."""
    spec = llama3.model_registry("debugmodel")
    model = spec.model
    assert model.dim == sizes["hidden_size"], "only the layers and the vocabulary are resized"
    model.vocab_size = sizes["vocab_size"]
    model.tok_embeddings.num_embeddings = sizes["vocab_size"]
    model.lm_head.out_features = sizes["vocab_size"]
    model.layers = llama3._build_llama3_layers(
        n_layers=sizes["num_layers"],
        dim=sizes["hidden_size"],
        n_heads=sizes["num_heads"],
        n_kv_heads=sizes["num_kv_heads"],
        hidden_dim=sizes["intermediate_size"],
        rope=llama3.ComplexRoPE.Config(dim=sizes["head_dim"], max_seq_len=seq_len, theta=sizes["rope_theta"]),
        attn_backend="",
        fuse_qkv=fuse_qkv,
    )
    return spec


def build_config(job: dict[str, Any]) -> Any:
    """Return the fastest config that was found: nothing is recomputed, resharded or reduced twice."""
    layouts: dict[str, dict[str, Any]] = {
        "1F1B": {"pipeline_parallel_degree": 2, "pipeline_parallel_microbatch_size": job["microbatch_size"]},
        "DP": {"data_parallel_replicate_degree": 2},
        "TP": {"tensor_parallel_degree": 2},
    }
    fuse_qkv = job["layout"] != "TP"  # with DTensor, three separate matmuls were slightly faster
    config = Trainer.Config(
        model_spec=build_model_spec(job["model"], job["seq_len"], fuse_qkv=fuse_qkv),
        loss=CrossEntropyLoss.Config(global_vocab_size=job["model"]["vocab_size"]),
        optimizer=default_adamw(lr=job["learning_rate"], weight_decay=0.0),
        activation_checkpoint=None,
        training=TrainingConfig(
            steps=job["num_steps"],
            local_batch_size=job["batch_size"] if job["layout"] == "1F1B" else job["microbatch_size"],
            global_batch_size=job["batch_size"],
            seq_len=job["seq_len"],
            disable_cuda_graphs=True,
            mixed_precision_param="float32",
        ),
        parallelism=ParallelismConfig(
            spmd_backend="partial_dtensor",
            enable_sequence_parallel=False,
            fsdp_reshard_after_forward="never",
            **layouts[job["layout"]],
        ),
        tokenizer=SimpleNamespace(build=lambda **_: None),
        dataloader=StoredBatches(job["samples"]),
        dump_folder=job["out"],
        hf_assets_path=job["weights"],
    )
    config.lr_scheduler.warmup_steps = 0
    config.lr_scheduler.min_lr_factor = 1.0
    config.checkpoint.enable = True
    config.checkpoint.initial_load_path = job["weights"]
    config.checkpoint.initial_load_in_hf = True
    config.debug.seed = 0
    config.debug.enable_structured_logging = False
    return config


def join_microbatches(schedule: Any) -> None:
    """Make a pipeline schedule accept lists of microbatches, as that of a later torch does."""
    step = schedule.step

    def step_joined(arg_mbs: Any, kwarg_mbs: Any, target_mbs: Any, **options: Any) -> Any:
        inputs = [torch.cat([arguments[0] for arguments in arg_mbs])] if arg_mbs else []
        target = torch.cat(target_mbs) if target_mbs else None
        positions = torch.cat([keywords["positions"] for keywords in kwarg_mbs])
        return step(*inputs, target=target, positions=positions, **options)

    schedule.step = step_joined


def record_steps(trainer: Any, folder: str, rank: int) -> None:
    """Record every step's loss. torchtitan's own log of each step would cost it more collectives."""
    run_passes = trainer.forward_backward_step
    run_step = trainer.train_step
    losses = []

    def run_passes_and_keep_loss(**arguments: Any) -> Any:
        loss = run_passes(**arguments)
        losses.append(loss.item())
        return loss

    def run_step_and_record(batches: Any) -> None:
        losses.clear()
        run_step(batches)
        # Data parallel ranks each have a part of the loss. Otherwise the last rank has all of it.
        has_share = trainer.parallel_dims.dp_enabled or rank == 1
        record_step(folder, rank, sum(losses) if has_share else 0.0)

    trainer.forward_backward_step = run_passes_and_keep_loss
    trainer.train_step = run_step_and_record


def train(rank: int, job: dict[str, Any]) -> None:
    """Run one rank: load the weights, train, and save the model."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", GLOO_SOCKET_IFNAME="lo")
    torch.distributed.init_process_group("gloo", f"file://{job['out']}/store", world_size=2, rank=rank)
    trainer = Trainer(build_config(job))
    if trainer.parallel_dims.pp_enabled:
        join_microbatches(trainer.pp_schedule)
    record_steps(trainer, job["out"], rank)
    trainer.train()
    trainer.close()
    torch.distributed.destroy_process_group()


def main() -> None:
    """Fork the ranks, which saves them the imports that they would repeat under torchrun."""
    job = json.loads(Path(sys.argv[1]).read_text())
    Path(job["out"]).mkdir()
    torch.multiprocessing.start_processes(train, (job,), nprocs=2, start_method="fork")  # type: ignore[attr-defined,no-untyped-call]  # torch's


if __name__ == "__main__":
    main()

"""A user's training with plain DDP, which resumes from its own checkpoint and knows nothing of tokenmill."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file

if __name__ == "__main__":
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.AdamW(model.parameters())
    Path("out").mkdir(exist_ok=True)
    saved = sorted(Path("out").glob("checkpoint-*"))
    if saved:
        state = torch.load(saved[-1])
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    for step in range(len(saved), 8):
        time.sleep(0.5)
        torch.manual_seed(step * dist.get_world_size() + dist.get_rank())
        batch = torch.randn(4, 8)
        optimizer.zero_grad()
        (parallel(batch) - batch).square().mean().backward()
        optimizer.step()
        if dist.get_rank() == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "out/new")
            os.replace("out/new", f"out/checkpoint-{step}")
    if dist.get_rank() == 0:
        save_file(model.state_dict(), "out/model.safetensors")
    dist.barrier()
    dist.destroy_process_group()

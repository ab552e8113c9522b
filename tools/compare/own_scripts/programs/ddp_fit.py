"""Plain DDP that saves every few steps, and saves and exits after a signal."""

import os
import signal
import time

import torch
import torch.distributed as dist
from probe import NUM_STEPS, SAVE_EVERY, SAVE_SECONDS, Probe

if __name__ == "__main__":
    probe = Probe()
    signals: list[int] = []
    for number in (signal.SIGUSR1, signal.SIGTERM):
        signal.signal(number, lambda number, _: signals.append(number))
    dist.init_process_group("gloo")
    model = torch.nn.Linear(8, 8)
    step = 0
    if os.path.exists("checkpoint.pt"):
        step, weights = torch.load("checkpoint.pt")
        model.load_state_dict(weights)
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters())
    while step < NUM_STEPS and not signals:
        batch = torch.randn(4, 8)
        optimizer.zero_grad()
        (parallel(batch) - batch).square().mean().backward()
        optimizer.step()
        step += 1
        probe.end_step(step, dist.get_rank(), lambda: signals)
        if dist.get_rank() == 0 and (signals or step % SAVE_EVERY == 0):
            time.sleep(SAVE_SECONDS if signals else 0)
            torch.save((step, model.state_dict()), "new.pt")
            os.replace("new.pt", "checkpoint.pt")
    dist.barrier()
    dist.destroy_process_group()

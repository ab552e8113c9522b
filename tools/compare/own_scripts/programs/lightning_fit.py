"""Lightning on two nodes. It saves only in its own handler of SIGUSR1, which also requeues the job."""

from typing import Any

import lightning
import torch
from probe import NUM_STEPS, Probe

PROBE = Probe()


class Model(lightning.LightningModule):
    """A linear layer that learns the identity."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(8, 8)

    def training_step(self, batch: torch.Tensor) -> Any:
        """Return the loss."""
        return (self.layer(batch) - batch).square().mean()

    def on_train_batch_end(self, *_: Any) -> None:
        """Report the step."""
        PROBE.end_step(self.global_step, self.global_rank)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return the optimizer."""
        return torch.optim.AdamW(self.parameters())


if __name__ == "__main__":
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=1,
        num_nodes=2,
        max_steps=NUM_STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    rows: Any = list(torch.randn(400, 8))
    trainer.fit(Model(), torch.utils.data.DataLoader(rows, batch_size=4))

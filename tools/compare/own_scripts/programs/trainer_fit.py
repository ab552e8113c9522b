"""transformers' Trainer with a callback that saves and stops after a signal."""

import os
import signal
import time
from typing import Any

import torch
from probe import NUM_STEPS, SAVE_EVERY, SAVE_SECONDS, Probe
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint


class SaveOnSignal(TrainerCallback):
    """Ends the training with a checkpoint at the end of the step in which a signal has come."""

    def __init__(self) -> None:
        self._probe = Probe()
        self._signals: list[int] = []
        for number in (signal.SIGUSR1, signal.SIGTERM):
            signal.signal(number, lambda number, _: self._signals.append(number))

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Report the step, and ask for the checkpoint."""
        self._probe.end_step(state.global_step, args.process_index, lambda: self._signals)
        if self._signals:
            time.sleep(SAVE_SECONDS)
            control.should_save = True
            control.should_training_stop = True


if __name__ == "__main__":
    arguments = TrainingArguments(
        "out", use_cpu=True, ddp_backend="gloo", max_steps=NUM_STEPS, save_steps=SAVE_EVERY, disable_tqdm=True
    )
    model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=1))
    rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (480, 8))]
    trainer = Trainer(model=model, args=arguments, train_dataset=rows, callbacks=[SaveOnSignal()])
    os.makedirs("out", exist_ok=True)  # Trainer makes it only on rank 0, which may come later
    trainer.train(resume_from_checkpoint=get_last_checkpoint("out"))

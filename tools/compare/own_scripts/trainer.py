"""A user's training with transformers' Trainer, which resumes by itself and knows nothing of tokenmill."""

import os

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

if __name__ == "__main__":
    arguments = TrainingArguments(
        "out", use_cpu=True, ddp_backend="gloo", num_train_epochs=5, save_strategy="epoch", disable_tqdm=True
    )
    set_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=1))
    rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (480, 8))]
    trainer = Trainer(model=model, args=arguments, train_dataset=rows)
    os.makedirs("out", exist_ok=True)  # Trainer makes it only on rank 0, which may come later
    trainer.train(resume_from_checkpoint=get_last_checkpoint("out"))
    trainer.save_model()

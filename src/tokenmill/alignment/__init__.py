"""Alignment: a pretrained model learns to answer, from conversations, preferences and rewards.

    rows ─ prepare ─▶ examples ─┬─ sft ───────────────────────┬─▶ checkpoint ─ comparison
                                ├─ reference ─ dpo ───────────┤   adapter
                                ├─ reward_model ─┐            │
                                └────────────────┴─ on_policy ┘   (sampling or rollouts, rewards)

DPO and reward models: ``preferences``; PPO and GRPO: ``reinforcement``. Every method trains one kind of
model (``model``, ``microbatches``, ``lora``) in one loop (``loop``), on the ranks of ``training``.
``method`` is what that loop calls, and ``saver`` and ``positions`` keep its state and place in the data.
``offline`` has the steps on stored answers, and ``packed_batches`` their examples with TRL's packing.
``result`` collects the master weights. ``new_tokens`` supports adapters of a model with added tokens.
``heldout`` chooses the rows on which ``verdict`` says whether a training has helped.
``stages`` records a model's history, and ``adapter_base`` the weights that an adapter belongs to.
``adapter_models`` lets an adapter stand for a model, and ``adapter_embeddings`` reads its rows of tokens.
``planning`` predicts a job's memory and chooses the options that fit it into its GPUs.

>>> import torch
>>> from tokenmill.alignment.reinforcement.policy_gradients import leave_one_out
>>> leave_one_out(torch.tensor([[1.0, 0.0, 2.0]])).tolist()
[[0.0, -1.5, 1.5]]
"""

__all__: list[str] = []

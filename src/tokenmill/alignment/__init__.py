"""Alignment: fine-tune a pretrained model on conversations, preferences and rewards.

    rows ─ prepare ─▶ examples ─┬─ sft ───────────────────────┬─▶ checkpoint ─ comparison
                                ├─ reference ─ dpo ───────────┤   adapter
                                ├─ reward_model ─┐            │
                                └────────────────┴─ on_policy ┘   (sampling or rollouts, rewards)

Every method trains the same kind of model in the same loop, on the distributed setup of the ``training``
package. The modules are:

* ``preferences``: DPO and reward models. ``reinforcement``: PPO and GRPO.
* ``model``, ``microbatches``, ``lora``, ``lora_experts``, ``target_modules``: the model that is trained.
* ``loop``: the training loop. ``method``: the interface that the loop calls.
* ``saver``, ``positions``: the saved training state and the position in the data.
* ``offline``: training steps on stored answers. ``packed_batches``: their examples, packed as in TRL.
* ``result``: collects the master weights. ``new_tokens``: adapters of a model with added tokens.
* ``heldout``: chooses the held-out rows. ``verdict``: says whether training has helped on them.
* ``stages``: a model's fine-tuning history. ``adapter_base``: the weights that an adapter belongs to.
* ``adapted_models``: stores a LoRA model as its adapters. ``adapter_stages``: one adapter for several stages.
* ``adapter_models``: uses an adapter as a model. ``adapter_embeddings``: its changes to embeddings.
* ``planning``: predicts a job's memory and chooses options with which the job fits its GPUs.

>>> import torch
>>> from tokenmill.alignment.reinforcement.policy_gradients import leave_one_out
>>> leave_one_out(torch.tensor([[1.0, 0.0, 2.0]])).tolist()
[[0.0, -1.5, 1.5]]
"""

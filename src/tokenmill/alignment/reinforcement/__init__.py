"""Reinforcement learning: PPO, GRPO and their relatives.

sampling or rollouts ─▶ rewards, judge ─▶ experience ─▶ on_policy; formulas: policy_gradients

environments (tools and their schemas) ─▶ episodes (several turns) ─▶ sampling; calculator is an example

vllm_sampler takes the place of the engine in the tasks of rollouts
"""

__all__: list[str] = []

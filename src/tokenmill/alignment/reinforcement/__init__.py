"""Reinforcement learning: PPO, GRPO and their relatives.

sampling or rollouts ─▶ rewards, judge ─▶ experience ─▶ on_policy; formulas: policy_gradients
"""

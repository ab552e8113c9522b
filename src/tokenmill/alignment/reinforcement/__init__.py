"""Reinforcement learning: PPO, GRPO and their relatives.

sampling or rollouts ─▶ rewards, judge ─▶ experience ─▶ on_policy; formulas: policy_gradients


environments (options, tools' schemas) ─▶ multi_turn ─▶ episodes ─▶ sampling; calculator is an example

reward_samples has answers as rewards read them

reward_trial tries rewards on the first rows; right_answers reads a checker's column; teacher scores padding

vllm_sampler takes the place of the engine in the tasks of rollouts
"""

__all__: list[str] = []

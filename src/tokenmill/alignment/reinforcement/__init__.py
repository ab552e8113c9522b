"""Reinforcement learning: PPO, GRPO and their relatives.

sampling or rollouts ─▶ rewards, judge ─▶ experience ─▶ on_policy; formulas: policy_gradients

environments (options, tools' schemas) ─▶ tool_episodes, or agent_episodes behind agent_server ─▶ episodes
─▶ sampling; an episode runs in episode_pool, reaches custom code by calls, and leaves trajectories.
calculator is an example

reward_trial tries rewards on the first rows; right_answers reads a checker's column; teacher scores padding

vllm_sampler takes the place of the engine in the tasks of rollouts
"""

__all__: list[str] = []

"""Reinforcement learning: PPO, GRPO and their variants.

    sampling or rollouts ─▶ rewards, judge ─▶ experience ─▶ on_policy
    environments ─▶ multi_turn ─▶ episodes ─▶ sampling       (answers that call tools)

The supporting modules are:

* ``policy_gradients``: the formulas of the advantages and losses.
* ``environments``: the options and tool schemas of an environment. ``calculator``: an example tool.
* ``reward_samples``: the answers in the form that reward functions read.
* ``reward_trial``: tries the rewards on the first rows. ``right_answers``: reads a checker's column.
* ``teacher``: support for a teacher model in distillation.
* ``vllm_sampler``: replaces the built-in engine in the tasks of ``rollouts``.
"""

"""Multi-turn episodes for reinforcement learning, with tools or with a custom agent.

An episode comes from ``tool_episodes``, or from ``agent_episodes`` if an agent reaches the policy through
``agent_server``. ``plays`` builds the episodes of a batch, ``episode_pool`` runs them concurrently, and
``trajectories`` holds their results. ``calls`` runs their custom code with a time limit.
"""

"""The running of single episodes.

tool_episodes, or agents in agent_episodes behind agent_server ─▶ plays ─▶ episode_pool ─▶ trajectories

calls runs their custom code
"""

__all__: list[str] = []

"""The running of single episodes.

tool_episodes, or agent_episodes behind agent_server ─▶ episode_pool ─▶ trajectories

calls runs their custom code
"""

__all__: list[str] = []

"""The episodes of a batch, each in the environment of its row, with the servers that they share."""

import contextlib
import functools
import random
import threading

from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.mixture.kinds import Member
from tokenmill.alignment.reinforcement.mixture.members import CustomAgent, CustomTools
from tokenmill.alignment.reinforcement.multi_turn.agent_episodes import AgentEpisode, AgentSetup
from tokenmill.alignment.reinforcement.multi_turn.agents import Agent, load_agent
from tokenmill.alignment.reinforcement.multi_turn.calls import holding
from tokenmill.alignment.reinforcement.multi_turn.episode_pool import Play, PolicyHandle
from tokenmill.alignment.reinforcement.multi_turn.tool_episodes import ToolEpisode, ToolSetup
from tokenmill.alignment.reinforcement.multi_turn.trajectories import Row, Trajectory
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []


class PlayBuilder:
    """Makes episodes. An environment is opened with its first one.

    Args:
        config: the environment, or a mixture of several.
        tokenizer: that of the policy.
        max_new_tokens: limit of all turns and results of an episode with tools, or of one reply to an agent.
        stack: closes what is opened.
    """

    def __init__(
        self,
        config: EnvironmentConfig,
        tokenizer: Tokenizer,
        max_new_tokens: int,
        stack: contextlib.ExitStack,
    ) -> None:
        self._config = config
        self._tokenizer = tokenizer
        self._max_new_tokens = max_new_tokens
        self._stack = stack
        self._setups: dict[str, AgentSetup | ToolSetup] = {}
        self._running: dict[str, AgentEpisode] = {}

    def build(self, name: str, row: Row, seed: str, max_tokens: int) -> Play:
        """Return an episode; the arguments are those of ``AgentEpisode`` and ``ToolEpisode``."""
        member = self._config.find_member(row)
        label = member.label if member else ""
        if label not in self._setups:
            self._setups[label] = self._open(member)
        setup = self._setups[label]
        if isinstance(setup, AgentSetup):
            play = AgentEpisode(setup, name, row, max_tokens).play
        else:
            play = ToolEpisode(setup, name, row, seed).play
        return functools.partial(_play_named, play, label) if member else play

    def _open(self, member: Member | None) -> AgentSetup | ToolSetup:
        config = self._config
        if member is None and config.agent:
            return self._serve(load_agent(config.agent, "environment.agent"))
        if member is None:
            return self._open_tools(config)
        if isinstance(member, CustomTools):
            return self._open_tools(config.with_tools_of(member))
        if isinstance(member, CustomAgent):
            return self._serve(load_agent(member.function, "environment.mixture"))
        function = self._stack.enter_context(holding(member.open()))
        return self._serve(Agent(member.label, function, threading.Semaphore(member.max_concurrent_episodes)))

    def _open_tools(self, config: EnvironmentConfig) -> ToolSetup:
        if config.is_lockstep:  # its episodes seed the module
            self._stack.callback(random.setstate, random.getstate())
        slots = threading.Semaphore(config.num_threads)
        return ToolSetup(config, self._tokenizer, config.schemas(), self._max_new_tokens, slots)

    def _serve(self, agent: Agent) -> AgentSetup:
        return AgentSetup(
            self._config, self._tokenizer, self._max_new_tokens, self._base_url, self._running, agent
        )

    @functools.cached_property
    def _base_url(self) -> str:
        from tokenmill.alignment.reinforcement.multi_turn.agent_server import serve_agents

        return self._stack.enter_context(serve_agents(self._running))


def _play_named(play: Play, label: str, policy: PolicyHandle) -> Trajectory:
    """Play an episode, and put its reward and its terms under the name of its environment."""
    trajectory = play(policy)
    episode = trajectory.episode
    episode.terms = {f"{label}.{name}": value for name, value in episode.terms.items()}
    if episode.reward is not None and not episode.has_failed:
        episode.terms[label] = episode.reward
    return trajectory

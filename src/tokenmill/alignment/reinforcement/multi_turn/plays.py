"""Build the episodes of a batch, each in the environment that its row belongs to.

``reinforcement.episodes`` calls this module and hands the result to an ``EpisodePool``. A *play* is a
function that runs one episode, including its retries, and returns the trajectory. The episodes of a batch
share their opened environments and one agent server.
"""

import contextlib
import functools
import logging
import threading
from collections.abc import Sequence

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

_log = logging.getLogger("tokenmill.alignment")


class PlayBuilder:
    """Builds the episodes of a batch, and opens each environment when it is first needed.

    Args:
        config: the environment, or a mixture of several.
        tokenizer: the policy's tokenizer.
        max_new_tokens: with tools, the token limit of all turns and tool results of an episode together. With
            an agent, the token limit of one reply.
        stack: closes the environments and the server that the builder opens.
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
        self._setups: dict[str, AgentSetup | ToolSetup] = {}  # the opened environments, by label
        self._running: dict[str, AgentEpisode] = {}  # by API key, for the agent server
        self._tool_slots = threading.Semaphore(config.num_threads)

    def build(self, name: str, row: Row, seed: str, max_tokens: int) -> Play:
        """Return the function that plays one episode for ``row``, with retries.

        ``AgentEpisode`` and ``ToolEpisode`` describe the arguments.
        """
        member = self._config.find_member(row)
        label = member.label if member else ""
        if label not in self._setups:
            self._setups[label] = self._open(member)
        setup = self._setups[label]
        # Each try is a separate episode with its own name.
        names = [name, *(f"{name}/retry {number}" for number in range(self._config.num_retries))]
        tries: list[Play]
        if isinstance(setup, AgentSetup):
            tries = [AgentEpisode(setup, try_name, row, max_tokens).play for try_name in names]
        else:
            tries = [ToolEpisode(setup, try_name, row, seed).play for try_name in names]
        play = functools.partial(_play_with_retries, tries)
        return functools.partial(_play_named, play, label) if member else play

    def _open(self, member: Member | None) -> AgentSetup | ToolSetup:
        """Open a member of the mixture, or the job's only environment if ``member`` is None."""
        config = self._config
        if member is None and config.agent:
            return self._open_agent(load_agent(config.agent, "environment.agent"))
        if member is None:
            return self._open_tools(config)
        if isinstance(member, CustomTools):
            return self._open_tools(config.with_tools_of(member))
        if isinstance(member, CustomAgent):
            return self._open_agent(load_agent(member.function, "environment.mixture"))
        function = self._stack.enter_context(holding(member.open(), f"the environment {member.label}"))
        return self._open_agent(
            Agent(member.label, function, threading.Semaphore(member.max_concurrent_episodes))
        )

    def _open_tools(self, config: EnvironmentConfig) -> ToolSetup:
        return ToolSetup(config, self._tokenizer, config.schemas(), self._max_new_tokens, self._tool_slots)

    def _open_agent(self, agent: Agent) -> AgentSetup:
        """Return the setup for an agent's episodes, and start the agent server unless it is running."""
        return AgentSetup(
            self._config, self._tokenizer, self._max_new_tokens, self._base_url, self._running, agent
        )

    @functools.cached_property
    def _base_url(self) -> str:
        """Base URL of the agent server, which the first access starts."""
        from tokenmill.alignment.reinforcement.multi_turn.agent_server import serve_agents

        return self._stack.enter_context(serve_agents(self._running))


def _play_with_retries(tries: Sequence[Play], policy: PolicyHandle) -> Trajectory:
    """Return the trajectory of the first try that does not fail, or else of the last try.

    Each earlier try adds ``episode_retried`` to the problems of the returned episode.
    """
    trajectory = tries[0](policy)
    for count, play in enumerate(tries[1:], 1):
        failure = trajectory.episode.failure
        if not failure or policy.is_closed:
            break
        _log.info("retrying an episode, since %s: %s", failure["what"], failure["got"])
        trajectory = play(policy)
        trajectory.episode.problems += ["episode_retried"] * count
    return trajectory


def _play_named(play: Play, label: str, policy: PolicyHandle) -> Trajectory:
    """Play an episode, and prefix the names of its reward terms with the environment's ``label``.

    The reward of an episode that did not fail is added as a term named ``label``.
    """
    trajectory = play(policy)
    episode = trajectory.episode
    episode.terms = {f"{label}.{name}": value for name, value in episode.terms.items()}
    if episode.reward is not None and not episode.has_failed:
        episode.terms[label] = episode.reward
    return trajectory

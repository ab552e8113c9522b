"""The kinds of environment that a mixture can have.

A *mixture* is a weighted set of reinforcement-learning environments on which one job trains. Each of these
environments is a *member* of the mixture.
"""

from collections import Counter
from collections.abc import Sequence

from tokenmill.alignment.reinforcement.mixture.members import CustomAgent, CustomTools
from tokenmill.alignment.reinforcement.mixture.openenv_adapter import OpenEnvAdapter
from tokenmill.alignment.reinforcement.mixture.reasoning_gym_adapter import ReasoningGymAdapter
from tokenmill.alignment.reinforcement.mixture.verifiers_adapter import VerifiersAdapter
from tokenmill.errors import ConfigError

Member = CustomAgent | CustomTools | VerifiersAdapter | OpenEnvAdapter | ReasoningGymAdapter


def check_names(members: Sequence[Member], where: str) -> None:
    """Raise ConfigError if two environments have the same name."""
    for name, count in Counter(member.label for member in members).items():
        if count > 1:
            raise ConfigError(
                f"{count} environments are called {name}",
                where=where,
                fix="give each environment a unique name: {name: NAME, …}",
            )

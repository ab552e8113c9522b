"""The terms of a reward that check the task, and what the held-out answers would earn from them by chance."""

import math
from collections.abc import Callable, Sequence

from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.alignment.reinforcement.reward_samples import RewardSample
from tokenmill.alignment.reinforcement.rewards import CheckerReward, FunctionReward, Rewards, name_terms
from tokenmill.alignment.session import Session
from tokenmill.alignment.verdict.chance import Chance, compare_with_chance, draw_blocks
from tokenmill.alignment.verdict.scores import Scores
from tokenmill.errors import TrainingError
from tokenmill.evaluation.grading.answers import PYTHON
from tokenmill.parallel.collectives import gather_objects

__all__: list[str] = []


def find_task_terms(
    config: OnPolicyConfig,
    session: Session,
    rewards: Rewards,
    scores: Scores,
    read_samples: Callable[[], Sequence[RewardSample]],
) -> dict[str, Chance | None]:
    """Return ``TuningEvidence.task_terms`` for the held-out answers that got ``scores``. A collective.

    Checkers, environments and functions that read the row check the task. If there are only rules that read
    the answer alone, following them is the task. A reward model or a judge gives an opinion, which a policy
    can learn to please.
    """
    found: dict[str, Chance | None] = {}
    if scores.mean("reward/environment") is not None:
        found["reward/environment"] = None
    for name, reward in zip(name_terms(config.rewards), config.rewards, strict=True):
        metric = f"reward/{name}"
        places = [place for place, value in enumerate(scores.values[metric]) if value is not None]
        if not isinstance(reward, CheckerReward | FunctionReward) or reward.weight < 0 or not places:
            continue
        # An episode belongs to its row, and no program passes tests by guessing.
        if config.environment or (isinstance(reward, CheckerReward) and reward.checker == PYTHON):
            if reward.needed_columns():
                found[metric] = None
            continue
        samples = read_samples()
        blocks = draw_blocks([scores.questions[place] for place in places])
        tables = _score_pairs(
            session, rewards, reward, [[samples[places[at]] for at in own] for own in blocks]
        )
        if tables is None:
            return {}
        if reward.needed_columns() or any(len(set(line)) > 1 for table in tables for line in table):
            found[metric] = compare_with_chance(tables)
    if not found and all(each.kind in ("function", "length") for each in config.rewards):
        return {"reward": None}
    return found


def _score_pairs(
    session: Session,
    rewards: Rewards,
    reward: CheckerReward | FunctionReward,
    blocks: Sequence[Sequence[RewardSample]],
) -> list[list[list[float]]] | None:
    """Return for each block the score of answer i under row j; None if the reward fails on any rank."""

    def score(answer: RewardSample, rows: Sequence[RewardSample]) -> list[float]:
        with session.task.doing("shuffled rewards", "the rewards of shuffled answers", math.inf):
            values = rewards.score_unlogged(reward, [answer._replace(columns=row.columns) for row in rows])
        return [each if each is not None and math.isfinite(each) else 0.0 for each in values]

    everyone = session.world.everyone
    try:
        mine = [[score(answer, own) for answer in own] for own in blocks[everyone.rank :: everyone.size]]
    except TrainingError:  # that must not cost the result
        session.task.log.warning("the verdict cannot compare the reward with chance", exc_info=True)
        mine = None
    parts = gather_objects(mine, everyone)
    if None in parts:
        return None
    return [parts[number % everyone.size][number // everyone.size] for number in range(len(blocks))]

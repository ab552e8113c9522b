"""Find the reward terms that check the task, and estimate their chance level for the verdict.

A higher reward shows that a model has learned the task only if the term compares the answer with its row. To
find the chance level, held-out answers are scored against the rows of other questions. This is done in small
*blocks* of rows, each of which gives a table of every answer under every row. ``on_policy`` calls this module
at the end of training.
"""

import math
from collections.abc import Callable, Sequence

from tokenmill import storage
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.alignment.reinforcement.reward_samples import RewardSample
from tokenmill.alignment.reinforcement.rewards import CheckerReward, FunctionReward, Rewards, name_terms
from tokenmill.alignment.session import Session
from tokenmill.alignment.verdict.chance import MIN_BLOCK_ROWS, Chance, compare_with_chance, draw_blocks
from tokenmill.alignment.verdict.scores import Scores
from tokenmill.evaluation.grading.answers import PYTHON
from tokenmill.parallel.collectives import gather_objects
from tokenmill.run_folder.jobs.job import Task, TaskStopped

_Table = list[list[float]]
"""A block's scores: entry [i][j] is the score of answer i against row j."""


def find_task_terms(
    config: OnPolicyConfig,
    session: Session,
    rewards: Rewards,
    scores: Scores,
    read_samples: Callable[[], Sequence[RewardSample]],
) -> dict[str, Chance | None]:
    """Return the reward terms that measure the task, each with its comparison with chance, if any.

    The result is ``TuningEvidence.task_terms`` for the held-out answers that got ``scores``. All ranks must
    call this. Checkers, environments and functions that read the row check the task. If all terms are rules
    that read only the answer, then following those rules is the task. A reward model or a judge does not
    count, since it gives an opinion that a policy can learn to please.
    """
    task_terms: dict[str, Chance | None] = {}
    always_wrong: dict[str, Chance | None] = {}
    if scores.mean("reward/environment") is not None:
        task_terms["reward/environment"] = None
    for name, reward in zip(name_terms(config.rewards), config.rewards, strict=True):
        metric = f"reward/{name}"
        scored_rows = [row for row, value in enumerate(scores.values[metric]) if value is not None]
        if not isinstance(reward, CheckerReward | FunctionReward) or reward.weight < 0 or not scored_rows:
            continue
        # No chance level is measured here: an episode belongs to its row, and no program passes tests by
        # guessing.
        if config.environment or (isinstance(reward, CheckerReward) and reward.checker == PYTHON):
            if reward.needed_columns():
                task_terms[metric] = None
            continue
        if not (count := config.num_scored_answers):
            task_terms[metric] = Chance.untested("num_scored_answers is 0")
            continue
        samples = read_samples()
        blocks = draw_blocks([scores.questions[row] for row in scored_rows], MIN_BLOCK_ROWS * count, count)
        sample_blocks = [[samples[scored_rows[index]] for index in block] for block in blocks]
        tables, obstacle = _try_pairs(session, rewards, reward, name, sample_blocks)
        # A line has one answer's scores against all rows of its block. They vary if the term reads the row.
        lines = [line for table in tables for line in table]
        if obstacle:
            task_terms[metric] = Chance.untested(obstacle)
        elif reward.needed_columns() or any(len(set(line)) > 1 for line in lines):
            task_terms[metric] = compare_with_chance(tables)
        elif min(map(min, lines)) == max(map(max, lines)) <= 0:
            # If all answers are wrong, nothing shows whether the function reads the row.
            always_wrong[metric] = None
    if not task_terms and all(term.kind in ("function", "length") for term in config.rewards):
        return always_wrong or {"reward": None}
    return task_terms


def _try_pairs(
    session: Session,
    rewards: Rewards,
    reward: CheckerReward | FunctionReward,
    name: str,
    blocks: Sequence[Sequence[RewardSample]],
) -> tuple[list[_Table], str]:
    """Score each block on some rank, and return all tables, or else the reason why that failed.

    A failure is not raised, because it must not cost the job its result.
    """
    task = session.task
    everyone = session.world.everyone
    # A function that crashes or hangs on another row's answer would do so again after every resume. A marker
    # file records the try, so that a later attempt skips it.
    mark = storage.join(task.progress_url, f"shuffling-{name}")
    if not session.on_first(lambda: storage.publish_once(mark, task.attempt.encode())):
        return [], "an earlier attempt of the job ended during that comparison"
    local_tables: list[_Table] = []
    obstacle = ""
    try:
        local_tables = _score_pairs(task, rewards, reward, blocks[everyone.rank :: everyone.size])
    except TaskStopped:
        obstacle = "the job was asked to stop"
    except Exception:
        task.log.warning("the verdict cannot compare the reward with chance", exc_info=True)
        obstacle = "it failed on another row's answer, as the log shows"
    with task.doing("shuffled rewards", "the wait for the rewards of shuffled answers", math.inf):
        parts, obstacles = zip(*gather_objects((local_tables, obstacle), everyone), strict=True)
    if task.rank == 0:
        storage.remove(mark)
    if any(obstacles):
        return [], next(filter(None, obstacles))
    # The blocks were dealt out to the ranks in turn, so put the tables back into the blocks' order.
    return [parts[number % everyone.size][number // everyone.size] for number in range(len(blocks))], ""


def _score_pairs(
    task: Task,
    rewards: Rewards,
    reward: CheckerReward | FunctionReward,
    blocks: Sequence[Sequence[RewardSample]],
) -> list[_Table]:
    """Score every answer of each block against every row of that block.

    Each call of the reward has every answer and every row once, as in an evaluation, since a function may
    score its batch in parallel or compare the answers in it.

    Raises:
        TaskStopped: the task was asked to stop.
    """
    tables = [[[0.0] * len(block) for _ in block] for block in blocks]
    for shift in range(max(map(len, blocks), default=0)):
        if task.stop_requested():
            raise TaskStopped
        cells = [
            (number, i, (i + shift) % len(block))
            for number, block in enumerate(blocks)
            if shift < len(block)
            for i in range(len(block))
        ]
        pairs = [blocks[number][i]._replace(columns=blocks[number][j].columns) for number, i, j in cells]
        with task.doing("shuffled rewards", "the rewards of shuffled answers", math.inf):
            values = rewards.score_unlogged(reward, pairs)
        for (number, i, j), value in zip(cells, values, strict=True):
            if value is not None and math.isfinite(value):
                tables[number][i][j] = value
    return tables

"""Diagnose a reinforcement learning step: reward spread, tool errors and example episodes.

``on_policy`` calls this module after it has sampled and scored a step's answers. An *episode* is one answer
that may span several turns with tool calls. The ``check_`` functions stop a run whose environment is
evidently broken. Shapes: P prompts, K answers per prompt.
"""

import json
import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example, read_full_prompt
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.episodes import episodes_of, list_episodes
from tokenmill.alignment.reinforcement.mixture.members import NAME_COLUMN, CustomTools
from tokenmill.alignment.reinforcement.reward_samples import RewardSample, Scores, samples_of
from tokenmill.errors import StorageError, TrainingError
from tokenmill.operations.curves.episode_files import write_episodes
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.secrets.streams import clean_text
from tokenmill.tokens.tokenizer import Tokenizer

MAX_FAILING_STEPS = 5
"""Some tool call must succeed within this many steps from the start of training."""
_MIN_FAILED_CALLS = 8
"""Minimum failed calls before training is stopped. Fewer could all be the policy's own mistakes."""
_MAX_TURNS = 100
_MAX_EPISODE_CHARACTERS = 40_000
_MAX_ERROR_KINDS = 10
_MAX_ERROR_CHARACTERS = 300


class ScoredBatch(NamedTuple):
    """A batch of sampled answers with their rewards, before any prompt is dropped."""

    examples: Sequence[Example]
    rewards_pk: Tensor
    terms: Mapping[str, Scores]
    """The scores of each reward term, as in ``Rewards.terms``."""


def average_metrics(records: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the mean of each metric over all records, counting a missing value as 0."""
    names = {name for record in records for name in record}
    return {name: sum(record.get(name, 0.0) for record in records) / len(records) for name in sorted(names)}


def average_terms(records: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the mean of each term over the records that have it."""
    names = dict.fromkeys(name for record in records for name in record)
    return {name: statistics.fmean(record[name] for record in records if name in record) for name in names}


def diagnose(batches: Sequence[ScoredBatch], means: Sequence[Mapping[str, float]]) -> dict[str, Any]:
    """Return the metrics over all batches that a step has sampled.

    ``means`` has the mean of each reward term, for each batch.
    """
    return average_terms(means) | describe_rewards(batches) | describe_errors(batches)


def record_episodes(task: Task, step: int, batches: Sequence[ScoredBatch], tokenizer: Tokenizer) -> None:
    """Write the best and the worst episode of a step to the job's folder. Only rank 0 writes."""
    if task.rank:
        return
    try:
        write_episodes(task.job_url, step, choose_episodes(batches, tokenizer))
    except (StorageError, OSError) as error:
        task.log.warning("the episodes of step %d could not be saved: %s", step, error)


def describe_rewards(batches: Sequence[ScoredBatch]) -> dict[str, float]:
    """Return the rewards' standard deviation, and the share of prompts whose rewards are all equal.

    The metrics have TRL's names. Prompts with an unknown reward are not counted.
    """
    rewards_pk = torch.cat([batch.rewards_pk for batch in batches])
    rewards_pk = rewards_pk[rewards_pk.isfinite().all(dim=1)]
    if rewards_pk.numel() < 2:
        return {}
    metrics = {"reward_std": float(rewards_pk.std())}
    if rewards_pk.shape[1] > 1:
        metrics["frac_reward_zero_std"] = float((rewards_pk == rewards_pk[:, :1]).all(dim=1).double().mean())
    return metrics


def check_groups(examples: Sequence[Example], step: int) -> None:
    """Raise TrainingError if any episode has failed. Call this when a step has no usable prompt left."""
    failures = [episode.failure for episode in list_episodes(examples) if episode.failure]
    if failures:
        raise TrainingError(
            f"{len(failures)} episodes failed, so step {step} has no usable prompt; {failures[0]['what']}",
            where=failures[0].get("where", ""),
            got=failures[0]["got"],
            fix=f"{failures[0]['fix']}. If the failure is intermittent: "
            "--set jobs.JOB.config.environment.num_retries=3",
        )


def check_environments(
    config: EnvironmentConfig, examples: Sequence[Example], state: dict[str, Any], step: int, num_steps: int
) -> None:
    """Apply ``check_tools`` to each environment separately, so that a working one hides no broken one."""
    if not config.mixture and not config.agent:
        check_tools(examples, state, step, num_steps)
    for member in config.mixture:
        if isinstance(member, CustomTools):
            member_examples = [
                example for example in examples if example.columns[NAME_COLUMN] == member.label
            ]
            check_tools(member_examples, state.setdefault(f"tools of {member.label}", {}), step, num_steps)


def check_tools(examples: Sequence[Example], state: dict[str, Any], step: int, num_steps: int) -> None:
    """Raise TrainingError if no tool call has succeeded in the first steps, and many have raised errors.

    ``state`` carries the count of failed calls from step to step.
    """
    if state.get("any_call_succeeded"):
        return
    episodes = list_episodes(examples)
    problems = Counter(name for episode in episodes for name in episode.problems)
    num_failed = problems["tool_error"] + problems["unknown_tool"] + problems["tool_timeout"]
    if sum(episode.num_calls for episode in episodes) > num_failed:
        state["any_call_succeeded"] = True
        return
    count = state["num_failed_calls"] = state.get("num_failed_calls", 0) + problems["tool_error"]
    errors = [episode.error for episode in episodes if episode.error]
    if errors and count >= _MIN_FAILED_CALLS and step >= min(MAX_FAILING_STEPS, num_steps):
        raise TrainingError(
            f"all {count} tool calls have failed",
            where=f"steps 1 to {step}",
            expected="at least one tool call that succeeds",
            got=Counter(errors).most_common(1)[0][0],
            fix="fix the tool and run the same command again; if the model's calls are wrong, run SFT first",
        )


def describe_errors(batches: Sequence[ScoredBatch]) -> dict[str, Any]:
    """Return the share of episodes with an error, and a count and a message for the most common kinds."""
    examples = [example for batch in batches for example in batch.examples]
    episodes = [episode for example in examples for episode in episodes_of(example) if episode]
    if not episodes:
        return {}
    errors = [episode.error for episode in episodes if episode.error]
    metrics: dict[str, Any] = {"tool_error_share": len(errors) / len(episodes)}
    counts = Counter[str]()
    messages: dict[str, str] = {}
    for error in errors:
        message = _shorten(clean_text(error), _MAX_ERROR_CHARACTERS)
        kind = message.partition("(")[0]  # "search raised KeyError('a')" -> "search raised KeyError"
        counts[kind] += 1
        messages.setdefault(kind, message)
    if errors:
        metrics["tool_errors"] = [
            {"kind": kind, "count": count, "message": messages[kind]}
            for kind, count in counts.most_common(_MAX_ERROR_KINDS)
        ]
    return metrics


def choose_episodes(batches: Sequence[ScoredBatch], tokenizer: Tokenizer) -> list[dict[str, Any]]:
    """Return the best episode, the worst, and one without a reward, in the format of ``episode_files``."""
    # Episodes are numbered across all batches. ``locations`` has each one's batch and its index there.
    locations = [(batch, index) for batch in batches for index in range(batch.rewards_pk.numel())]
    rewards = torch.cat([batch.rewards_pk.flatten() for batch in batches]).tolist()
    rewarded = [number for number, reward in enumerate(rewards) if math.isfinite(reward)]
    rewarded.sort(key=rewards.__getitem__)
    unrewarded = [number for number, reward in enumerate(rewards) if not math.isfinite(reward)]
    chosen = {"Best": rewarded[-1], "Worst": rewarded[0]} if rewarded else {}
    if unrewarded:
        # Prefer an episode that failed itself. The other episodes of its prompt have no reward either.
        examples = [example for batch in batches for example in batch.examples]
        episodes = [episode for example in examples for episode in episodes_of(example)]
        failed = [number for number, episode in enumerate(episodes) if episode and episode.has_failed]
        chosen["Without a reward"] = (failed or unrewarded)[0]
    records = []
    for title, number in chosen.items():
        batch, index = locations[number]
        prompt_index, answer_index = divmod(index, batch.rewards_pk.shape[1])
        sample = samples_of([batch.examples[prompt_index]], tokenizer)[answer_index]
        terms = {name: scores[index] for name, scores in batch.terms.items()}
        note = _describe_outcome(sample, rewards[number], terms)
        records.append({"title": title, "note": note, "turns": list_turns(sample)})
    return records


def _describe_outcome(sample: RewardSample, reward: float, terms: Mapping[str, float | None]) -> str:
    values = {"reward": reward, **terms}
    words = [
        f"{name} {value:z.3g}" if math.isfinite(value) else f"{name} unknown"
        for name, value in values.items()
        if value is not None
    ]
    words += [f"{name} × {count}" for name, count in Counter(sample.problems).items()]
    if not sample.is_finished:
        words.append("cut off")
    failure = sample.episode.failure if sample.episode else None
    if failure:
        words.append(_shorten(clean_text(f"{failure['what']}: {failure['got']}"), _MAX_ERROR_CHARACTERS))
    return ", ".join(words)


def list_turns(sample: RewardSample) -> list[dict[str, str]]:
    """Return the role and the text of each turn of an episode, including the prompt.

    If there are too many turns or a text is too long, the middle is left out.
    """
    prompt = read_full_prompt(sample.columns)
    messages = [{"role": "prompt", "content": prompt}] if isinstance(prompt, str) else list(prompt)
    messages += sample.episode.messages if sample.episode else [{"role": "assistant", "content": sample.text}]
    turns = [turn for message in messages for turn in _split_message(message)]
    if (num_left_out := len(turns) - _MAX_TURNS) > 0:
        turns[_MAX_TURNS // 2 : -_MAX_TURNS // 2] = [("…", f"{num_left_out:,} turns are left out.")]
    # Find the limit per turn that keeps the total within the budget. Short turns leave their unused share to
    # long ones.
    num_free = _MAX_EPISODE_CHARACTERS
    limit = num_free
    for index, length in enumerate(sorted(len(text) for _, text in turns)):
        limit = num_free // (len(turns) - index)
        if length > limit:
            break
        num_free -= length
    return [{"role": _shorten(role, 100), "text": _shorten(text, limit)} for role, text in turns]


def _split_message(message: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Split a message into separate turns for its reasoning, its text and each of its tool calls."""
    role = str(message.get("role"))
    if role == "tool":
        role = f"result of {message.get('name') or 'the call'}"
    calls = [call.get("function", call) for call in message.get("tool_calls") or ()]
    turns = []
    if reasoning := message.get("reasoning_content"):
        turns.append(("reasoning", _as_text(reasoning)))
    if message.get("content") or not calls:
        turns.append((role, _as_text(message.get("content") or "")))
    return turns + [(f"call of {call.get('name')}", _as_text(call.get("arguments", ""))) for call in calls]


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def _shorten(text: str, limit: int) -> str:
    """Cut the middle out of a text that exceeds ``limit``, and replace lone surrogates for JSON."""
    if len(text) > limit:
        half = limit // 2
        text = f"{text[:half]} [… {len(text) - 2 * half:,} characters are left out …] {text[-half:]}"
    return text.encode(errors="replace").decode()

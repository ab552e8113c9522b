"""The diagnosis of a step: the spread of its rewards, errors of tools, and whole episodes."""

import json
import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.episodes import episodes_of, list_episodes
from tokenmill.alignment.reinforcement.mixture.members import NAME_COLUMN, CustomTools
from tokenmill.alignment.reinforcement.reward_samples import RewardSample, Scores, samples_of
from tokenmill.errors import StorageError, TrainingError
from tokenmill.operations.curves.episode_files import write_episodes
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []

MAX_FAILING_STEPS = 5
"""First steps within which some tool call must succeed."""
_MIN_FAILED_CALLS = 8
"""Fewer may all be the mistakes of the policy."""
_MAX_TURNS = 100
_MAX_EPISODE_CHARACTERS = 40_000
_MAX_ERROR_KINDS = 10
_MAX_ERROR_CHARACTERS = 300


class ScoredBatch(NamedTuple):
    """Sampled answers, before any prompt is left out."""

    examples: Sequence[Example]
    rewards_pk: Tensor
    terms: Mapping[str, Scores]
    """As ``Rewards.terms``."""


def average_metrics(records: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Mean of each metric; a record that lacks it has 0."""
    names = {name for each in records for name in each}
    return {name: sum(each.get(name, 0.0) for each in records) / len(records) for name in sorted(names)}


def average_terms(records: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the mean of each term over the records that have it."""
    names = dict.fromkeys(name for each in records for name in each)
    return {name: statistics.fmean(each[name] for each in records if name in each) for name in names}


def diagnose(batches: Sequence[ScoredBatch], means: Sequence[Mapping[str, float]]) -> dict[str, Any]:
    """Return the metrics of all that a step has sampled, given the terms' means of each batch."""
    return average_terms(means) | describe_rewards(batches) | describe_errors(batches)


def record_episodes(task: Task, step: int, batches: Sequence[ScoredBatch], tokenizer: Tokenizer) -> None:
    """Write the best and the worst episode of a step, on the first rank."""
    if task.rank:
        return
    try:
        write_episodes(task.job_url, step, choose_episodes(batches, tokenizer))
    except (StorageError, OSError) as error:
        task.log.warning("the episodes of step %d are not recorded: %s", step, error)


def describe_rewards(batches: Sequence[ScoredBatch]) -> dict[str, float]:
    """Return the deviation of the rewards, and the share of prompts whose answers all have the same one.

    The names are TRL's. A prompt with an unknown reward does not count.
    """
    rewards_pk = torch.cat([each.rewards_pk for each in batches])
    rewards_pk = rewards_pk[rewards_pk.isfinite().all(dim=1)]
    if rewards_pk.numel() < 2:
        return {}
    found = {"reward_std": float(rewards_pk.std())}
    if rewards_pk.shape[1] > 1:
        found["frac_reward_zero_std"] = float((rewards_pk == rewards_pk[:, :1]).all(dim=1).double().mean())
    return found


def check_groups(examples: Sequence[Example], step: int) -> None:
    """Raise TrainingError with the cause if a step has no prompt left, and episodes have failed."""
    if failures := [each.failure for each in list_episodes(examples) if each.failure]:
        raise TrainingError(
            f"{len(failures)} failed episodes have left step {step} without a prompt; {failures[0]['what']}",
            where=failures[0].get("where", ""),
            got=failures[0]["got"],
            fix=f"{failures[0]['fix']}. If it fails only at times: "
            "--set jobs.JOB.config.environment.num_retries=3",
        )


def check_environments(
    config: EnvironmentConfig, examples: Sequence[Example], state: dict[str, Any], step: int, num_steps: int
) -> None:
    """Apply ``check_tools`` to each environment with tools, so that a sound one hides no other."""
    if not config.mixture and not config.agent:
        check_tools(examples, state, step, num_steps)
    for member in config.mixture:
        if isinstance(member, CustomTools):
            own = [each for each in examples if each.columns[NAME_COLUMN] == member.label]
            check_tools(own, state.setdefault(f"tools of {member.label}", {}), step, num_steps)


def check_tools(examples: Sequence[Example], state: dict[str, Any], step: int, num_steps: int) -> None:
    """Raise TrainingError if all calls of tools have raised in the first steps; ``state`` counts them."""
    if state.get("any_call_succeeded"):
        return
    episodes = list_episodes(examples)
    problems = Counter(name for each in episodes for name in each.problems)
    num_failed = problems["tool_error"] + problems["unknown_tool"] + problems["tool_timeout"]
    if sum(each.num_calls for each in episodes) > num_failed:
        state["any_call_succeeded"] = True
        return
    count = state["num_failed_calls"] = state.get("num_failed_calls", 0) + problems["tool_error"]
    errors = [each.error for each in episodes if each.error]
    if errors and count >= _MIN_FAILED_CALLS and step >= min(MAX_FAILING_STEPS, num_steps):
        raise TrainingError(
            f"all {count} calls of tools have failed",
            where=f"steps 1 to {step}",
            expected="some calls that return",
            got=Counter(errors).most_common(1)[0][0],
            fix="fix the tool and run the same command again; if the calls are wrong, begin with SFT",
        )


def describe_errors(batches: Sequence[ScoredBatch]) -> dict[str, Any]:
    """Return the share of episodes with an error, and for the commonest kinds a count and a message."""
    examples = [example for batch in batches for example in batch.examples]
    episodes = [each for example in examples for each in episodes_of(example) if each]
    if not episodes:
        return {}
    errors = [each.error for each in episodes if each.error]
    found: dict[str, Any] = {"tool_error_share": len(errors) / len(episodes)}
    counts = Counter[str]()
    messages: dict[str, str] = {}
    for error in errors:
        message = _shorten(error, _MAX_ERROR_CHARACTERS)
        kind = message.partition("(")[0]  # of "search raised KeyError('a')"
        counts[kind] += 1
        messages.setdefault(kind, message)
    if errors:
        found["tool_errors"] = [
            {"kind": kind, "count": count, "message": messages[kind]}
            for kind, count in counts.most_common(_MAX_ERROR_KINDS)
        ]
    return found


def choose_episodes(batches: Sequence[ScoredBatch], tokenizer: Tokenizer) -> list[dict[str, Any]]:
    """Return the best and the worst episode and the first without a reward, as ``episode_files`` has them."""
    places = [(batch, place) for batch in batches for place in range(batch.rewards_pk.numel())]
    rewards = torch.cat([each.rewards_pk.flatten() for each in batches]).tolist()
    known = sorted((n for n, each in enumerate(rewards) if math.isfinite(each)), key=rewards.__getitem__)
    unknown = [n for n, each in enumerate(rewards) if not math.isfinite(each)]
    chosen = {"Best": known[-1], "Worst": known[0]} if known else {}
    if unknown:
        # The sound episodes of its prompt have no reward either.
        episodes = [each for batch in batches for example in batch.examples for each in episodes_of(example)]
        failed = [n for n, each in enumerate(episodes) if each and each.has_failed]
        chosen["Without a reward"] = (failed or unknown)[0]
    found = []
    for title, number in chosen.items():
        batch, place = places[number]
        prompt, answer = divmod(place, batch.rewards_pk.shape[1])
        sample = samples_of([batch.examples[prompt]], tokenizer)[answer]
        terms = {name: scores[place] for name, scores in batch.terms.items()}
        note = _describe_outcome(sample, rewards[number], terms)
        found.append({"title": title, "note": note, "turns": list_turns(sample)})
    return found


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
    if sample.episode and (failure := sample.episode.failure):
        words.append(_shorten(f"{failure['what']}: {failure['got']}", _MAX_ERROR_CHARACTERS))
    return ", ".join(words)


def list_turns(sample: RewardSample) -> list[dict[str, str]]:
    """Return the role and the text of each turn, the prompt's too; what is too long loses its middle."""
    prompt = sample.columns["prompt"]
    messages = [{"role": "prompt", "content": prompt}] if isinstance(prompt, str) else list(prompt)
    messages += sample.episode.messages if sample.episode else [{"role": "assistant", "content": sample.text}]
    turns = [turn for message in messages for turn in _split_message(message)]
    if (num_left_out := len(turns) - _MAX_TURNS) > 0:
        turns[_MAX_TURNS // 2 : -_MAX_TURNS // 2] = [("…", f"{num_left_out:,} turns are left out.")]
    # Short turns leave their share of the characters to long ones.
    num_free = _MAX_EPISODE_CHARACTERS
    limit = num_free
    for place, length in enumerate(sorted(len(text) for _, text in turns)):
        limit = num_free // (len(turns) - place)
        if length > limit:
            break
        num_free -= length
    return [{"role": _shorten(role, 100), "text": _shorten(text, limit)} for role, text in turns]


def _split_message(message: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return a message's reasoning, its text and each of its calls as turns of their own."""
    role = str(message.get("role"))
    if role == "tool":
        role = f"result of {message.get('name') or 'the call'}"
    calls = [each.get("function", each) for each in message.get("tool_calls") or ()]
    turns = []
    if reasoning := message.get("reasoning_content"):
        turns.append(("reasoning", _as_text(reasoning)))
    if message.get("content") or not calls:
        turns.append((role, _as_text(message.get("content") or "")))
    return turns + [(f"call of {each.get('name')}", _as_text(each.get("arguments", ""))) for each in calls]


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def _shorten(text: str, limit: int) -> str:
    """Return a text without its middle if it is too long, and without lone surrogates, which JSON refuses."""
    if len(text) > limit:
        half = limit // 2
        text = f"{text[:half]} [… {len(text) - 2 * half:,} characters are left out …] {text[-half:]}"
    return text.encode(errors="replace").decode()

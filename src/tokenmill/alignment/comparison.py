"""The job that compares fine-tuned models with their starting model on held-out prompts.

    inputs   checkpoint, tokenizer, examples, reward_model, and all outputs of each training job
    outputs  comparison/table.json, comparison/samples.jsonl

Each model answers the same prompts, and the answers are scored. An answer wins if its reward is higher than
that of an answer of the starting model to the same prompt. A tie counts as half a win. The confidence
intervals are taken over prompts, so they do not show the variation between training runs. The win rate of
each seed does.
"""

import functools
import gc
import itertools
import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import orjson
import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.alignment.examples import Example
from tokenmill.alignment.planning.checks import check_alignment
from tokenmill.alignment.planning.estimate import estimate_alignment
from tokenmill.alignment.planning.work import HeldModel, Sampled, Work
from tokenmill.alignment.preferences.losses import agreement
from tokenmill.alignment.preferences.pairs import ScoredSampling
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig, max_added_tokens
from tokenmill.alignment.reinforcement.reward_samples import samples_of
from tokenmill.alignment.reinforcement.rewards import Rewards, check_rewards
from tokenmill.alignment.reinforcement.sampling import SampleRequest, sample, with_answers
from tokenmill.alignment.reinforcement.unscored import check_unscored
from tokenmill.alignment.session import Session, open_session
from tokenmill.alignment.verdict.scores import identify_task
from tokenmill.alignment.weights import Role
from tokenmill.config.values import added, check_range
from tokenmill.errors import InputError
from tokenmill.evaluation.uncertainty import t_critical_value
from tokenmill.executors.planning.estimate import EstimateRequest, checker, estimator
from tokenmill.executors.planning.shrinking import NUM_SMOKE_ITEMS
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import ports, role
from tokenmill.training.option_effects import execution
from tokenmill.training.parallel_model import evaluation_mode

_START = "checkpoint"
"""Name of the input that holds the starting model."""
Records = list[dict[str, Any]]


@dataclass(frozen=True, kw_only=True)
class ComparisonConfig(ScoredSampling):
    """Options for comparing fine-tuned models with their starting model."""

    models: Mapping[str, tuple[str, ...]]
    """For each row of the table, its label and the inputs that hold its training runs (one per seed)."""
    max_prompts: int = 256
    """Maximum number of held-out prompts to compare the models on."""
    environment: EnvironmentConfig | None = added(None)  # noqa: RUF009 - a field
    """Tools that the models can call over several turns. Null: an answer is a single turn."""
    max_unscored_share: float = execution(added(0.1))
    """Share of the prompts, or of 100 if there are fewer, that may be left out for lack of a reward."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "max_prompts", above=0, finite=True)
        check_range(self, "max_unscored_share", at_least=0, at_most=1)

    def _check_rewards(self) -> None:
        check_rewards(self.rewards, self.environment)

    def work(self, inputs: Collection[str]) -> Work:
        """Describe the models and batches that the job holds, for its memory estimate.

        The trained models are assumed to be as large as the starting model.
        """
        work = super().work(inputs)
        return replace(
            work,
            models=(HeldModel(label="trained model"), *work.models),
            num_scored=self.max_prompts,
            max_new_tokens=self.max_new_tokens + max_added_tokens(self.environment),
            sampled=(Sampled(self.max_prompts, self.num_samples),),
        )

    @property
    def inputs(self) -> list[str]:
        """The names of the inputs of all training runs."""
        return [name for names in self.models.values() for name in names]

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for a few prompts."""
        return replace(super().for_smoke_test(request), max_prompts=min(self.max_prompts, NUM_SMOKE_ITEMS))


@checker(check_alignment)
@estimator(estimate_alignment, before_queue=True)
@role("comparison")
@ports(lambda config: config.ports("comparison", *config.inputs))
def run(config: ComparisonConfig, task: Task) -> None:
    """Compare the rewards of fine-tuned models with those of their starting model.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: fewer than two held-out prompts have rewards, or too many have none.
        TaskStopped: the task was asked to stop. The answers of finished models are kept.
    """
    with open_session(config, task) as session:
        scorer = _Scorer(config, session)
        samples = dict[str, Records]()
        for name in (_START, *config.inputs):
            task.tell(f"sampling answers of {name}, model {len(samples) + 1} of {len(config.inputs) + 1}")
            samples[name] = orjson.loads(
                session.once(f"{name}.json", functools.partial(scorer.answers, name))
            )
    if task.rank:
        return
    rows = []
    for label, names in [("start", (_START,)), *config.models.items()]:
        seeds = [samples[name] for name in names]
        scores = summary(seeds, samples[_START], config.num_samples)
        num_prompts = len(samples[_START]) // config.num_samples
        num_unscored = num_prompts - scores["num_prompts"]
        check_unscored(num_unscored, num_prompts, config.max_unscored_share, where=f"model {label}")
        rows.append({"model": label, **scores} | _costs(task, names))
    with task.output("comparison/table.json") as file:
        file.write(storage.dump_json(rows, indent=1))
    with task.output("comparison/samples.jsonl") as file:
        file.writelines(
            storage.dump_json({"model": name, **record}) for name in samples for record in samples[name]
        )
    if config.models:
        columns = ["model", "reward", "win rate %", "by seed", "KL", "tokens", "seconds", "GB", "prompts"]
        task.report.table(
            "Comparison, with 95 % intervals", columns=columns, rows=[_cells(row) for row in rows]
        )
        _report_terms(task, rows)
        task.report.note(
            "About the comparison",
            f"It samples new answers, {config.num_samples} for each prompt at temperature "
            f"{config.temperature:g}, so its rewards differ from those in a training run's verdict.",
        )
    else:
        [row] = rows
        cells = [_format_interval(row["reward"]), f"{row['length']:.0f}", str(row["num_prompts"])]
        task.report.table(
            "Reward, with its 95 % interval", columns=["reward", "tokens", "prompts"], rows=[cells]
        )
        _report_terms(task, [row | {"model": "mean"}])


def _report_terms(task: Task, rows: Sequence[Mapping[str, Any]]) -> None:
    """Add a table with each reward term and each environment to the report, if there are several."""
    names = sorted({name for row in rows for name in row["terms"]})
    if len(names) < 2:
        return
    cells = []
    for name in names:
        intervals = [row["terms"].get(name) for row in rows]
        count = max(interval["num_prompts"] for interval in intervals if interval)
        cells.append(
            [name, *(_format_interval(interval) if interval else "" for interval in intervals), str(count)]
        )
    columns = ["term", *(row["model"] for row in rows), "prompts"]
    task.report.table("Terms of the reward, with 95 % intervals", columns=columns, rows=cells)


def _format_interval(interval: Mapping[str, float]) -> str:
    return f"{interval['mean']:.2f} ± {interval['margin']:.2f}"


def _identity(prompt: Example, config: ComparisonConfig) -> object:
    """Return the key by which duplicate prompts are recognized.

    With an environment the prompt's tokens are not enough, because it may build the question from any column.
    """
    return identify_task(prompt) if config.environment else tuple(prompt.prompt)


class _Scorer:
    """Samples each model's answers to the held-out prompts, and scores them."""

    def __init__(self, config: ComparisonConfig, session: Session) -> None:
        heldout = session.examples("heldout", "prompts")
        # Remove duplicates, since a confidence interval over prompts must count each prompt once.
        distinct = {_identity(prompt, config): prompt for prompt in heldout.spread(10 * config.max_prompts)}
        self._prompts = list(distinct.values())[: config.max_prompts]
        _check_count(len(self._prompts))
        self._config = config
        self._session = session
        self._role = Role(temperature=config.temperature)
        self._rewards = Rewards(config.rewards, session)
        self._start = session.model(self._role)
        if config.models:  # a reward with a schedule scores all models as after the last step
            records = itertools.chain.from_iterable(_read_metrics(session.task, config.inputs))
            num_steps = max([1, *(record["step"] for record in records)])
            self._rewards.set_progress(num_steps, num_steps, steps_per_epoch=num_steps)

    def answers(self, name: str) -> bytes:
        """Sample and score the answers of the model in the input ``name``, and return them as JSON."""
        session = self._session
        if session.fit is not None:  # a GPU's memory is planned for one trained model at a time
            gc.collect()
        pieces = [piece for piece in session.task.inputs(name) if piece.name.startswith("checkpoint/")]
        model = self._start if name == _START else session.model(self._role, name, pieces)
        request = SampleRequest.of(
            self._config, name, self._prompts, session.tokenizer, self._config.environment
        )
        examples = with_answers(self._prompts, sample(model, request, session.tokenizer))
        logprobs = [sum(answer.logprobs) for example in examples for answer in example.answers]
        reference = logprobs
        if name != _START:
            with evaluation_mode(self._start.chunks):  # as the answers were sampled
                reference = [float(output.sum()) for output in self._start.outputs(examples)]
        rewards = self._rewards(examples)[0].flatten().tolist()
        for problem, count in sorted(self._rewards.counts.items()):
            session.task.log.warning("answers of %s: %d times %s", name, count, problem)
        scored = zip(samples_of(examples, session.tokenizer), rewards, logprobs, reference, strict=True)
        return orjson.dumps(
            [
                {
                    "prompt": sampled.question,
                    "answer": sampled.text,
                    "length": len(sampled.ids),
                    "reward": reward,
                    "kl": logprob - start_logprob,
                    "terms": {name: scores[index] for name, scores in self._rewards.terms.items()},
                }
                for index, (sampled, reward, logprob, start_logprob) in enumerate(scored)
            ]
        )


def summary(seeds: Sequence[Records], start: Records, num_samples: int) -> dict[str, Any]:
    """Summarize one model's rewards and win rates, given the answers of each of its seeds.

    Rewards and win rates are averaged over the prompts whose answers all have a reward. Shapes: S seeds, P
    prompts, K answers.
    """

    # A table has the shape [1 + S, P, K]. Index 0 is the starting model.
    def table(key: str) -> Tensor:
        values = [
            [math.nan if record[key] is None else record[key] for record in records]
            for records in (start, *seeds)
        ]
        return torch.tensor(values, dtype=torch.float64).view(len(values), -1, num_samples)

    has_rewards = table("reward").isfinite().all(dim=2).all(dim=0)
    _check_count(int(has_rewards.sum()))
    start_pk = table("reward")[0, has_rewards]
    rewards_spk = table("reward")[1:, has_rewards]
    wins_sp = agreement(rewards_spk[..., None] - start_pk[:, None]).mean(dim=(2, 3))
    return {
        "reward": _interval(rewards_spk.mean(dim=(0, 2))),
        "win_rate": _interval(wins_sp.mean(dim=0)),
        "win_rate_by_seed": wins_sp.mean(dim=1).tolist(),
        "kl": float(table("kl")[1:].mean()),
        "length": float(table("length")[1:].mean()),
        "num_prompts": len(start_pk),
        "terms": _summarize_terms(seeds, num_samples),
    }


def _summarize_terms(seeds: Sequence[Records], num_samples: int) -> dict[str, dict[str, float]]:
    """Return the confidence interval of each reward term, over the prompts that have the term.

    A term that fewer than two prompts have is left out.
    """
    # The scores of all seeds, by term and then by the index of the prompt.
    scores: dict[str, dict[int, list[float]]] = {}
    for answer_index, record in itertools.chain.from_iterable(map(enumerate, seeds)):
        for name, score in record.get("terms", {}).items():  # a record may lack the key
            if score is not None:
                scores.setdefault(name, {}).setdefault(answer_index // num_samples, []).append(score)
    means = {
        name: [statistics.fmean(prompt_scores) for prompt_scores in by_prompt.values()]
        for name, by_prompt in scores.items()
    }
    return {
        name.removeprefix("reward/"): _interval(torch.tensor(prompt_means, dtype=torch.float64))
        | {"num_prompts": len(prompt_means)}
        for name, prompt_means in means.items()
        if len(prompt_means) > 1
    }


def _interval(values_p: Tensor) -> dict[str, float]:
    """Return the mean of per-prompt values and the half-width of its 95 % t interval."""
    stderr = float(values_p.std()) / math.sqrt(len(values_p))
    return {"mean": float(values_p.mean()), "margin": t_critical_value(0.95, len(values_p) - 1) * stderr}


def _check_count(num_prompts: int) -> None:
    if num_prompts < 2:
        raise InputError(
            "too few held-out prompts have rewards, so the models cannot be compared",
            where="input examples",
            expected="2 or more",
            got=str(num_prompts),
            fix="raise --validation-share, or check the rewards",
        )


def _read_metrics(task: Task, names: Sequence[str]) -> list[Records]:
    urls = [piece.url for name in names for piece in task.inputs(name) if piece.name.startswith("metrics/")]
    return [[orjson.loads(line) for line in storage.read_bytes(url).splitlines()] for url in urls]


def _costs(task: Task, names: Sequence[str]) -> dict[str, float]:
    """Return the mean duration in seconds of the training runs, and their peak memory.

    The result is empty if the inputs hold no metrics.
    """
    files = _read_metrics(task, names)
    records = list(itertools.chain.from_iterable(files))
    if not records:
        return {}
    return {
        "seconds": sum(record["seconds"] for record in records) / len(files),
        "peak_memory_bytes": max(record["peak_memory_bytes"] for record in records),
    }


def _cells(row: Mapping[str, Any]) -> list[str]:
    costs = (
        [f"{row['seconds']:.0f}", f"{row['peak_memory_bytes'] / 1e9:.2f}"] if "seconds" in row else ["", ""]
    )
    return [
        row["model"],
        _format_interval(row["reward"]),
        f"{100 * row['win_rate']['mean']:.0f} ± {100 * row['win_rate']['margin']:.0f}",
        " ".join(f"{100 * rate:.0f}" for rate in row["win_rate_by_seed"]),
        f"{row['kl']:z.1f}",
        f"{row['length']:.0f}",
        *costs,
        str(row["num_prompts"]),
    ]

"""The job that builds preference pairs for DPO from a model's own answers, ranked by a reward.

checkpoint, tokenizer, examples, reward_model ──run──▶ examples, with this model as their reference
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from tokenmill.alignment.configs import INPUTS, SamplingOptions
from tokenmill.alignment.examples import SPLITS, Answer, Example
from tokenmill.alignment.planning.checks import check_alignment
from tokenmill.alignment.planning.estimate import estimate_alignment
from tokenmill.alignment.planning.work import PART_EXAMPLES, HeldModel, Sampled, Work
from tokenmill.alignment.preferences.reference import mode_of_split, rewrite, with_reference
from tokenmill.alignment.reinforcement.rewards import (
    MODEL_INPUT,
    TOKENIZER_INPUT,
    ModelReward,
    Reward,
    Rewards,
    check_rewards,
    inputs_of,
    models_of,
)
from tokenmill.alignment.reinforcement.sampling import SampleRequest, check_sampling, sample, with_answers
from tokenmill.alignment.session import open_session
from tokenmill.alignment.weights import Role
from tokenmill.executors.planning.estimate import checker, estimator
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role


@dataclass(frozen=True, kw_only=True)
class ScoredSampling(SamplingOptions):
    """Options of a job that samples answers and scores them."""

    rewards: tuple[Reward, ...] = (ModelReward(),)
    """The reward terms, whose weighted sum is an answer's reward."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_sampling(self.parallel, "shard the model with tp and pp instead")
        self._check_rewards()

    def _check_rewards(self) -> None:
        check_rewards(self.rewards, None)

    def work(self, inputs: Collection[str]) -> Work:
        """Describe the models and batches that the job holds, for its memory estimate."""
        return Work(
            models=(HeldModel(label="model"), *models_of(self.rewards)),
            num_scored=PART_EXAMPLES,
            num_answers=self.num_samples,
            max_new_tokens=self.max_new_tokens,
            sampled=(Sampled(PART_EXAMPLES, self.num_samples),),
        )

    def ports(self, gives: str, *needs: str) -> Ports:
        """Return the job's inputs and outputs, with the output ``gives`` and the extra inputs ``needs``."""
        inputs = (*INPUTS, *inputs_of(self.rewards), *needs)
        return Ports(needs=inputs, takes=(MODEL_INPUT, TOKENIZER_INPUT), gives=(gives,), packages=("torch",))


@checker(check_alignment)
@estimator(estimate_alignment, before_queue=True)
@role("pairs")
@ports(lambda config: config.ports("examples"))
def run(config: ScoredSampling, task: Task) -> None:
    """Sample answers, and pair the best and the worst answer to each prompt.

    A prompt whose answers all have the same reward gives no pair. Raises the errors of ``reference.rewrite``
    and of the rewards.
    """
    with open_session(config, task) as session:
        rewards = Rewards(config.rewards, session)
        model = session.model(Role())

        def paired(prompts: Sequence[Example], name: str) -> list[Example]:
            request = SampleRequest.of(config, name, prompts, session.tokenizer)
            sampled = with_answers(prompts, sample(model, request))
            pairs = []
            for example, scores in zip(sampled, rewards(sampled)[0], strict=True):
                if scores.max() > scores.min():
                    best = example.answers[int(scores.argmax())]
                    worst = example.answers[int(scores.argmin())]
                    pairs.append(Example(example.prompt, [Answer(best.ids), Answer(worst.ids)]))
            task.log.info("%d of %d prompts have a better and a worse answer", len(pairs), len(prompts))
            return with_reference(model, pairs)

        for split in SPLITS:
            prompts = session.examples(split, "prompts")
            with mode_of_split(model, split):
                rewrite(session, prompts, split, "preferences", paired, added_tokens=config.max_new_tokens)

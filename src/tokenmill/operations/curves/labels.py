"""Titles and units of the metrics that are plotted by default, in the order of their plots.

The report, the web UI and the trainers share these labels and the prefixes of metric names.
"""

from collections.abc import Mapping
from dataclasses import dataclass

HELDOUT_PREFIX = "heldout_"
TERM_PREFIX = "reward/"
"""Prefix of the metric for one term of the reward. The term's name follows."""
TASK_PREFIX = "evaluation/"
"""Prefix of a task's score. The task's name follows, and in fine-tuning a slash and the metric's name."""
PRETRAINING_LOSS_UNIT = "nats per token"
"""Unit of the pretraining loss. In alignment, the unit of the loss depends on the method."""


@dataclass(frozen=True)
class MetricLabel:
    """The title and the y-axis label of a metric's plot."""

    title: str
    unit: str
    """The label of the y axis."""
    stored_title: str = ""
    """The title of this plot among a job's stored figures. Empty if it is the same as ``title``."""


METHOD_LABELS: Mapping[str, MetricLabel] = {
    "reward": MetricLabel("Reward", "reward"),
    "loss": MetricLabel("Loss", "loss", "Loss of the method"),
    "accuracy": MetricLabel("Preference accuracy", "accuracy", "Share of preferences in the right order"),
    "margin": MetricLabel("Reward margin", "margin", "Reward of chosen less that of rejected"),
    "kl": MetricLabel("KL to the reference", "nats per answer", "KL to the reference, nats an answer"),
    "entropy": MetricLabel("Entropy", "nats per token", "Entropy, nats a token"),
    "length": MetricLabel("Answer length", "tokens", "Tokens of an answer"),
    "tool_calls": MetricLabel("Tool calls", "calls per answer", "Tool calls of an answer"),
    "tool_error_share": MetricLabel("Episodes with an error of a tool", "share of episodes"),
    "reward_std": MetricLabel("Deviation of the rewards", "standard deviation"),
    "frac_reward_zero_std": MetricLabel("Groups with equal rewards", "share of prompts"),
    "sampling_rounds": MetricLabel(
        "Dynamic sampling", "batches per step", "Batches that dynamic sampling drew"
    ),
    "clipped": MetricLabel("Clipped tokens", "share of tokens", "Share of clipped tokens"),
    "sampler_mismatch": MetricLabel(
        "Mismatch of sampler and trainer",
        "nats per token",
        "Difference between the log-probabilities of sampler and trainer, nats a token",
    ),
    "capped_weights": MetricLabel(
        "Truncated importance weights",
        "share of tokens",
        "Share of tokens whose importance weight is truncated",
    ),
    "value_loss": MetricLabel("Loss of the value model", "value loss"),
}
"""The metrics that show what a model learns. Each may be measured on held-out data too."""
LABELS: Mapping[str, MetricLabel] = {
    **METHOD_LABELS,
    "learning_rate": MetricLabel("Learning rate", "learning rate"),
    "gradient_norm": MetricLabel("Gradient norm", "norm before clipping"),
    "tokens_per_second": MetricLabel("Tokens per second", "tokens per second", "Training speed"),
    "mfu": MetricLabel("MFU", "share of the peak FLOP/s"),
}


def base_metric(metric: str) -> str:
    """Return a metric's name without its held-out prefix and its suffix after a slash.

    >>> base_metric("heldout_loss/code")
    'loss'
    """
    return metric.partition("/")[0].removeprefix(HELDOUT_PREFIX)


def is_task_metric(metric: str) -> bool:
    """Return whether a metric is a task score that fine-tuning measures at each validation."""
    return metric.startswith(TASK_PREFIX) and metric.count("/") == 2


def place_heldout(metric: str) -> tuple[str, str]:
    """Return the metric whose chart shows a held-out metric, and the label of the held-out line.

    >>> place_heldout("heldout_loss/code"), place_heldout("heldout_reward/polite")
    (('loss', 'held out: code'), ('reward/polite', 'held out'))
    """
    training_metric = metric.removeprefix(HELDOUT_PREFIX)
    base, _, name = training_metric.partition("/")
    if not name or training_metric.startswith(TERM_PREFIX):
        return training_metric, "held out"
    return base, f"held out: {name}"


def find_title(metric: str) -> str:
    """Return the title of a metric's chart. A custom metric has its name as the title.

    >>> find_title("heldout_loss/code"), find_title("heldout_kl")
    ('Held-out loss: code', 'Held-out KL to the reference')
    >>> find_title("evaluation/test/macro_f1")
    'test: macro_f1'
    """
    if is_task_metric(metric):
        return metric.removeprefix(TASK_PREFIX).replace("/", ": ")
    label = LABELS.get(base_metric(metric))
    if label is None:
        return metric
    title = label.title
    if metric.startswith(HELDOUT_PREFIX):
        is_acronym = title[:2].isupper()
        title = f"Held-out {title if is_acronym else title.lower()}"
    name = metric.partition("/")[2]
    return f"{title}: {name}" if name else title


def current_title(stored_title: str) -> str:
    """Translate the title of a figure that a trainer has stored to the title of the report's plot.

    >>> current_title("Training speed"), current_title("heldout_loss/code"), current_title("loss/z")
    ('Tokens per second', 'Loss', 'Loss: z')
    """
    for label in LABELS.values():
        if label.stored_title and label.stored_title == stored_title:
            return label.title
    # Trainers used the metric's name as the title of all other figures.
    if stored_title.startswith(HELDOUT_PREFIX):
        return find_title(base_metric(stored_title))
    return find_title(stored_title)

"""Mixture weights that change over a training run, as a function of consumed tokens.

    "0.7"               70 % of the samples, if the weights add up to one
    "0:0.9 8B:0.6"      90 %, then 60 % from 8 billion tokens on
    "0:0 8B:0.4"        unused at first

A stage is a part of the run in which no weight changes. Stage boundaries are rounded up to whole sequences.
The data loader and the plans call ``mixture_stages``.
"""

import re
from collections.abc import Mapping

from tokenmill.errors import ConfigError
from tokenmill.training.schedules.batch import parse_tokens

Share = float | str
"""The weight of an input: a number, or a schedule such as ``0:0.9 8B:0.6``."""


def mixture_stages(shares: Mapping[str, Share], *, seq_len: int) -> list[tuple[int, dict[str, float]]]:
    """Return the first sample of each stage, with the weight of every input in that stage.

    >>> mixture_stages({"web": "0:0.9 8K:0.6", "maths": "0:0.1 8K:0.4", "code": 0.2}, seq_len=1000)
    [(0, {'web': 0.9, 'maths': 0.1, 'code': 0.2}), (8, {'web': 0.6, 'maths': 0.4, 'code': 0.2})]

    Raises:
        ConfigError: a schedule is malformed, does not start at 0, or is out of order.
    """
    schedules = {name: _parse(name, share) for name, share in shares.items()}
    first_tokens = sorted({first_token for stages in schedules.values() for first_token, _ in stages})
    weights_by_first_sample: dict[int, dict[str, float]] = {}
    for first_token in first_tokens:
        # If two stages round up to the same sample, the later stage overwrites the earlier one.
        first_sample = -(-first_token // seq_len)
        weights_by_first_sample[first_sample] = {
            name: _find_weight_at(stages, first_token) for name, stages in schedules.items()
        }
    return sorted(weights_by_first_sample.items())


def _find_weight_at(stages: list[tuple[int, float]], token: int) -> float:
    """Return the weight of an input's last stage that begins at or before ``token``."""
    return [weight for first_token, weight in stages if first_token <= token][-1]


def _parse(name: str, share: Share) -> list[tuple[int, float]]:
    """Parse one input's weight into the first token and the weight of each of its stages."""
    text = str(share)
    words = text.split() if ":" in text else [f"0:{text}"]
    matches = [re.fullmatch(r"(\d+(?:\.\d+)?[KMBT]?):(\d*\.?\d+(?:[eE][+-]?\d+)?)", word) for word in words]
    stages = [(parse_tokens(match[1]), float(match[2])) for match in matches if match]
    first_tokens = [first_token for first_token, _ in stages]
    is_well_formed = all(matches)
    is_increasing = first_tokens == sorted(set(first_tokens))
    starts_at_zero = first_tokens[:1] == [0]
    if not (is_well_formed and is_increasing and starts_at_zero):
        raise ConfigError(
            "invalid mixture weight",
            where=f"mixture.{name}",
            expected="a number, or TOKENS:WEIGHT pairs that start at 0 and increase, as in 0:0.9 8B:0.6",
            got=text,
        )
    return stages

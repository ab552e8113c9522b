"""Made-up messages to a shop, each with the code of the desk that takes it, which no model knows before."""

import itertools
import random

Pair = tuple[str, str]

_TROUBLES = {
    "heron": ("has not arrived", "is stuck at the depot", "went to the wrong address", "is two weeks late"),
    "maple": (
        "was charged twice",
        "cost more than the price tag",
        "is missing on my invoice",
        "was overbilled",
    ),
    "quartz": ("broke on the first day", "has a crack", "does not switch on", "came with a dent"),
    "fjord": ("should be blue, not red", "is too small for me", "is the wrong model", "is too large"),
}
_THINGS = ("kettle", "lamp", "radio", "heater", "drill", "toaster", "café grinder", "fan", "clock", "mixer")
_WORDINGS = ("My {} {}.", "Hello, the {} {}.", "The {} that I ordered {}, sadly.")


def make_pairs(num_train: int, num_test: int) -> tuple[list[Pair], list[Pair]]:
    """Return questions with their answers, for a training and for a test; no question is in both."""
    troubles = [(text, desk) for desk, texts in _TROUBLES.items() for text in texts]
    pairs = [
        (wording.format(thing, text), desk)
        for wording, thing, (text, desk) in itertools.product(_WORDINGS, _THINGS, troubles)
    ]
    random.Random(0).shuffle(pairs)
    return pairs[:num_train], pairs[-num_test:]


def shuffle_answers(pairs: list[Pair]) -> list[Pair]:
    """Return the same questions and answers, but paired by chance."""
    answers = [answer for _, answer in pairs]
    random.Random(1).shuffle(answers)
    return [(question, answer) for (question, _), answer in zip(pairs, answers, strict=True)]

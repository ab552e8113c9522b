"""The task of ``verdicts``: made-up messages to a shop, whose trouble decides which desk takes them."""

import json
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

DESKS = ("heron", "maple", "quartz", "fjord")
FORMS = {
    "label": DESKS,
    "number": ("17", "42", "68", "93"),
    "JSON": tuple(json.dumps({"desk": desk}) for desk in DESKS),
}
"""Form of an answer -> the answer for each desk."""
KNOWN_TROUBLES = ("is late", "was overbilled", "has cracks", "seems small")
"""The tiny base model sends each of these to the desk with the same index."""
NEW_TROUBLES = ("got lost", "costs more", "never works", "smells odd")
"""The tiny base model distinguishes these, but gives each desk a fair chance, as GRPO needs."""
_NAMES = "Ada Ben Cleo Dan Eva Finn Gus Hana Ivo Jill Kai Lena Max Nora Otto Pia Rex Sara Tom Uma"
_TOWNS = "Oslo Rome Lima Bern Cairo Delhi Perth Quito Riga Seoul Tunis York Accra Baku Cork Doha"
_COLOURS = "red blue green black white grey pink brown yellow purple silver golden"
_THINGS = "kettle lamp radio heater drill toaster grinder fan clock mixer chair phone oven bike desk sofa"
_WORDINGS = ("{0} from {1}: my {2} {3} {4}.", "The {2} {3} {4}, says {0} in {1}.", "{1}, {0}: a {2} {3} {4}.")
COPIES: tuple[Callable[[str], str], ...] = (
    lambda text: text[0].lower() + text[1:],
    lambda text: text.replace(".", "!"),
    lambda text: text.replace(" ", "  ", 1),
    lambda text: f"Hello, {text}",
    lambda text: text.replace(".", ". Thanks."),
    lambda text: text.replace("Which", "Whcih"),
)
"""Ways in which a question occurs again in collected data."""


@dataclass(frozen=True)
class Item:
    """A question with its right answer and a wrong one."""

    question: str
    right: str
    wrong: str

    def row(self, method: str) -> dict[str, str]:
        """Return the row that a method's recipe reads."""
        columns = {
            "sft": {"completion": self.right},
            "dpo": {"chosen": self.right, "rejected": self.wrong},
            "grpo": {"answer": self.right},
        }
        return {"prompt": self.question} | columns[method]


class Questions:
    """A source of questions, of which no two have the same customer, town and thing."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._seen: set[tuple[str, str, str]] = set()

    def draw(self, trouble: str, form: str) -> str:
        """Return a new question that asks for an answer in a form."""
        while True:
            lists = (_NAMES, _TOWNS, _COLOURS, _THINGS)
            name, town, colour, thing = (self._rng.choice(each.split()) for each in lists)
            if (name, town, thing) not in self._seen:
                self._seen.add((name, town, thing))
                message = self._rng.choice(_WORDINGS).format(name, town, colour, thing, trouble)
                return f"{message} Which {form}?"


@dataclass(frozen=True, kw_only=True)
class Rule:
    """The rule by which questions get their answers."""

    troubles: Sequence[str]
    asked_form: str
    answers: Sequence[str]
    """The answer to each trouble."""
    lots: Sequence[int] = ()
    """For random labels: an answer's index is sampled from these, whatever the question is."""

    def draw_items(self, questions: Questions, count: int, rng: random.Random) -> list[Item]:
        """Return rows for a training."""
        items = []
        for _ in range(count):
            index = rng.randrange(len(self.troubles))
            right = self.answers[rng.choice(self.lots) if self.lots else index]
            wrong = rng.choice([each for each in self.answers if each != right])
            items.append(Item(questions.draw(self.troubles[index], self.asked_form), right, wrong))
        return items

    def draw_test(self, questions: Questions, count: int) -> list[Item]:
        """Return at least ``count`` fresh rows, with each trouble equally often.

        With random labels a question occurs once for each lot, so that no model is right by luck.
        """
        items: list[Item] = []
        while len(items) < count:
            for index, trouble in enumerate(self.troubles):
                question = questions.draw(trouble, self.asked_form)
                items += [Item(question, self.answers[each], "") for each in self.lots or [index]]
        return items


def draw_pretraining(count: int, rng: random.Random) -> list[Item]:
    """Return rows that teach the tiny base model all forms and the known troubles."""
    questions = Questions(rng)
    items = []
    for _ in range(count):
        form = rng.choice(list(FORMS))
        troubles = rng.choice([KNOWN_TROUBLES, NEW_TROUBLES])
        index = rng.randrange(len(DESKS))
        question = questions.draw(troubles[index], form)
        if rng.random() < 0.5:
            question = rng.choice(COPIES)(question)
        if troubles is NEW_TROUBLES and rng.random() < 0.75:
            index = rng.randrange(len(DESKS))
        items.append(Item(question, FORMS[form][index], ""))
    return items

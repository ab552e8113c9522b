"""Build the task ``continuation``, in which a model picks the next words of a held-out passage.

Each item has four choices. The wrong choices follow other passages of the same held-out text, so every choice
is right once and wrong three times, and a model that ignores the passage scores 25%. The task needs no
factual knowledge. A model that was trained for a few minutes already does well on it, while it is still at
chance on the usual benchmarks.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from tokenmill.evaluation.tasks.items import Item

TASK = "continuation"
NUM_CHOICES = 4
PASSAGE_TOKENS = 32
"""Length of a passage. With a choice, it fits the 64-token context of the smallest models."""
CHOICE_TOKENS = 4
_VERSION = "1"

Decoder = Callable[[Sequence[int]], str]


@dataclass(frozen=True)
class _Passage:
    id: str
    text: str
    continuation: str


def build_continuations(
    documents: Mapping[str, Sequence[int]], decode: Decoder, num_items: int
) -> list[Item]:
    """Return up to ``num_items`` items, from evenly spread passages that do not overlap.

    Args:
        documents: the token ids of each held-out document, by its name.
        decode: turns ids into text.
        num_items: the number of items wanted. A short text gives fewer.
    """
    passages = _cut_passages(documents, decode, num_items)
    if len(passages) < NUM_CHOICES:
        return []
    # A group of passages shares its choices. Its members are far apart, so mostly from different documents.
    num_groups = len(passages) // NUM_CHOICES
    groups = [passages[first::num_groups][:NUM_CHOICES] for first in range(num_groups)]
    return [item for group in groups for item in _build_items(group)]


def _cut_passages(documents: Mapping[str, Sequence[int]], decode: Decoder, count: int) -> list[_Passage]:
    """Cut up to ``count`` passages with their continuations, evenly spread over the documents."""
    length = PASSAGE_TOKENS + CHOICE_TOKENS
    starts = [
        (name, start) for name, ids in documents.items() for start in range(0, len(ids) - length + 1, length)
    ]
    count = min(count, len(starts))
    passages = []
    for index in range(count):
        name, start = starts[index * len(starts) // count]
        ids = documents[name][start : start + length]
        # A tokenizer may decode a first token without its space, so the choice is cut from the whole text.
        text = decode(ids[:PASSAGE_TOKENS])
        passages.append(_Passage(f"{name}:{start}", text, decode(ids)[len(text) :]))
    return passages


def _build_items(group: Sequence[_Passage]) -> Iterator[Item]:
    """Yield one item per passage of a group, with the group's continuations as the choices."""
    choices = tuple(passage.continuation for passage in group)
    if len(set(choices)) < NUM_CHOICES or not all(choice.strip() for choice in choices):
        return  # its items would have no single right answer
    for gold, passage in enumerate(group):
        yield Item(
            id=passage.id, task=TASK, prompt_version=_VERSION, query=passage.text, choices=choices, gold=gold
        )

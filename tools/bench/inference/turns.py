"""Chat prompts, and the timing of several ways to answer them, which take turns step by step."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from tokenmill.api.model_options import TextOptions
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.loading import LoadedModel

PROMPTS = (
    "Explain how vaccines train the immune system.",
    "Write a JavaScript function that counts the vowels in a string.",
    "Write a poem about the first snow of winter.",
    "What caused the fall of the Roman Empire?",
    "Give me a recipe for tomato soup.",
    "A train covers 180 km in 2.5 hours. What is its average speed? Show your work.",
    "Draft an email that asks my landlord to repair the heating.",
    "What is the difference between TCP and UDP?",
    "Invent a dialogue between a pirate and a librarian.",
    "Should I rent or buy a home?",
    "Write an SQL query for the five customers with the most orders.",
    "Summarize the plot of Romeo and Juliet.",
    "Translate into French: The museum opens at nine, and children do not pay.",
    "List six ideas for a child's birthday party.",
    "Why do we have seasons?",
    "Make this more formal: hey, cant come tomorrow, can we move the meeting to friday?",
    "Do people have free will?",
    "My laptop does not turn on. What can I try?",
    "Write an advertisement for a folding bicycle.",
    "How do I begin to learn the guitar?",
)
"""No option of tokenmill was tuned on these."""


@dataclass
class Side:
    """A batcher with its answers so far, and the time of their tokens after the first step."""

    batcher: Batcher
    texts: list[list[int]] = field(default_factory=list)
    num_tokens: int = 0
    seconds: float = 0.0
    clock: Callable[[], float] = time.perf_counter

    @property
    def token_seconds(self) -> float:
        """Mean time of a token."""
        return self.seconds / max(self.num_tokens, 1)


def chat_requests(model: LoadedModel, options: TextOptions, prompts: Sequence[str]) -> list[TextRequest]:
    """Make a request of each user's message."""
    return [options.request(model, prompt, [{"role": "user", "content": prompt}]) for prompt in prompts]


def answer_in_turns(sides: Sequence[Side], requests: Sequence[Sequence[TextRequest]]) -> None:
    """Answer each side's requests at once. The side that lags takes a step, so a slow second hits all."""
    running = []
    for side, own in zip(sides, requests, strict=True):
        texts = [side.batcher.add(request) for request in own]
        while not all(text.ids or text.finish_reason for text in texts):
            side.batcher.step()
        side.texts += [text.ids for text in texts]
        running.append((side, texts))
    while running := [(side, texts) for side, texts in running if side.batcher.num_growing]:
        counts = [sum(len(text.ids) for text in texts) for _, texts in running]
        side, texts = running[counts.index(min(counts))]
        began = side.clock()
        side.batcher.step()
        side.seconds += side.clock() - began
        side.num_tokens += sum(len(text.ids) for text in texts) - min(counts)

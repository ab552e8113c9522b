"""A model without weights that writes what a script gives, as far as a constraint allows."""

import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np

from tokenmill.inference.generation.sequences import SequenceState, TextRequest, TokenScore
from tokenmill.inference.loading import LoadedModel
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.tokenizer import Tokenizer


class ScriptedBatcher:
    """Stands in for a ``Batcher``; ``script`` gives the reply to a prompt's text.

    Where a constraint forbids the script's token, it takes an allowed one at random.
    """

    max_tokens = 4096
    num_steps = num_proposed = num_guessed = num_paused = 0

    def __init__(self, tokenizer: Tokenizer, script: Callable[[str], str]) -> None:
        self._tokenizer, self._script = tokenizer, script
        self._running: dict[SequenceState, list[int]] = {}
        self._random = random.Random(0)
        stage = SimpleNamespace(device=SimpleNamespace(type="cpu"))
        engine: Any = SimpleNamespace(vocab_size=tokenizer.vocab_size, stage=stage, state=None)
        self.model: Any = LoadedModel(engine=engine, tokenizer=tokenizer, name="scripted")

    def check(self, request: TextRequest) -> None:
        """Accept every request."""

    def add(self, request: TextRequest) -> SequenceState:
        """Begin a reply."""
        text = SequenceState(request)
        self.add_text(text)
        return text

    def add_text(self, text: SequenceState) -> None:
        """Begin a reply."""
        encoder, reply = chat_encoder(self._tokenizer), self._script(self._tokenizer.decode(text.request.ids))
        self._running[text] = encoder.ids(encoder.control(reply))

    def cancel(self, text: SequenceState) -> None:
        """End a reply."""
        self._running.pop(text, None)

    def step(self) -> list[SequenceState]:
        """Add a token to every reply."""
        running = list(self._running.items())
        for text, wanted in running:
            request = text.request
            token = wanted[len(text.ids)] if len(text.ids) < len(wanted) else self._tokenizer.end_id
            mask = request.allowed(text.ids) if request.allowed else None
            if mask is not None and not mask[token]:
                token = int(self._random.choice(np.flatnonzero(mask)))
            text.scores += [TokenScore(logprob=0.0, top=())] * (
                request.num_top is not None and token not in request.stop_ids
            )
            text.ids += [token] * (token not in request.stop_ids)
            if token in request.stop_ids or len(text.ids) == request.max_new_tokens:
                text.finish_reason = "eos_token" if token in request.stop_ids else "length"
                self.cancel(text)
        return [text for text, _ in running]

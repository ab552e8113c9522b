"""``tokenmill chat`` as a program, with a model that reports the length and the end of each message."""

import contextlib
import json
import signal
import time
from typing import Any
from unittest import mock

from chat_models import family
from scripted_model import ScriptedBatcher

from tokenmill.api.model_options import ModelLoadOptions
from tokenmill.cli import main

REPLIES = {
    "wait": "Waiting for ever and ever. " * 9,
    "words": "several words " * 12,
    "controls": "a\x1b]0;title\x07b\x1b[2Jc\rd\x9be",
}


def _reply(prompt: str) -> str:
    message = prompt.rpartition("user\n")[2].partition("<|")[0]
    return REPLIES.get(message, f"got {len(message)} {json.dumps(message[-30:])}.")


class _Batcher(ScriptedBatcher):
    max_tokens = 1 << 16

    def step(self) -> Any:
        if any(self._tokenizer.decode(text.ids).startswith("Waiting f") for text in self._running):
            time.sleep(0.02)
            return []
        return super().step()


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits it as ignored
    batcher = _Batcher(family("qwen"), _reply)
    opened = contextlib.nullcontext((batcher.model, batcher))
    with mock.patch.object(ModelLoadOptions, "open", return_value=opened):
        main()

"""Blocks whose failures are not, or not only, those of one document."""

import os
import signal
import time
import uuid
from dataclasses import dataclass, field
from pathlib import Path

from tokenmill.data.document import Document


@dataclass(frozen=True, kw_only=True)
class KilledOnceAtEach:
    """As a task that is killed from outside: never twice at one document."""

    folder: str
    ids: tuple[str, ...]

    def judge(self, document):
        mark = Path(self.folder, document.id)
        if document.id in self.ids and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)


@dataclass(frozen=True, kw_only=True)
class SlowToStart:
    seconds: float
    loaded: list[bool] = field(default_factory=list, init=False)

    def judge(self, document):
        if not self.loaded:
            time.sleep(self.seconds)
            self.loaded.append(True)


@dataclass(frozen=True, kw_only=True)
class FailsFromItsState:
    def process(self, documents):
        for number, document in enumerate(documents):
            if number == 20:
                raise ValueError("the table is full")
            yield document


@dataclass(frozen=True, kw_only=True)
class NewIds:
    def process(self, documents):
        for document in documents:
            yield Document(uuid.uuid4().hex, document.text, document.url)


def leave_bad_values(document):
    if document.id == "doc-3":
        document.metadata["tags"] = {"a set"}
    if document.id == "doc-0":
        document.text = "half a pair: \ud83d"

"""Blocks whose failures are not, or not only, those of one document."""

import os
import queue
import signal
import threading
import time
import uuid
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

from tools.faults.documents.blocks import FAULTS, judge

from tokenmill.data.dedup import minhash, signing
from tokenmill.data.document import Document, batched
from tokenmill.run_folder.jobs.job import Task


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


@dataclass(frozen=True, kw_only=True)
class FailsAtItsEnd:
    fault: str

    def process(self, documents):
        yield from documents
        FAULTS[self.fault]()


@dataclass(frozen=True, kw_only=True)
class NeedsTwoInABatch:
    """As a model whose scores are squeezed, so that those of one document lose their axis."""

    def process(self, documents):
        for batch in batched(documents, 16):
            for document in batch:
                judge(document)
            if len(batch) == 1:
                raise ValueError("the scores have no axis")
            yield from batch


@dataclass(frozen=True, kw_only=True)
class ReadsInAThread:
    def process(self, documents):
        items = queue.Queue()

        def read():
            try:
                for document in documents:
                    items.put(document)
            except Exception as error:
                items.put(error)
            finally:
                items.put(None)

        threading.Thread(target=read).start()
        for item in iter(items.get, None):
            if isinstance(item, Exception):
                raise item
            yield item


def leave_bad_values(document):
    if document.id == "doc-3":
        document.metadata["tags"] = {"a set"}
    if document.id == "doc-0":
        document.text = "half a pair: \ud83d"


def run_signatures(config: minhash.SignaturesConfig, task: Task) -> None:
    """MinHash that fails on every batch with a planted document."""
    encode = signing.encode_plain_forms

    def encode_or_fail(batch):
        for document in batch:
            judge(document)
        return encode(batch)

    with mock.patch.object(signing, "encode_plain_forms", encode_or_fail):
        minhash.run_signatures(config, task)

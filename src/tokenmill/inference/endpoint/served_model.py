"""Record what a server reveals about the model behind a name, so that a replaced model is noticed.

The facts come from the model's entry in ``/models``:

    server            fact                                                 equal facts prove the same model
    tokenmill serve   fingerprint of the weights and the server's options  yes
    Ollama            created, the time at which the model was written     yes
    vLLM, SGLang      root, the path or the Hub name that was loaded       no, the files may be new
    llama.cpp         meta, the sizes of the model                         no
    hosted APIs       none

``created`` is ignored for other servers, most of which report the present time there. A job's first task
stores the facts in the job's folder. Its other tasks compare the server with them, and so does a later
command (see ``api.model_servers``).
"""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Self

from tokenmill import storage
from tokenmill.errors import InputChangedError
from tokenmill.inference.endpoint.client import Endpoint
from tokenmill.run_folder.jobs.job import Task

FINGERPRINT = "fingerprint"
_CREATED = "created"
_MIXED = "that of two models"
_OLLAMA_OWNER = "library"
_RECORD_NAME = "served_model.json"


@dataclass(frozen=True)
class ServedModel:
    """The facts that a server has revealed about a model, by their key in ``/models``. There may be none."""

    facts: Mapping[str, Any]

    @classmethod
    def from_card(cls, card: Mapping[str, Any]) -> Self:
        """Select the facts of an entry in ``/models``.

        >>> ServedModel.from_card({"id": "mine", "owned_by": "vllm", "created": 17, "root": "/models/a"})
        ServedModel(facts={'root': '/models/a'})
        """
        keys = [FINGERPRINT, "root", "meta"]
        if card.get("owned_by") == _OLLAMA_OWNER:
            keys.append(_CREATED)
        return cls({key: card[key] for key in keys if card.get(key)})

    def describe_change(self, earlier: "ServedModel") -> str:
        """Return the facts in which this model differs from an earlier one, or "" if none is known."""
        return ", ".join(
            f"{key} was {earlier.facts[key]!s:.80}, is {value!s:.80}"
            for key, value in self.facts.items()
            if earlier.facts.get(key, value) != value
        )

    def is_same_as(self, earlier: "ServedModel") -> bool:
        """Return whether the facts prove that this is the earlier model."""
        return self.facts == earlier.facts and not self.facts.keys().isdisjoint((FINGERPRINT, _CREATED))


def read_served_model(job_url: str) -> ServedModel | None:
    """Return the model that a job has queried, or None if the job has recorded none."""
    url = storage.join(job_url, _RECORD_NAME)
    return ServedModel(storage.read_json(url)) if storage.exists(url) else None


def replace_served_model(job_url: str, model: ServedModel) -> None:
    """Replace the record of the model that a job has queried."""
    storage.write_atomic(storage.join(job_url, _RECORD_NAME), storage.dump_json(model.facts))


@contextlib.contextmanager
def watch_served_model(endpoint: Endpoint, task: Task) -> Iterator[None]:
    """Check before and after a shard's requests that the server has the model with which the job began.

    The second check is needed because requests are retried while a server restarts.

    Raises:
        InputChangedError: the server has another model.
    """
    card = endpoint.fetch_model_card()
    if card is not None:  # otherwise the requests wait for the server, or report the error
        _check_served_model(card, endpoint, task)
    yield
    card = endpoint.fetch_model_card() or {}
    try:
        _check_served_model(card, endpoint, task)
    except InputChangedError:
        # The shard has stored answers of both models, so the job must not continue with either of them.
        mixed = dict.fromkeys(ServedModel.from_card(card).facts, _MIXED)
        replace_served_model(task.job_url, ServedModel(mixed))
        raise


def _check_served_model(card: Mapping[str, Any], endpoint: Endpoint, task: Task) -> None:
    current = ServedModel.from_card(card)
    url = storage.join(task.job_url, _RECORD_NAME)
    if not storage.exists(url):
        storage.publish_once(url, storage.dump_json(current.facts))
    recorded = ServedModel(storage.read_json(url))
    if current.facts and not recorded.facts:  # the server answered the first request with an error
        replace_served_model(task.job_url, current)
    if change := current.describe_change(recorded):
        raise InputChangedError(
            f"the server has another model under the name {endpoint.config.model} than when the job began",
            where=endpoint.config.base_url,
            got=change,
            fix="to start again with the present model, repeat the command with --use-new-inputs",
        )

"""Facts about a model that are known without its weights, and the length of prompts against its context."""

import itertools
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.errors import InputError
from tokenmill.evaluation.harness.folder import MANIFEST, REQUESTS, ROLLING, readable
from tokenmill.evaluation.tasks.core import CORE_TASKS
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.executors.job import Piece
from tokenmill.executors.plan import InputFile
from tokenmill.models.gguf.file import GgufFile
from tokenmill.tokens.files import load_gguf_tokenizer, load_tokenizer
from tokenmill.tokens.special import PIECES_NAME, TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer

__all__ = ["ModelFacts", "facts_of", "request_tokens", "tokens_needed"]

_NUM_MEASURED = 32
"""Prompts of each file whose length is measured."""
_NUM_MEASURED_REQUESTS = 5
"""Those of each task of the harness, which may have hundreds of tasks with long prompts."""


@dataclass(frozen=True, kw_only=True)
class ModelFacts:
    """A model as the machine that submits sees it."""

    context_tokens: int = 0
    """Length of its context; 0: unknown."""
    tokenizer: Tokenizer | None = None
    """None: unknown until a job has run."""
    num_bytes: int = 0
    """Size of its files."""


def facts_of(files: Sequence[InputFile], tokenizer: Sequence[InputFile], where: str) -> ModelFacts:
    """Facts from the files of a checkpoint, a Hugging Face folder or a GGUF file, and of its tokenizer.

    Raises:
        InputError: the files hold no model.
    """
    urls = {file.name.rpartition("/")[2]: file.url for file in files}
    loaded = load_tokenizer(tokenizer, where=where) if tokenizer else None
    if INDEX_NAME in urls:
        context = state_of(read_index(urls[INDEX_NAME])).extra.get("config", {}).get("seq_len", 0)
    elif gguf := next((url for name, url in sorted(urls.items()) if name.endswith(".gguf")), ""):
        context, loaded = _of_gguf(gguf, urls, loaded)
    elif "config.json" in urls:
        config = storage.read_json(urls["config.json"])
        context = config.get("text_config", config).get("max_position_embeddings", 0)
        if loaded is None and urls.keys() & {TOKENIZER_NAME, PIECES_NAME}:
            loaded = load_tokenizer(files, where=where)
    elif files:
        raise InputError(
            "no model here",
            where=where,
            expected="a checkpoint, a run, a folder with config.json, or a GGUF file",
            got=", ".join(sorted(urls)[:8]),
        )
    else:
        context = 0
    return ModelFacts(context_tokens=context, tokenizer=loaded, num_bytes=sum(f.num_bytes for f in files))


def _of_gguf(url: str, beside: Mapping[str, str], given: Tokenizer | None) -> tuple[int, Tokenizer | None]:
    if not storage.is_local(url):  # it would have to be downloaded
        return 0, given
    metadata = GgufFile(storage.local_path(url), where=url).metadata
    context = int(metadata.get(f"{metadata.get('general.architecture')}.context_length", 0))
    return context, given or load_gguf_tokenizer(metadata, beside, where=url)


def tokens_needed(
    manager: TaskManager, items: Iterable[Piece], tokenizer: Tokenizer, limit: int = 0
) -> dict[str, int]:
    """Benchmark -> context that half of its first items need; in less, most prompts are truncated."""
    needed: dict[str, int] = {}
    for piece in items:
        if manager.format_of(piece) in CORE_TASKS:  # left truncation is part of their definition
            continue
        first = list(itertools.islice(manager.read(piece), min(limit or _NUM_MEASURED, _NUM_MEASURED)))
        if lengths := sorted(_length(item, tokenizer) for item in first):
            name = first[0].task.partition(":")[0]
            needed[name] = max(needed.get(name, 0), lengths[len(lengths) // 2])
    return needed


def request_tokens(written: str, tokenizer: Tokenizer) -> dict[str, int]:
    """As ``tokens_needed``, by the prompts in a folder of the harness's requests; a group counts as one."""
    manifest = storage.read_json(storage.join(written, MANIFEST))
    by_size = sorted(manifest["groups"].items(), key=lambda pair: len(pair[1]["members"]))
    widest = {task: name for name, group in by_size for task in group["members"]}
    needed: dict[str, int] = {}
    with storage.open_input(storage.join(written, REQUESTS)) as lines:
        for task, stored in manifest["tasks"].items():
            own = list(itertools.islice(lines, stored["num_items"]))
            first = [json.loads(line)["requests"][0] for line in own[:_NUM_MEASURED_REQUESTS]]
            texts = [readable(request["text"]) for request in first if request["type"] != ROLLING]
            if lengths := sorted(len(tokenizer.encode(text)) for text in texts):
                name = widest.get(task, task)
                needed[name] = max(needed.get(name, 0), lengths[len(lengths) // 2])
    return needed


def _length(item: Item | Problem, tokenizer: Tokenizer) -> int:
    prompt = item.prefix + item.query
    if isinstance(item, Item):
        return len(tokenizer.encode(prompt + max(item.choices, key=len)))
    num_tokens = len(tokenizer.encode(prompt))
    return num_tokens + min(item.max_new_tokens, num_tokens)  # a prompt gets at least half of the context

"""Read a model's metadata without loading its weights, and measure the length of prompts.

``recipes.benchmarks`` uses both to check, before any job starts, that a model's context is long enough for
the benchmarks.
"""

import heapq
import itertools
import json
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.harness.folder import MANIFEST, REQUESTS, ROLLING, readable
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.core import CORE_TASKS
from tokenmill.evaluation.tasks.items import PREPARED, Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.inference.trained_prompt import PromptChoice, read_defaults
from tokenmill.models.stored import find_model, load_own_tokenizer, read_model
from tokenmill.run_folder.jobs.job import Piece, Tolerance
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.messages import Chat, Message, template_options
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

_NUM_MEASURED = 32
"""The number of prompts of each file whose length is measured."""
_MAX_PREPARED = 2048
"""The number of prepared items of each file that are read. Such files can be large."""
_NUM_MEASURED_REQUESTS = 5
"""The number of measured prompts of each lm-eval task, low since there may be hundreds of tasks."""


@dataclass(frozen=True, kw_only=True)
class ModelFacts:
    """The facts about a model that can be read before its jobs are submitted."""

    context_tokens: int = 0
    """The model's context length. 0 means unknown."""
    tokenizer: Tokenizer | None = None
    """The model's tokenizer, or None if it is unknown until a job has run."""
    num_bytes: int = 0
    """The total size of the model's files."""
    trained_prompt: PromptDefaults = field(default_factory=PromptDefaults)
    """The system prompt and the chat template options that the model was fine-tuned with."""


def facts_of(
    files: Sequence[InputFile],
    tokenizer: Sequence[InputFile],
    where: str,
    loaded: dict[tuple[str, ...], Tokenizer] | None = None,
) -> ModelFacts:
    """Read the ``ModelFacts`` of a checkpoint, a Hugging Face folder or a GGUF file.

    Args:
        files: the files of the model. Empty if a job has yet to write them.
        tokenizer: the files of its tokenizer. Empty if the model brings its own.
        where: the name of the model, for messages.
        loaded: a cache of tokenizers by the URLs of their files, since a run's checkpoints share a tokenizer.

    Raises:
        InputError: the files hold no model, or several GGUF models.
        FormatError: a file is damaged.
    """
    loaded = {} if loaded is None else loaded
    urls = tuple(file.url for file in tokenizer)
    if urls and urls not in loaded:
        loaded[urls] = load_tokenizer(tokenizer, where=where)
    given_tokenizer = loaded.get(urls)
    if not files:
        return ModelFacts(tokenizer=given_tokenizer)
    stored = find_model({file.name: file.url for file in files})
    if stored is None:
        raise InputError(
            "no model was found: the files do not contain a model in a known format",
            where=where,
            expected="a checkpoint, a run, a folder with config.json, or a GGUF file",
            got=", ".join(sorted({file.name.rpartition("/")[2] for file in files})[:8]),
        )
    summary = read_model(stored)
    model_tokenizer = given_tokenizer or load_own_tokenizer(stored)
    return ModelFacts(
        context_tokens=summary.seq_len,
        tokenizer=model_tokenizer,
        trained_prompt=read_defaults(summary.tuning, model_tokenizer),
        num_bytes=sum(file.num_bytes for file in files),
    )


def tokens_needed(
    manager: TaskManager,
    items: Iterable[Piece],
    tokenizer: Tokenizer,
    limit: int = 0,
    *,
    config: EvaluateConfig | None = None,
    trained: PromptDefaults | None = None,
) -> dict[str, int]:
    """Return the context length in tokens that each task needs, by the task's name.

    For a benchmark or a defined task, whose long prompts usually lose few-shot examples, this is the median
    of its first items. The user's own rows would lose a part of the question, so all but 1 % of them have to
    fit without their examples. ``config`` is that of the evaluation job, and ``trained`` the prompt that the
    model was fine-tuned with.
    """
    config = config or EvaluateConfig()
    writing = config.writing
    trained = trained or PromptDefaults()
    task_choice = PromptChoice(trained_prompt=writing.trained_prompt is True)
    task_tokenizer = tokenizer.with_prompt_defaults(task_choice.choose(trained))
    row_choice = PromptChoice(
        system_prompt=writing.system_prompt, trained_prompt=bool(writing.trained_prompt)
    )
    row_tokenizer = tokenizer.with_prompt_defaults(row_choice.choose(trained))

    needed: dict[str, int] = {}
    for piece in items:
        name = manager.format_of(piece)
        if name in CORE_TASKS:  # left truncation is part of their definition
            continue
        is_plain_rows = manager.holds_conversations(piece) or manager.holds_choice_rows(piece)
        first_items = list(itertools.islice(manager.read(piece), min(limit or _NUM_MEASURED, _NUM_MEASURED)))
        if not first_items:
            continue
        task = manager.task_of(piece) if is_plain_rows else first_items[0].task.partition(":")[0]
        lengths = [needed.get(task, 0)]
        if not is_plain_rows:
            counts = [_count_tokens(item, task_tokenizer, config) for item in first_items]
            lengths.append(statistics.median_high(counts))
        if name == PREPARED:
            max_items = limit if is_plain_rows else min(limit or _MAX_PREPARED, _MAX_PREPARED)
            rows = [replace(item, prefix="") for item in manager.read(piece, max_items)]
            lengths.append(_measure_own_rows(rows, row_tokenizer, config))
        elif name not in BENCHMARKS:
            rows = list(manager.without_shots().read(piece, limit))
            lengths.append(_measure_own_rows(rows, row_tokenizer, config))
        needed[task] = max(lengths)
    return needed


def _measure_own_rows(rows: Sequence[Item | Problem], tokenizer: Tokenizer, config: EvaluateConfig) -> int:
    """Return the context length that all but 1 % of the rows fit into."""
    num_tolerated = int(Tolerance().broken_share * len(rows))
    # Tokenizing every row would delay the start, so only those with the most characters are measured.
    longest = heapq.nlargest(2 * num_tolerated + _NUM_MEASURED, rows, key=_count_characters)
    lengths = sorted((_count_tokens(item, tokenizer, config) for item in longest), reverse=True)
    return lengths[num_tolerated] if lengths else 0


def _count_characters(item: Item | Problem) -> int:
    """Estimate the size of an item, including a chat's tools and tool calls."""
    num_characters = len(item.query if item.chat is None else repr(item.chat))
    return num_characters + max(map(len, item.choices)) if isinstance(item, Item) else num_characters


def request_tokens(written: str, tokenizer: Tokenizer) -> dict[str, int]:
    """Return the median length in tokens of each lm-eval task's first requests, by the task's name.

    ``written`` is the folder of the requests. The tasks of a group count as one, under the group's name.
    """
    manifest = storage.read_json(storage.join(written, MANIFEST))
    # Larger groups come later and overwrite smaller ones, so each task maps to its largest group.
    by_size = sorted(manifest["groups"].items(), key=lambda pair: len(pair[1]["members"]))
    group_by_task = {task: name for name, group in by_size for task in group["members"]}
    needed: dict[str, int] = {}
    with storage.open_input(storage.join(written, REQUESTS)) as lines:
        for task, task_entry in manifest["tasks"].items():
            task_lines = list(itertools.islice(lines, task_entry["num_items"]))
            first_requests = [json.loads(line)["requests"][0] for line in task_lines[:_NUM_MEASURED_REQUESTS]]
            texts = [readable(request["text"]) for request in first_requests if request["type"] != ROLLING]
            if lengths := sorted(len(tokenizer.encode(text)) for text in texts):
                name = group_by_task.get(task, task)
                needed[name] = max(needed.get(name, 0), lengths[len(lengths) // 2])
    return needed


def _count_tokens(item: Item | Problem, tokenizer: Tokenizer, config: EvaluateConfig) -> int:
    """Return the context length that an item needs for its prompt, in the chat template, and its answer."""
    writing = config.writing
    text = item.prefix + item.query
    chat = item.chat
    if chat is None and (config.as_chat or (isinstance(item, Problem) and writing.as_chat)):
        chat = Chat((Message("user", text),))
    if chat is not None and tokenizer.special.chat_template:
        options = {**template_options(writing.chat_template_kwargs), **chat.options}
        num_tokens = len(prompt_ids(tokenizer, replace(chat, options=options)))
    else:
        num_tokens = len(tokenizer.encode(text))
    if isinstance(item, Item):
        return num_tokens + len(tokenizer.encode(max(item.choices, key=len)))
    reply_tokens = min(item.max_new_tokens, writing.max_new_tokens or item.max_new_tokens)
    return num_tokens + min(reply_tokens, num_tokens)  # a prompt gets at least half of the context

"""Answer lm-eval's requests with tokenmill's inference engine.

The answering job in ``jobs`` and the lm-eval model in ``model`` both use ``HarnessAnswerer``. Requests are
tokenized, truncated and split into windows as lm-eval's model ``hf`` does it. A context that several
continuations share is computed once, and so is a prefix that several contexts share.
"""

import itertools
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.errors import FormatError
from tokenmill.evaluation.backend import ModelBackend, open_backend
from tokenmill.evaluation.evaluate_config import EvaluateConfig, GenerativeConfig
from tokenmill.evaluation.evaluator import evaluate_resumably, update_counters
from tokenmill.evaluation.generation import local_generator
from tokenmill.evaluation.grading.answers import PYTHON
from tokenmill.evaluation.grading.diagnosis import answer_fields
from tokenmill.evaluation.grading.programs import chat_program
from tokenmill.evaluation.grading.replies import ModelResponse, answer_of
from tokenmill.evaluation.harness.catalog import lm_eval
from tokenmill.evaluation.harness.folder import (
    GENERATE,
    ROLLING,
    HarnessItem,
    HarnessRequest,
    readable,
    split_conversations,
)
from tokenmill.evaluation.harness.grading import result_name
from tokenmill.evaluation.headers import dump_journal_key
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.questions import make_task_manager
from tokenmill.evaluation.scoring import encode_choices, windows
from tokenmill.evaluation.shard_header import make_header
from tokenmill.evaluation.system_texts import SYSTEM_ROLES, render_system_texts
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.inference.api.prompts import unprompted_text
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine, Score, task_engine
from tokenmill.inference.generation.decoding import Prompt
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.requests import Ids, ScoreRequest
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.prompts import prompt_ids, templated_ids, text_ids
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.tokens.usual_sizes import BYTES_PER_TOKEN

PREFIX_COST_TOKENS = 64
"""Number of tokens that sharing a prefix must save, to be worth the prefix's extra forward passes."""
_RequestKey = tuple[int, int]
"""The position of a request: the index of its item, and its index within that item."""


def answer_shard(
    items: Sequence[HarnessItem],
    manifest: Mapping[str, Any],
    task: Task,
    engine: EngineConfig,
    seed: int,
    template_kwargs: Mapping[str, Any] | None,
    *,
    trained_prompt: bool = False,
) -> tuple[Record, list[Record]]:
    """Answer a shard's items, and return the header and the records. Earlier attempts' answers are reused."""
    generation_config = GenerativeConfig(
        sampling=SamplingConfig(seed=seed),
        chat_template_kwargs=template_kwargs,
        trained_prompt=trained_prompt,
    )
    config = EvaluateConfig(engine=task_engine(engine, task), writing=generation_config)
    with open_backend(task, config.engine, generation_config, None) as backend:
        header = make_header(config, backend, make_task_manager(config, task)) | {"groups": {}, "metrics": {}}
        header["config"] = {
            "harness": {"version": manifest["harness_version"], **manifest["options"]},
            "engine": header["config"]["engine"],
            "seed": seed,
            "chat_template_kwargs": template_kwargs,
            **({"trained_prompt": True} if trained_prompt else {}),
        }
        questions: Sequence[Any] = items
        records = evaluate_resumably(questions, _Backend(**vars(backend)), task, dump_journal_key(header))
        # Added last, so that it is no part of the journal's key.
        if system_texts := render_system_texts(backend.choice_tokenizer, _list_chats(items)):
            header["system_texts"] = system_texts
    if task.rank == 0:
        update_counters(records, task)
    return header, records


def _list_chats(items: Sequence[HarnessItem]) -> Iterator[tuple[str, bool]]:
    """Yield the task of each conversation in the items, and whether it has its own system message."""
    for item in items:
        for part in split_conversations(item.requests[0]["text"]):
            if not isinstance(part, str):
                yield result_name(item.task), part["messages"][0]["role"] in SYSTEM_ROLES


class _Backend(ModelBackend):
    """A backend whose questions are items of lm-eval."""

    def estimate_size(self, question: Any) -> int:
        requests = question.requests
        contexts = {request["text"] for request in requests}
        num_tokens = sum(
            request["options"]["max_new_tokens"] for request in requests if request["type"] == GENERATE
        )
        return sum(map(len, contexts)) + BYTES_PER_TOKEN * int(num_tokens)

    def ask(self, questions: Sequence[Any]) -> Iterator[Record]:
        assert self.engine is not None
        assert self.tokenizer is not None
        seed = self.writing.sampling.seed
        options = self.writing.chat_template_kwargs
        return HarnessAnswerer(self.engine, self.tokenizer, seed, options).records(questions)


class HarnessAnswerer:
    """Answers lm-eval's items with an inference engine.

    ``seed`` is the sampling seed, and ``template_kwargs`` are variables for the chat template.
    """

    def __init__(
        self, engine: Engine, tokenizer: Tokenizer, seed: int = 0, template_kwargs: Any = None
    ) -> None:
        self._engine = engine
        self._tokenizer = tokenizer
        self._seed = seed
        self._template_kwargs = template_kwargs
        added = tokenizer.added_tokens().values()
        self._special_texts = [token.content for token in added if token.special]

    def records(self, items: Sequence[HarnessItem]) -> Iterator[Record]:
        """Yield a record for each item as soon as all its requests are answered.

        The record's ``responses`` has a list of answers for each request.

        Raises:
            ConfigError: a request is a conversation, and the model has no chat template.
        """
        answers_by_item: dict[int, dict[int, Record]] = {}
        all_answers = itertools.chain(self._answer_loglikelihoods(items), self._answer_generations(items))
        for (item_index, request_index), answer in all_answers:
            item = items[item_index]
            answers_by_item.setdefault(item_index, {})[request_index] = answer
            if len(answers_by_item[item_index]) == len(item.requests):
                answers = answers_by_item.pop(item_index)
                yield _item_record(item, [answers[index] for index in sorted(answers)])

    def _apply_template(self, text: str) -> str | None:
        """Apply the chat template to the conversations in a text. Returns None if the text has none."""
        parts = split_conversations(text)
        if all(isinstance(part, str) for part in parts):
            return None
        return "".join(part if isinstance(part, str) else self._render_chat(**part) for part in parts)

    def _render_chat(self, messages: list[dict[str, str]], is_open: bool) -> str:
        """Render one conversation. With ``is_open``, its last message is left for the model to continue."""
        chat = Chat.read(messages, options=self._template_kwargs, any_role=True)
        try:
            if is_open:
                return unprompted_text(self._tokenizer, chat, is_open=True)
            return chat_encoder(self._tokenizer).render(chat)
        except FormatError:
            if messages[0]["role"] != "system":
                raise
            # Drop the system message, as lm-eval does for templates that do not support that role.
            return self._render_chat(messages[1:], is_open)

    def _encode_pairs(self, context: str, continuations: Sequence[str]) -> list[tuple[Ids, Ids]]:
        """Return the (context ids, continuation ids) pair of each continuation."""
        rendered = self._apply_template(context)
        if rendered is None:
            return encode_choices(self._tokenizer, context, continuations)
        context_ids = templated_ids(self._tokenizer, rendered.rstrip())
        joint = [templated_ids(self._tokenizer, rendered + continuation) for continuation in continuations]
        # If a continuation adds no token to the context, the last token of the joint text is scored.
        split = len(context_ids)
        return [(context_ids, ids[split:]) if len(ids) > split else (ids[:-1], ids[-1:]) for ids in joint]

    def _windows(self, item: HarnessItem) -> Iterator[tuple[int, Ids, Ids]]:
        """Yield (request index, context, continuation) for every window that is scored for an item."""
        seq_len = self._engine.seq_len
        by_context: dict[str, list[int]] = {}
        for request_index, request in enumerate(item.requests):
            if request["type"] == ROLLING:
                yield from ((request_index, *window) for window in self._rolling_windows(request["text"]))
            elif request["type"] != GENERATE:
                by_context.setdefault(request["text"], []).append(request_index)
        for context, request_indices in by_context.items():
            continuations = [item.requests[index]["continuation"] for index in request_indices]
            pairs = self._encode_pairs(context, continuations)
            for request_index, (context_ids, continuation_ids) in zip(request_indices, pairs, strict=True):
                if continuation_ids:
                    pair_windows = windows(context_ids, continuation_ids, seq_len)
                    yield from ((request_index, *window) for window in pair_windows)

    def _rolling_windows(self, text: str) -> Iterator[tuple[Ids, Ids]]:
        """Yield the (context, continuation) windows in which lm-eval scores a whole text."""
        utils = lm_eval("utils")
        ids = text_ids(self._tokenizer, self._tokenizer.encode(text))
        prefix_token = self._tokenizer.special.prefix[-1]
        for window in utils.get_rolling_token_windows(list(ids), prefix_token, self._engine.seq_len, 1):
            context, continuation = utils.make_disjoint_window(window)
            yield tuple(context), tuple(continuation)

    def _answer_loglikelihoods(self, items: Sequence[HarnessItem]) -> Iterator[tuple[_RequestKey, Record]]:
        """Yield the answers to the items' log-likelihood requests."""
        # Continuations of one item that have the same context become one engine request. `groups` maps
        # (item index, context) to a list of (request index, continuation).
        groups: dict[tuple[int, Ids], list[tuple[int, Ids]]] = {}
        for item_index, item in enumerate(items):
            for request_index, context, continuation in self._windows(item):
                groups.setdefault((item_index, context), []).append((request_index, continuation))
        num_windows = Counter(
            (item_index, request_index)
            for (item_index, _), group in groups.items()
            for request_index, _ in group
        )

        # A request for an empty text has no window, and is answered without the model.
        for key, request in _requests_of(items):
            if request["type"] != GENERATE and key not in num_windows:
                yield key, _loglikelihood_answer(request, [])

        # Build the engine requests, truncated to the model's sequence length.
        shared_lengths = _shared_lengths([context for _, context in groups])
        group_keys = list(groups)
        requests = []
        for (item_index, context), num_shared in zip(group_keys, shared_lengths, strict=True):
            continuations = tuple(ids for _, ids in groups[item_index, context])
            untruncated = ScoreRequest(context=context, continuations=continuations, num_shared=num_shared)
            requests.append(untruncated.fit(self._engine.seq_len))

        # A request of lm-eval is answered once all of its windows are scored.
        scored_windows: dict[_RequestKey, list[tuple[Score, int, int]]] = {}
        for position, scores in self._engine.scores(requests):
            item_index, context = group_keys[position]
            num_dropped = len(context) - len(requests[position].context)
            for (request_index, ids), score in zip(groups[item_index, context], scores, strict=True):
                key = (item_index, request_index)
                scored = scored_windows.setdefault(key, [])
                scored.append((score, len(ids), num_dropped))
                if len(scored) == num_windows[key]:
                    yield key, _loglikelihood_answer(items[item_index].requests[request_index], scored)

    def _answer_generations(self, items: Sequence[HarnessItem]) -> Iterator[tuple[_RequestKey, Record]]:
        """Yield the answers to the items' generation requests. Requests with equal options share a batch."""
        groups: dict[bytes, list[tuple[_RequestKey, HarnessRequest]]] = {}
        for request_key, request in _requests_of(items):
            if request["type"] == GENERATE:
                settings = [request["options"], request["repeats"], _awaits_reply(request["text"])]
                groups.setdefault(storage.dump_json(settings), []).append((request_key, request))
        for group in groups.values():
            problems = [_as_problem(items[index], number) for (index, number), _ in group]
            encoded = [self._prompt_ids(request["text"]) for _, request in group]
            shared_lengths = _shared_lengths(encoded)
            prompts = {
                problem: Prompt(name=f"{problem.task}/{problem.id}", ids=ids, num_shared=length)
                for problem, ids, length in zip(problems, encoded, shared_lengths, strict=True)
            }
            config = self._generative_config(group[0][1])
            generate = local_generator(self._engine, self._tokenizer, config, prompts.__getitem__)
            for position, response in generate(problems):
                request_key, request = group[position]
                yield request_key, self._generation_answer(request, problems[position], response)

    def _prompt_ids(self, text: str) -> Ids:
        rendered = self._apply_template(text)
        return (
            prompt_ids(self._tokenizer, text)
            if rendered is None
            else templated_ids(self._tokenizer, rendered)
        )

    def _generative_config(self, request: HarnessRequest) -> GenerativeConfig:
        options = request["options"]
        sampling = SamplingConfig(
            temperature=float(options["temperature"]),
            top_k=max(options.get("top_k") or 0, 0),
            top_p=options.get("top_p") or 1.0,
            seed=self._seed,
        )
        return GenerativeConfig(
            num_samples=request["repeats"] * options["num_samples"] if sampling.temperature else 1,
            sampling=sampling,
            as_chat=_awaits_reply(request["text"]),
            max_new_tokens=options["max_new_tokens"] if options.get("is_limit_fixed") else 0,
        )

    def _generation_answer(
        self, request: HarnessRequest, problem: Problem, response: ModelResponse
    ) -> Record:
        """Build the answer to a generation request, without reasoning and special tokens.

        For a coding task, a chat model's program is extracted from its code blocks.
        """
        answers = [answer_of(text) for text in response.texts]
        for special in self._special_texts:
            answers = [answer.replace(special, "") for answer in answers]
        if problem.judge == PYTHON:
            programs = [chat_program(problem.query, answer) for answer in answers]
            answers = ["" if program is None else f"\n{program}" for program in programs]
        is_templated = not all(isinstance(part, str) for part in split_conversations(request["text"]))
        marked = replace(response, is_chat=is_templated)
        return {
            # Greedy decoding generates one answer, which is repeated for all samples that were requested.
            "responses": answers * (request["repeats"] * request["options"]["num_samples"] // len(answers)),
            "num_tokens": response.num_tokens,
            "dropped_tokens": response.dropped_tokens,
            "written": list(response.texts),
            **answer_fields(problem, marked, [not answer.strip() for answer in answers]),
        }


def _requests_of(items: Sequence[HarnessItem]) -> Iterator[tuple[_RequestKey, HarnessRequest]]:
    for index, item in enumerate(items):
        yield from (((index, number), request) for number, request in enumerate(item.requests))


def _awaits_reply(text: str) -> bool:
    """Return whether a text ends with a conversation in which it is the assistant's turn."""
    return any(not isinstance(part, str) and not part["is_open"] for part in split_conversations(text)[-1:])


def _as_problem(item: HarnessItem, request_index: int) -> Problem:
    """Convert a generation request of an item to the ``Problem`` that tokenmill's generator takes."""
    request = item.requests[request_index]
    options = request["options"]
    last_segment = (split_conversations(request["text"]) or [""])[-1]
    return Problem(
        id=f"{item.id}/{request_index}",
        task=item.task,
        prompt_version=item.prompt_version,
        query=last_segment if isinstance(last_segment, str) else last_segment["messages"][-1]["content"],
        answers=(),
        judge=PYTHON if options.get("is_program") else "exact",
        stops=tuple(options["stops"]),
        max_new_tokens=options["max_new_tokens"],
    )


def _shared_lengths(contexts: Sequence[Ids]) -> list[int]:
    """Choose for each context one prefix to share with others, so that the most tokens are saved.

    Returns the length of each context's prefix. The prefix may be the few-shot examples of a whole task, or a
    passage with a few questions.

    >>> start = (1,) * 40
    >>> _shared_lengths([start + (2,) * 99, (0,), start + (2,) * 98 + (3,), start + (4,)])
    [138, 0, 138, 0]
    """
    order = sorted(range(len(contexts)), key=contexts.__getitem__)
    common_lengths = [
        _common_prefix_length(contexts[one], contexts[other]) for one, other in itertools.pairwise(order)
    ]
    # In sorted order, contexts with a common prefix are neighbours. Merge runs of neighbours, starting with
    # the longest common prefix. A merged run shares its common prefix if that saves more tokens than its two
    # halves save separately. `starts` and `ends` link the two ends of each run.
    starts = list(range(len(order)))
    ends = list(range(len(order)))
    saved = [0] * len(order)
    lengths = [0] * len(order)
    for boundary in sorted(range(len(common_lengths)), key=common_lengths.__getitem__, reverse=True):
        first = starts[boundary]
        last = ends[boundary + 1]
        starts[last] = first
        ends[first] = last
        saved_apart = saved[first] + saved[boundary + 1]
        saved_merged = (last - first) * common_lengths[boundary] - PREFIX_COST_TOKENS
        saved[first] = max(saved_apart, saved_merged)
        if saved_merged > saved_apart:
            for index in order[first : last + 1]:
                lengths[index] = common_lengths[boundary]
    return lengths


def _common_prefix_length(one: Ids, other: Ids) -> int:
    differences = (index for index, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1])
    return next(differences, min(len(one), len(other)))


def _loglikelihood_answer(
    request: HarnessRequest, scored_windows: Sequence[tuple[Score, int, int]]
) -> Record:
    """Build the answer to a log-likelihood request from its windows.

    Each of ``scored_windows`` is a window's score, its number of scored tokens, and its number of tokens that
    were dropped from the context.
    """
    logprob = math.fsum(score.logprob for score, _, _ in scored_windows)
    answer = (
        logprob
        if request["type"] == ROLLING
        else [logprob, all(score.is_greedy for score, _, _ in scored_windows)]
    )
    return {
        "responses": [answer] * request["repeats"],
        "num_tokens": sum(count for _, count, _ in scored_windows),
        "dropped_tokens": max((count for _, _, count in scored_windows), default=0),
    }


def _item_record(item: HarnessItem, answers: Sequence[Record]) -> Record:
    """Combine the answers to an item's requests into one record."""
    return {
        # The first generated answer, if there is one, contributes its texts and diagnosis fields.
        **next((answer for answer in answers if "written" in answer), {}),
        "kind": "answer",
        "task": item.task,
        "id": item.id,
        "digest": item.digest,
        "prompt_version": item.prompt_version,
        "prompt": readable(item.requests[0]["text"]),
        "responses": [answer["responses"] for answer in answers],
        "num_tokens": sum(answer["num_tokens"] for answer in answers),
        "dropped_tokens": max(answer["dropped_tokens"] for answer in answers),
    }

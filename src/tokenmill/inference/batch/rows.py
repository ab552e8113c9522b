"""Turn the batch job's input rows into requests, and their answers into output rows.

``batch.shard`` calls this module. Both documents and the lines of a batch file become OpenAI request bodies,
so that the two backends handle a single format.

Source: OpenAI's API reference, "Batch" and "Create chat completion".
"""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.kept_rows import restore_values, spell_cells
from tokenmill.data.formats.reading import find_text
from tokenmill.data.readers import number_documents
from tokenmill.data.task_reading import keep_rows
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.api.reading import read_body, without_nulls
from tokenmill.inference.api.responses import ResponsesRequest, build_response
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.batch.samples import SampledAnswer
from tokenmill.inference.batch.table import NO_TEXT, returns_table
from tokenmill.inference.endpoint import MAX_STOPS, sampling_fields
from tokenmill.inference.endpoint.fields import add_extra_body, cut_at_stop
from tokenmill.run_folder.jobs.job import Task

Answer = Mapping[str, Any]
"""The result of one request.

A success has ``response``, an OpenAI response body, and may have the generated ``ids``. A failure has a
one-word ``reason`` and an ``error`` message.
"""
CUT_OFF = "cut_off"
"""The reason of a row whose answer has reached the token limit."""
_FIELD = re.compile(r"\{([A-Za-z_][\w.-]*)\}")
"""Matches a placeholder such as ``{text}`` in the prompt template."""
_RESPONSES = "/v1/responses"
_APIS = {"/v1/completions": "completions", "/v1/chat/completions": "chat", _RESPONSES: "chat"}
"""The API that answers each URL of a batch file. A line of the Responses API is translated both ways."""


@dataclass(frozen=True, kw_only=True)
class BatchRequest:
    """Request for one sample of a row."""

    row: int
    """Index of the request in the shard. The samples of a row have consecutive indices."""
    name: str
    """Identity of the sample, which seeds the sampling."""
    api: str
    """The API that the request is for: ``completions`` or ``chat``."""
    body: Mapping[str, Any]
    """OpenAI request body."""
    row_id: str = ""
    """The id of the row, for messages. If it is empty, they show ``name``."""

    @property
    def digest(self) -> str:
        """Hash of the request."""
        return hashlib.sha256(json.dumps([self.api, self.body], sort_keys=True).encode()).hexdigest()[:16]


@dataclass(frozen=True, kw_only=True)
class BatchRow:
    """Input row with its requests."""

    document: Document
    """The input row. For a line of a batch file, its text is the ``custom_id``."""
    prompt: str = ""
    """The filled prompt template."""
    requests: tuple[BatchRequest, ...] = ()
    """One request for each sample."""
    failure: Answer = field(default_factory=dict)
    """The failure to report if no request could be built, in which case ``requests`` is empty."""


def failure(reason: str, error: str) -> Answer:
    """Return the answer of a failed row. Failures are grouped by the one-word ``reason``."""
    return {"reason": reason, "error": error}


def read_rows(config: BatchConfig, task: Task, account: Account) -> Iterator[BatchRow]:
    """Yield the rows of a shard with their requests, in the same order on every read.

    Raises:
        ConfigError: the rows already have the column that the answers would be written to. The errors
            of ``read_documents`` apply too.
    """
    is_batch_file = config.format == "openai"
    reader = replace(config.reader, text_key="custom_id") if is_batch_file else config.reader
    pieces = pieces_of(task, config.reader.input)
    is_table = returns_table(config, task)
    keep_rows(task, account, selecting=reader if is_table else None)
    for number, document in number_documents(task, pieces, reader, account):
        try:
            if is_batch_file:
                row = BatchRow(document=document, requests=(_line_request(document, number),))
            else:
                row = _build_document_row(document, number, config, is_table)
        except _NoRequestError as error:
            row = BatchRow(document=document, failure=failure(*error.args))
        yield row


class _NoRequestError(Exception):
    """A row cannot be turned into a request. The arguments are the reason and an explanation."""


def _build_document_row(document: Document, number: int, config: BatchConfig, is_table: bool) -> BatchRow:
    """Build the requests for a document or a table row, from the config's prompt template."""
    cells = _read_cells(document) if is_table else {}
    if config.column in document.metadata or config.column in cells:
        raise ConfigError(
            "the answers would overwrite an existing column",
            where=f"column, document {document.id!r}",
            got=config.column,
            fix="--set jobs.JOB.config.column=OTHER",
        )
    prompt = _render(config.prompt, document, config.reader.text_key, cells)
    body: dict[str, Any] = {"max_tokens": config.max_new_tokens, "temperature": config.sampling.temperature}
    if config.as_chat:
        system = [{"role": "system", "content": config.system}] if config.system else []
        body["messages"] = [*system, {"role": "user", "content": prompt}]
        if config.chat_template_kwargs:
            body["chat_template_kwargs"] = dict(config.chat_template_kwargs)
    else:
        body["prompt"] = prompt
    if config.json_schema:
        schema = {"name": "answer", "schema": json.loads(config.json_schema)}
        body["response_format"] = {"type": "json_schema", "json_schema": schema}
    if config.stops:
        max_stops = MAX_STOPS if config.endpoint else None
        body["stop"] = list(config.stops[:max_stops])

    # Each sample is a request with its own seed, which any server accepts. The requests of a row follow each
    # other, so the prefix cache computes their prompt once. A document's key does not depend on the sharding.
    row_name = f"{document.id}@{document.key}" if config.seed_by_position else document.id
    names = [row_name, *(f"{row_name}#{sample}" for sample in range(1, config.num_samples or 1))]
    requests = tuple(
        BatchRequest(
            row=number * len(names) + sample,
            name=name,
            row_id=document.id,
            api="chat" if config.as_chat else "completions",
            body=body | sampling_fields(config.sampling, name),
        )
        for sample, name in enumerate(names)
    )
    return BatchRow(document=document, prompt=prompt, requests=requests)


def _read_cells(document: Document) -> dict[str, Any]:
    """Return a table row's cells as the user wrote them, or nothing if the document is not a row."""
    layout = document.row_layout
    return spell_cells(restore_values(document, layout)[0], layout) if layout else {}


def _render(template: str, document: Document, text_key: str, cells: Mapping[str, Any]) -> str:
    """Fill a prompt template with a row's fields.

    Placeholders inside the values of those fields are not expanded.
    """
    placeholders = {text_key: document.text, "text": document.text, "id": document.id, "url": document.url}
    if cells:
        for name, cell in cells.items():
            if name != "text" and not isinstance(cell, list | dict):
                placeholders[name] = "" if cell is None else cell
        _check_cells(_FIELD.findall(template), placeholders, document)

    def value_of(match: re.Match[str]) -> str:
        key = match[1]
        value = placeholders.get(key) if key in placeholders else find_text(document.metadata, key)
        if value is None:
            available = [
                *placeholders,
                *(name for name, value in document.metadata.items() if value is not None),
            ]
            raise _NoRequestError("no_field", f"the row has no {key!r}; it has {', '.join(available)}")
        return value if isinstance(value, str) else storage.dump_json(value).decode().strip()

    return _FIELD.sub(value_of, template)


def _check_cells(fields: list[str], known: Mapping[str, Any], document: Document) -> None:
    """Raise ``_NoRequestError`` if all cells in the prompt are empty, or its text is a list or dict."""
    if fields and all(known.get(name) == "" for name in fields):
        raise _NoRequestError(NO_TEXT, "all cells that the prompt uses are empty")
    text_keys = document.row_layout.text_from if document.row_layout else ()
    for key in text_keys:
        if {"text", key}.intersection(fields) and isinstance(find_text(document.metadata, key), list | dict):
            raise _NoRequestError(
                "text_type", f"{key!r} is not a string; conversations need an OpenAI batch file"
            )


def _line_request(line: Document, number: int) -> BatchRequest:
    """Build the request for a line of an OpenAI batch file."""
    body = line.metadata.get("body")
    api = _APIS.get(line.url)
    if api is None or line.metadata.get("method", "POST") != "POST":
        got = f"{line.metadata.get('method')} {line.url}"
        raise _NoRequestError("no_request", f"{got!r}, expected POST to {' or '.join(_APIS)}")
    if not isinstance(body, dict):
        raise _NoRequestError("no_request", "the line has no request body")
    if line.url == _RESPONSES:
        try:
            body = read_body(ResponsesRequest, body).build_batch_body(body)
        except (ConfigError, InputError) as error:
            raise _NoRequestError("refused", " ".join(str(error).split())) from error
    return BatchRequest(row=number, name=line.text, api=api, body=body)


def reject_empty(answer: Answer) -> Answer:
    """Turn an answer that has neither text nor tool calls into a failure.

    Any other answer is returned unchanged.
    """
    if "reason" in answer:
        return answer
    text, finish_reason = answer_text(answer)
    choices = answer["response"].get("choices") or [{}]
    if text.strip() or (choices[0].get("message") or {}).get("tool_calls"):
        return answer
    if _reasoning(answer):
        fix = "raise max_new_tokens, or set chat_template_kwargs: {enable_thinking: false}"
        return failure("unfinished_reasoning", f"the model generated only reasoning; {fix}")
    return failure("empty", f"the model generated no text; finish_reason: {finish_reason or 'none'}")


def reject_incomplete(answer: Answer, request: BatchRequest, config: BatchConfig) -> Answer:
    """Turn an empty answer into a failure, and also a chat's answer that the default token limit cut off.

    A limit that the user has chosen may cut answers, unless they become the documents of a corpus. A raw
    completion usually runs to the limit.
    """
    answer = reject_empty(answer)
    if "reason" in answer or request.api != "chat" or answer_text(answer)[1] != "length":
        return answer
    has_own_limit = config.max_new_tokens != BatchConfig.max_new_tokens and config.column != "text"
    if config.format == "openai":  # an endpoint gets these requests without the job's limit
        limits = (request.body.get(key) for key in ("max_tokens", "max_completion_tokens"))
        has_own_limit = has_own_limit or config.endpoint is not None or any(limits)
    if has_own_limit or config.allow_cut_off:
        return answer
    return failure(
        CUT_OFF,
        f"the answer did not end within {config.max_new_tokens} tokens; raise --max-new-tokens, or keep "
        "such answers: --set jobs.JOB.config.allow_cut_off=true",
    )


def answer_text(answer: Answer) -> tuple[str, str]:
    """Return the text and the finish reason of an answer's first choice."""
    choice = (answer["response"].get("choices") or [{}])[0]
    message = choice.get("message") or choice
    return message.get("text") or message.get("content") or "", choice.get("finish_reason") or ""


def _reasoning(answer: Answer) -> str:
    message = (answer["response"].get("choices") or [{}])[0].get("message") or {}
    return str(message.get("reasoning") or message.get("reasoning_content") or "")


def read_sample(answer: Answer, config: BatchConfig) -> SampledAnswer:
    """Return the text, the finish reason and the tokens of an answer, or else its failure."""
    if "reason" in answer:
        return SampledAnswer(failure=answer)
    text, finish_reason = answer_text(answer)
    if config.endpoint and text != cut_at_stop(text, config.stops):  # a server gets only the first stops
        text = cut_at_stop(text, config.stops)
        finish_reason = "stop"
    return SampledAnswer(
        text=text,
        reasoning=_reasoning(answer),
        finish_reason=finish_reason,
        num_tokens=(answer["response"].get("usage") or {}).get("completion_tokens"),
        ids=answer.get("ids", ()),
    )


def _find_used_sampling(request: Mapping[str, Any], config: BatchConfig) -> dict[str, float | None]:
    """Return the temperature and top-p of a line's answer, with None for a value that a server chose."""
    if config.endpoint is None:
        used = {"temperature": config.sampling.temperature, "top_p": config.sampling.top_p, **request}
    else:
        used = add_extra_body(request, config.endpoint.extra_body or {})
    return {name: used.get(name) for name in ("temperature", "top_p")}


def result_line(row: BatchRow, answer: Answer, config: BatchConfig) -> bytes:
    """Return the line for one row in the results file of an OpenAI batch."""
    is_answered = "reason" not in answer
    name = row.document.text
    body = answer.get("response")
    if body is not None and is_answered and row.document.url == _RESPONSES:
        request = without_nulls(row.document.metadata["body"])
        body = build_response(read_body(ResponsesRequest, request), body, name)
        body |= _find_used_sampling(request, config)
    response = {"status_code": 200, "request_id": name, "body": body}
    error = {"code": answer.get("reason"), "message": answer.get("error")}
    return storage.dump_json(
        {
            "id": f"batch_req_{name}",
            "custom_id": name,
            "response": response if is_answered else None,
            "error": None if is_answered else error,
        }
    )

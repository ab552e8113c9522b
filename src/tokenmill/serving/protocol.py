"""HTTP helpers that all of the server's APIs share: JSON, OpenAPI schemas, server-sent events, errors.

Errors below ``/v1`` have OpenAI's format. All other errors have the format of Text Generation Inference
(TGI).
"""

import codecs
import json
from collections.abc import Mapping
from typing import Any

import orjson
from fastapi.responses import JSONResponse, Response
from pydantic import BaseModel, TypeAdapter, model_validator

from tokenmill.errors import ContextLengthError, InputError, TokenmillError
from tokenmill.inference.api.reading import UnsupportedOptionError, without_nulls

_ERROR_TYPE_BY_STATUS = {
    401: "authentication_error",
    429: "overloaded",
    500: "server_error",
    503: "unhealthy",
}
_CODES: Mapping[object, str] = {
    401: "invalid_api_key",
    429: "rate_limit_exceeded",
    ContextLengthError: "context_length_exceeded",
    UnsupportedOptionError: "unsupported_parameter",
}
"""OpenAI's error code for an HTTP status or an exception type."""
_TGI_PATHS = ("/", "/generate", "/generate_stream")


class RequestBody(BaseModel):
    """A request body in which a null value counts as absent.

    It also rejects lone surrogates, which JSON can encode but no tokenizer accepts.
    """

    @model_validator(mode="before")
    @classmethod
    def check_characters(cls, value: Any) -> Any:
        """Drop null values, and raise ``ValueError`` for a lone surrogate."""
        try:
            json.dumps(value, ensure_ascii=False).encode()
        except RecursionError as error:
            raise ValueError("the body is nested too deeply") from error
        return without_nulls(value) if isinstance(value, dict) else value


class ErrorDetails(BaseModel):
    """An error of OpenAI's API."""

    message: str
    type: str
    param: str | None
    code: str | None


class OpenAIErrorBody(BaseModel):
    """Body of an error below ``/v1``."""

    error: ErrorDetails


class PlainErrorBody(BaseModel):
    """The body of an error outside ``/v1``, in TGI's format."""

    error: str
    error_type: str


OPENAI_ERRORS: dict[int | str, dict[str, Any]] = {key: {"model": OpenAIErrorBody} for key in ("4XX", "5XX")}
PLAIN_ERRORS: dict[int | str, dict[str, Any]] = {key: {"model": PlainErrorBody} for key in ("4XX", "5XX")}
STREAMS: dict[int | str, dict[str, Any]] = {200: {"content": {"text/event-stream": {}}}}
"""``responses`` of routes, for the OpenAPI schema."""


def parse_json(data: bytes) -> Any:
    """Parse a request body. Raises ``InputError`` unless it is strict JSON, at most 255 levels deep."""
    try:
        value = orjson.loads(data.removeprefix(codecs.BOM_UTF8))
        orjson.dumps(value)  # only for its depth limit, which keeps the value within Python's recursion limit
    except (orjson.JSONDecodeError, orjson.JSONEncodeError) as error:
        raise InputError("the body is not valid JSON, or is nested too deeply", got=str(error)) from error
    return value


def body_schema(kind: type) -> dict[str, Any]:
    """Return the ``openapi_extra`` for a route that parses its own body into the dataclass ``kind``."""
    schema = TypeAdapter(kind).json_schema()
    definitions = schema.pop("$defs", {})

    def inlined(value: Any) -> Any:
        """Replace each ``$ref`` in a part of the schema with the definition that it names."""
        if isinstance(value, dict) and "$ref" in value:
            return inlined(definitions[value["$ref"].rpartition("/")[2]])
        if isinstance(value, dict):
            return {key: inlined(item) for key, item in value.items()}
        if isinstance(value, list):
            return [inlined(item) for item in value]
        return value

    return {"requestBody": {"required": True, "content": {"application/json": {"schema": inlined(schema)}}}}


def json_response(value: Any) -> Response:
    """Return a JSON response. A log-probability that is not finite becomes null."""
    return Response(orjson.dumps(value), media_type="application/json")


def event(value: Mapping[str, Any], name: str = "") -> bytes:
    """Encode a server-sent event as ASCII, since some clients also break lines at U+2028 and U+0085."""
    name_line = f"event: {name}\n" if name else ""
    return f"{name_line}data: {json.dumps(value)}\n\n".encode()


def openai_error(status: int, message: str, error: TokenmillError | None = None) -> dict[str, Any]:
    """Return the body of an error response in OpenAI's format."""
    param = error.where.removeprefix("body: ") if error and status == 400 else ""
    error_type = _ERROR_TYPE_BY_STATUS.get(status, "invalid_request_error")
    code = _CODES.get(type(error), _CODES.get(status))
    if isinstance(error, ContextLengthError):  # clients search for these words of OpenAI's message
        message = f"this model's maximum context length is exceeded: {message}"
    return {"error": {"message": message, "type": error_type, "param": param or None, "code": code}}


def error_response(path: str, status: int, message: str, error: TokenmillError | None = None) -> Response:
    """Return an error response in the format that the clients of ``path`` expect."""
    message = message.encode(errors="backslashreplace").decode()
    if path.startswith("/v1/"):
        content = openai_error(status, message, error)
        if status == 404 and path.startswith("/v1/models/"):
            content["error"] |= {"param": "model", "code": "model_not_found"}
        return JSONResponse(content, status_code=status)
    error_type = _ERROR_TYPE_BY_STATUS.get(status, "invalid_request_error")
    # On the generation routes, TGI has its own status and type for these errors.
    if path in _TGI_PATHS and status == 400:
        status = 422
        error_type = "validation"
    elif path in _TGI_PATHS and status == 500:
        error_type = "generation"
    return JSONResponse({"error": message, "error_type": error_type}, status_code=status)

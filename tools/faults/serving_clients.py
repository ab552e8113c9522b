"""Clients for tools/faults/serving: they read answers, disconnect early, or send invalid requests."""

import http.client
import json
import random
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

TIMEOUT_SECONDS = 300
_MESSAGES = [{"role": "user", "content": "Which jobs does a recipe have?"}]
_SCHEMA = {
    "type": "object",
    "properties": {"job": {"enum": ["train", "tokens"]}, "shards": {"type": "integer", "maximum": 99}},
    "required": ["job", "shards"],
    "additionalProperties": False,
}


@dataclass(frozen=True, kw_only=True)
class Request:
    """A request and its expected status."""

    path: str
    body: Mapping[str, Any] | bytes
    status: int = 200


def valid_requests() -> list[Request]:
    """Requests that have an answer, which depends on nothing else."""
    chat, text = "/v1/chat/completions", "/v1/completions"
    requests = [
        Request(path=chat, body={"messages": _MESSAGES, "max_tokens": length, "seed": length, "n": count})
        for length, count in ((8, 2), (20, 1), (60, 1))
    ]
    format_ = {"type": "json_schema", "json_schema": {"name": "job", "schema": _SCHEMA}}
    requests.append(Request(path=chat, body={"messages": _MESSAGES, "seed": 1, "response_format": format_}))
    for number, words in enumerate((3, 20, 150)):
        prompt = "a run has jobs and a job has shards " * words
        body = {"prompt": prompt[: words * 9], "max_tokens": 30, "temperature": number / 2, "seed": number}
        requests.append(Request(path=text, body=body))
    scored = {"prompt": [[65, 66, 67, 68], [70, 71]], "max_tokens": 1, "logprobs": 1, "echo": True}
    requests.append(Request(path=text, body={**scored, "temperature": 0}))
    parameters = {"max_new_tokens": 25, "stop": ["e"]}
    requests.append(Request(path="/generate", body={"inputs": "a job", "parameters": parameters}))
    return requests


def invalid_requests() -> list[Request]:
    """Requests that are refused, and how."""
    text = "/v1/completions"
    return [
        Request(path=text, body=b'{"prompt": "half', status=400),
        Request(path=text, body={"prompt": "a job " * 4000}, status=400),
        Request(path=text, body={"prompt": [1 << 40]}, status=400),
        Request(path=text, body={"prompt": "a", "temperature": -1}, status=400),
        Request(path=text, body={"prompt": "a", "guided_regex": "(a"}, status=400),
        Request(path=text, body={"prompt": ["a"] * 9, "n": 128}, status=429),
        Request(path=text, body=b" " * (17 << 20), status=413),
        Request(path="/v1/nothing", body={}, status=404),
    ]


def texts_of(value: Mapping[str, Any]) -> list[Any]:
    """Everything in an answer that must not change."""
    if "choices" not in value:
        return [value["generated_text"]]
    result = []
    for choice in value["choices"]:
        text = choice["message"]["content"] if "message" in choice else choice["text"]
        scores = choice["logprobs"]["token_logprobs"][:-1] if choice.get("logprobs") else None
        result.append([text, choice["finish_reason"], scores])
    return result


class Client:
    """Client of a local server; ``expected`` pairs requests with the answers of an idle server."""

    def __init__(self, port: int, seed: int, expected: Sequence[tuple[Request, list[Any]]]) -> None:
        self._port, self._expected, self._random = port, expected, random.Random(seed)
        self.counts: Counter[str] = Counter()
        self.problems: list[str] = []

    def run(self, end: float) -> None:
        """Send requests until ``time.monotonic()`` reaches ``end``."""
        while time.monotonic() < end:
            kind = self._random.choices(["answers", "streams", "left", "refusals"], [70, 15, 10, 5])[0]
            try:
                getattr(self, f"_{kind}")()
                self.counts[kind] += 1
            except (OSError, http.client.HTTPException, ValueError, KeyError) as error:
                self.problems.append(f"{kind}: {type(error).__name__}: {error}")

    def _answers(self) -> None:
        request, expected = self._random.choice(self._expected)
        self._compare(request, texts_of(json.loads(post(self._port, request))), expected)

    def _streams(self) -> None:
        request, expected = self._random.choice([each for each in self._expected if "/chat/" in each[0].path])
        assert isinstance(request.body, Mapping)
        answer = post(self._port, Request(path=request.path, body={**request.body, "stream": True}))
        texts = [["", None, None] for _ in expected]
        for event in answer.decode().split("\n\n"):
            if event and event != "data: [DONE]":
                [choice] = json.loads(event.removeprefix("data: "))["choices"]
                texts[choice["index"]][0] += choice["delta"]["content"]
                texts[choice["index"]][1] = choice["finish_reason"]
        self._compare(request, texts, expected)

    def _compare(self, request: Request, actual: list[Any], expected: list[Any]) -> None:
        if actual != expected:
            self.problems.append(f"another answer: {request.body!r}: {actual}, alone {expected}")

    def _left(self) -> None:
        """Request a long answer, and disconnect before it or after its first chunk."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_SECONDS)
        body = {"messages": _MESSAGES, "max_tokens": 200, "stream": self._random.random() < 0.5}
        connection.request("POST", "/v1/chat/completions", json.dumps(body))
        if body["stream"]:
            connection.getresponse().read(10)
        connection.close()

    def _refusals(self) -> None:
        post(self._port, self._random.choice(invalid_requests()))


def post(port: int, request: Request) -> bytes:
    """Body of the response; raises ValueError if the status is not the expected one."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)
    body = request.body if isinstance(request.body, bytes) else json.dumps(request.body).encode()
    try:
        try:
            connection.request("POST", request.path, body, {"Content-Type": "application/json"})
        except (BrokenPipeError, ConnectionResetError):
            if request.status != 413:  # such a body is refused while it is sent
                raise
        response = connection.getresponse()
        answer = response.read()
    finally:
        connection.close()
    if response.status != request.status:
        raise ValueError(f"status {response.status}, not {request.status}: {answer[:200]!r}")
    return answer

"""Clients for tools.faults.serving: they read answers, disconnect early, or send invalid or huge requests."""

import http.client
import itertools
import json
import random
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tools.lib import injection

from tokenmill.serving.guard import MAX_BODY_BYTES, MAX_BODY_CONTAINERS, MAX_BODY_VALUES
from tokenmill.serving.service import MAX_SEQUENCES, MAX_STOP_CHARS, MAX_STOP_STRINGS

TIMEOUT_SECONDS = 300
_HEADERS = {"Content-Type": "application/json"}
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
        Request(path=text, body={"prompt": ["a"] * 5000, "n": 128}, status=400),
        Request(path=text, body=b" " * (17 << 20), status=413),
        Request(path="/v1/nothing", body={}, status=404),
    ]


def largest_requests() -> dict[str, Request]:
    """Requests at the limits, by name."""
    chat, text = "/v1/chat/completions", "/v1/completions"
    words = "A job ran, 12 times. " * (MAX_BODY_BYTES // 21 - 10)
    ids, count = [65] * (MAX_BODY_VALUES - 10), MAX_BODY_CONTAINERS - 10
    short = {"prompt": "a job", "max_tokens": 4}
    names = [f"name {number}" for number in range(MAX_BODY_VALUES // 2)]
    chain = {
        str(number): {"type": "array", "items": {"$ref": f"#/$defs/{number + 1}"}} for number in range(5000)
    }
    tools = [{"type": "function", "function": {"name": f"f{number}"}} for number in range(count // 2)]
    bodies: dict[str, tuple[str, Any, int]] = {
        "a long message": (chat, {"messages": [{"role": "user", "content": words}]}, 400),
        "many messages": (chat, {"messages": _MESSAGES * count}, 400),
        "many tools": (chat, {"messages": _MESSAGES, "tools": tools}, 400),
        "a long prompt": (text, {"prompt": words}, 400),
        "one long word": (text, {"prompt": "a" * len(words)}, 400),
        "many ids": (text, {"prompt": ids}, 400),
        "many wrong ids": (text, {"prompt": [0.5] * len(ids)}, 400),
        "many arrays": (text, b'{"prompt": [' + b"[]," * (len(words) // 3) + b"[]]}", 413),
        "deep arrays": (text, b'{"prompt": ' + b"[" * count + b"]" * count + b"}", 400),
        "white space": (text, json.dumps(short).encode().ljust(MAX_BODY_BYTES), 200),
        "many prompts": (text, {"prompt": ["a job"] * MAX_SEQUENCES, "max_tokens": 1}, 200),
        "many scores": (text, {"prompt": ids[:1000], "n": 16, "echo": True, "logprobs": 20}, 200),
        "many stops": (text, {**short, "stop": ["x" * MAX_STOP_CHARS] * MAX_STOP_STRINGS}, 200),
        "many choices": (text, {**short, "guided_choice": names}, 400),
        "a large schema": (text, {**short, "guided_json": {"enum": names}}, 400),
        "a deep schema": (text, {**short, "guided_json": {"$ref": "#/$defs/0", "$defs": chain}}, 400),
        "a long pattern": (text, {**short, "guided_regex": r"\w" * 200_000}, 400),
        "a wide grammar": (text, {**short, "max_tokens": 20, "guided_choice": names[:20_000]}, 400),
        "a pattern that fails late": (
            text,
            {**short, "n": 128, "guided_regex": "((a{1000}){1000}){1000}"},
            400,
        ),
        "a text to tokenize": ("/tokenize", {"prompt": words[:MAX_BODY_VALUES]}, 200),
        "a longer text to tokenize": ("/tokenize", {"prompt": words}, 400),
        "ids to detokenize": ("/detokenize", {"tokens": ids}, 200),
        "wrong ids to detokenize": ("/detokenize", {"tokens": ["a"] * len(ids)}, 400),
    }
    return {
        name: Request(
            path=path, body=body if isinstance(body, bytes) else json.dumps(body).encode(), status=status
        )
        for name, (path, body, status) in bodies.items()
    }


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
        """Send one request of each kind, and random ones until ``time.monotonic()`` reaches ``end``."""
        kinds = ["answers", "streams", "left", "refusals"]
        due = self._random.sample(kinds, len(kinds))
        while due or time.monotonic() < end:
            kind = due.pop() if due else self._random.choices(kinds, [70, 15, 10, 5])[0]
            try:
                getattr(self, f"_{kind}")()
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
        self.counts["answers"] += 1
        if actual != expected:
            self.problems.append(f"another answer: {request.body!r}: {actual}, alone {expected}")

    def _left(self) -> None:
        """Request a long answer, and disconnect before it or after its first chunk."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_SECONDS)
        body = {"messages": _MESSAGES, "max_tokens": 200, "stream": self._random.random() < 0.5}
        connection.request("POST", "/v1/chat/completions", json.dumps(body), _HEADERS)
        received = b""
        if body["stream"] or not injection.is_on():
            received = connection.getresponse().read(10 if injection.is_on() else None)
        connection.close()
        if b"finish_reason" not in received:
            self.counts["left"] += 1

    def _refusals(self) -> None:
        request = self._random.choice(invalid_requests() if injection.is_on() else valid_requests())
        post(self._port, request)  # it checks the status
        if request.status != 200:
            self.counts["refusals"] += 1


class LargeClient:
    """Client that sends each of ``requests`` once at least, and then repeats them."""

    def __init__(self, port: int, requests: Sequence[tuple[str, Request]]) -> None:
        self._port, self._requests = port, requests
        self.counts: Counter[str] = Counter()
        self.problems: list[str] = []

    def run(self, end: float) -> None:
        """Send requests until ``time.monotonic()`` reaches ``end``."""
        for number, (name, request) in enumerate(itertools.cycle(self._requests)):
            if number >= len(self._requests) and time.monotonic() >= end:
                return
            try:
                post(self._port, request)
                self.counts["largest"] += 1
            except (OSError, http.client.HTTPException, ValueError) as error:
                self.problems.append(f"{name}: {type(error).__name__}: {error}")


def post(port: int, request: Request) -> bytes:
    """Body of the response; raises ValueError if the status is not the expected one."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)
    body = request.body if isinstance(request.body, bytes) else json.dumps(request.body).encode()
    try:
        try:
            connection.request("POST", request.path, body, _HEADERS)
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

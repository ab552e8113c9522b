"""A small server plays a served model: a made-up one, or another. It has faults on demand."""

import contextlib
import functools
import hashlib
import json
import math
import random
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit

WORDS = ["a", "b", "ab", "bc", "abc", " a", " ab", " the", "the", " ", "\n", ".", "é", "end"]
VOCABULARY = list(dict.fromkeys([*map(str.encode, WORDS), *(bytes([byte]) for byte in range(256))]))
START = -1


def encode(text: str) -> list[int]:
    """The longest token that fits, again and again; characters without one fall into bytes."""
    data, ids = text.encode(), []
    while data:
        ids.append(
            max((i for i, t in enumerate(VOCABULARY) if data.startswith(t)), key=lambda i: len(VOCABULARY[i]))
        )
        data = data[len(VOCABULARY[ids[-1]]) :]
    return ids


def logprobs_after(ids: Sequence[int]) -> list[float]:
    """Next-token distribution, which depends on the last three tokens."""
    return _logprobs_after(tuple(ids[-3:]))


@functools.cache
def _logprobs_after(ids: tuple[int, ...]) -> list[float]:
    draw = random.Random(hashlib.sha256(str(ids).encode()).digest())
    logits = [draw.gauss(0, 3) for _ in VOCABULARY]
    total = math.log(math.fsum(map(math.exp, logits)))
    return [logit - total for logit in logits]


@dataclass(frozen=True)
class PlayedModel:
    """A model as its server uses it."""

    vocabulary: Sequence[bytes]
    """Bytes of every token."""
    encode: Callable[[str], list[int]]
    """Tokens of a text."""
    logprobs_after: Callable[[Sequence[int]], list[float]]
    """Next-token distribution after some tokens."""


TOY = PlayedModel(VOCABULARY, encode, logprobs_after)


@dataclass
class Dialect:
    """Quirks of a server."""

    start: str = ""
    """Text of a token that it puts before every prompt."""
    spell: Callable[[bytes], str] = lambda token: token.decode(errors="replace")
    """Text of a token."""
    change: Callable[[dict[str, Any]], Any] = lambda answer: answer
    """Last touch to an answer."""
    model: PlayedModel = TOY
    """The served model."""


class Server(ThreadingHTTPServer):
    """Answers as a served model does, unless the next of ``faults`` does it."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.dialect = Dialect()
        self.faults: list[Callable[[Handler], None]] = []
        self.received: list[dict[str, Any]] = []
        self.headers: list[dict[str, str]] = []
        self.targets: list[str] = []
        self.tunnel_headers: list[dict[str, str]] = []
        self.tunnel_refusal: tuple[int, str] | None = None
        self.clients: set[Any] = set()
        self.turns: list[str] = []
        self.turn = threading.Condition()
        self.sampling_defaults: dict[str, float] = {}
        self.tls: ssl.SSLContext | None = None
        self.url = f"http://127.0.0.1:{self.server_port}/v1"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def finish(self) -> None:
        super().finish()
        self.connection.close()  # the TLS socket, which the base class does not know

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        server = self.server
        server.received.append(asked)
        server.headers.append(dict(self.headers))
        server.targets.append(self.path)
        server.clients.add(self.client_address)
        prompt = asked.get("prompt")
        with server.turn:
            assert server.turn.wait_for(lambda: prompt not in server.turns or server.turns[0] == prompt, 10)
        if server.faults:
            server.faults.pop(0)(self)
        elif urlsplit(self.path).path == "/v1/chat/completions":
            self.answer(200, chat(asked))
        else:
            self.answer(200, server.dialect.change(completion(asked, server.dialect)))
        with server.turn:
            server.turns = server.turns[1:]
            server.turn.notify_all()

    def do_GET(self) -> None:
        """List the model as ``tokenmill serve`` does if it has defaults; else be a server without a list."""
        defaults = self.server.sampling_defaults
        if defaults and urlsplit(self.path).path == "/v1/models":
            self.answer(200, {"data": [{"id": "small", "sampling_defaults": defaults}]})
        else:
            self.answer(404, b"Not Found")

    def do_CONNECT(self) -> None:
        """As a proxy that is the server as well."""
        self.server.targets.append(f"CONNECT {self.path}")
        self.server.tunnel_headers.append(dict(self.headers))
        if self.server.tunnel_refusal:
            self.send_error(*self.server.tunnel_refusal)
            return
        self.send_response(200)
        self.end_headers()
        assert self.server.tls
        try:
            self.connection = self.server.tls.wrap_socket(self.connection, server_side=True)
        except ssl.SSLError:  # the client does not trust the certificate
            return
        self.rfile = self.connection.makefile("rb")
        self.wfile = self.connection.makefile("wb", 0)
        self.close_connection = False

    def answer(self, status: int, value: Any, **headers: str) -> None:
        data = value if isinstance(value, bytes) else json.dumps(value).encode()
        self.send_response(status)
        for name, text in {"Content_Length": str(len(data)), **headers}.items():
            self.send_header(name.replace("_", "-"), text)
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_: Any) -> None:
        pass


def continue_run(asked: dict[str, Any], ids: list[int], model: PlayedModel = TOY) -> tuple[list[int], str]:
    """New tokens and why there are no more."""
    draw, new = random.Random(asked.get("seed")), list[int]()
    for _ in range(asked["max_tokens"]):
        weights = [math.exp(value) for value in model.logprobs_after(ids + new)]
        likely = weights.index(max(weights))
        new.append(draw.choices(range(len(weights)), weights)[0] if asked["temperature"] else likely)
        if any(stop in text_of(new, model) for stop in asked.get("stop", [])):
            return new, "stop"
    return new, "length"


def text_of(ids: Sequence[int], model: PlayedModel = TOY) -> str:
    return b"".join(model.vocabulary[token] for token in ids).decode(errors="replace")


def completion(asked: dict[str, Any], dialect: Dialect) -> dict[str, Any]:
    model = dialect.model
    ids = [START] * bool(dialect.start) + model.encode(asked["prompt"])
    new, reason = continue_run(asked, ids, model)
    text = text_of(new, model)
    places = [text.index(stop) for stop in asked.get("stop", []) if stop in text]
    answer: dict[str, Any] = {"text": text[: min(places, default=len(text))], "finish_reason": reason}
    if asked.get("echo"):
        answer["text"] = asked["prompt"] + text
        answer["logprobs"] = echo(ids + new, dialect)
    return {"choices": [answer], "usage": {"prompt_tokens": len(ids), "completion_tokens": len(new)}}


def echo(ids: list[int], dialect: Dialect) -> dict[str, Any]:
    """A server's report on every token of a text."""
    model = dialect.model
    rows = [model.logprobs_after(ids[:place]) for place in range(len(ids))]
    names = [dialect.start if token == START else dialect.spell(model.vocabulary[token]) for token in ids]
    tops = [
        {
            dialect.spell(model.vocabulary[token]): row[token],
            dialect.spell(model.vocabulary[row.index(max(row))]): max(row),
        }
        for token, row in zip(ids, rows, strict=True)
    ]
    return {
        "tokens": names,
        "token_logprobs": [None, *(row[token] for token, row in zip(ids[1:], rows[1:], strict=True))],
        "top_logprobs": [None, *tops[1:]],
        "text_offset": [sum(map(len, names[:place])) for place in range(len(names))],
    }


def chat(asked: dict[str, Any]) -> dict[str, Any]:
    [turn] = asked["messages"]
    assert turn["role"] == "user"
    answer = completion({**asked, "prompt": turn["content"]}, Dialect())
    [choice] = answer["choices"]
    choice["message"] = {"role": "assistant", "content": choice.pop("text")}
    return answer


@contextlib.contextmanager
def serving() -> Iterator[Server]:
    """A server that answers until the end of the block."""
    with Server() as found:
        thread = threading.Thread(target=found.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield found
        finally:
            found.shutdown()
            thread.join()

"""The ids of the prompts that transformers, llama.cpp and Ollama build for an export.

Each function opens an export as its users do, and yields a function of messages and template options:

    with llama_cpp_prompts(work / "model.gguf", work) as prompt_ids:
        prompt_ids([{"role": "user", "content": "Hello"}], enable_thinking=False)
"""

import contextlib
import json
import os
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from tools.lib.ollama_server import Ollama
from tools.lib.s3_servers import reserve_ports

from tokenmill.models.gguf.reader import GgufModel
from tokenmill.tokens.files import load_gguf_tokenizer

PromptIds = Callable[..., list[int]]
"""Messages, and ``tools`` and template options as keywords -> ids, with the begin token if there is one."""
_START_SECONDS = 120


@contextlib.contextmanager
def transformers_prompts(folder: Path) -> Iterator[PromptIds]:
    """Open an export of the format folder or adapter."""
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    yield lambda messages, **options: list(
        tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False, **options)
    )


@contextlib.contextmanager
def llama_cpp_prompts(file: Path, home: Path) -> Iterator[PromptIds]:
    """Serve a GGUF file with ``llama-server`` on loopback; its log goes into ``home``."""
    with reserve_ports(1) as [port], (home / "llama-server.log").open("w") as log:

        def prompt_ids(messages: Sequence[Any], tools: Sequence[Any] = (), **options: Any) -> list[int]:
            reply = _ask(port, "apply-template", messages=messages, tools=tools, chat_template_kwargs=options)
            return list(_ask(port, "tokenize", content=reply["prompt"], add_special=True)["tokens"])

        command = ["llama-server", "--model", str(file), "--host", "127.0.0.1", "--port", str(port)]
        command += ["--offline", "--no-warmup", "--threads", "1", "--ctx-size", "512"]
        environment = {"PATH": os.environ["PATH"], "HOME": str(home)}
        with subprocess.Popen(command, env=environment, stdout=log, stderr=log) as server:
            try:
                _wait_for(server, port, Path(log.name))
                yield prompt_ids
            finally:
                server.kill()  # it stores nothing


@contextlib.contextmanager
def ollama_prompts(folder: Path, ollama: Ollama) -> Iterator[PromptIds]:
    """Import an export of the format ollama into a server of ``ollama_server.serve``; it takes no options."""
    [file] = folder.glob("*.gguf")
    tokenizer = load_gguf_tokenizer(GgufModel(str(file)).metadata, {}, where=str(file))
    name = ollama.create(folder)
    yield lambda messages: [*tokenizer.special.begin, *ollama.prompt_ids(name, messages, tokenizer)]


def _ask(port: int, path: str, **body: Any) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    data = json.dumps(body).encode() if body else None
    headers = {"Content-Type": "application/json"}
    with opener.open(urllib.request.Request(f"http://127.0.0.1:{port}/{path}", data, headers)) as response:
        return json.load(response)


def _wait_for(server: "subprocess.Popen[bytes]", port: int, log: Path) -> None:
    deadline = time.monotonic() + _START_SECONDS
    while server.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            _ask(port, "health")
            return
        time.sleep(0.05)
    raise RuntimeError(f"llama-server has not started:\n{log.read_text(errors='replace')[-2000:]}")

"""Run the usual calls of five client packages against the server.

    pip install openai langchain-openai litellm openai-agents huggingface_hub
    python -m tools.compare.tool_clients [http://127.0.0.1:8000/v1]

Each client asks for products, runs the calls, and sends back the results, whole and streamed. A loop is
complete if it has a call and its last message has the product. Structured outputs, completions and errors
follow. Without a URL the server runs here, with a scripted model. A served model must know the calculator.
The clients' telemetry is off, and they can reach no other host.
"""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from tools.compare.tool_clients import calls
from tools.lib.program import new_parser, new_row, report
from tools.lib.served_app import served_app

from tests.support.chat_models import family
from tests.support.scripted_model import ScriptedBatcher
from tokenmill.serving.app import make_app
from tokenmill.serving.service import Service

PAIRS = [(12 + 7 * number, 97 - 6 * number) for number in range(10)]
LOOPS: dict[str, Any] = {
    "openai, chat": calls.openai_chat,
    "openai, responses": calls.openai_responses,
    "langchain-openai, chat": calls.langchain,
    "langchain-openai, responses": partial(calls.langchain, use_responses_api=True),
    "litellm": calls.litellm,
    "openai-agents, chat": partial(calls.agent, model="OpenAIChatCompletionsModel"),
    "openai-agents, responses": calls.agent,
    "huggingface_hub": calls.hub_chat,
}
NO_TELEMETRY = {
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "LANGSMITH_TRACING": "false",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
    "no_proxy": "*",
}


def script(prompt: str) -> str:
    """Reply of the scripted model: a call, then its result; without tools, JSON."""
    a, b = re.findall(r"What is (\d+) \* (\d+)\?", prompt)[-1]
    if result := re.search(r"<\|start\|>tool\n(\d+)", prompt):
        return f"<think>\nDone.\n</think>\n\nIt is {result[1]} ☕"
    if "calculate" not in prompt:
        return f'{{"product": {int(a) * int(b)}}}'
    call = f'{{"name": "calculate", "arguments": {{"expression": "{a} * {b}"}}}}'
    return f"<think>\nA product.\n</think>\n\n<tool_call>\n{call}\n</tool_call>"


@contextmanager
def scripted_server() -> Iterator[str]:
    """Serve the scripted model; yields the base URL."""
    batcher: Any = ScriptedBatcher(family("qwen"), script)
    with served_app(make_app(Service(batcher.model, max_requests=8, batcher=batcher))) as url:
        yield f"{url}/v1"


def keep_to(host: str | None) -> None:
    """Turn off the clients' telemetry, and refuse to resolve any other host."""

    def check(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "socket.getaddrinfo" and os.fsdecode(arguments[0] or "") != host:
            print(f"a client has asked for {arguments[0]!r}", file=sys.stderr)
            raise OSError(f"only {host} may be reached")

    os.environ.update(NO_TELEMETRY)
    sys.addaudithook(check)


def main() -> int:
    """Run the calls, print a table and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("url", nargs="?", help="base URL of a server")
    given, rows = parser.parse_args().url, []
    with nullcontext(given) if given else scripted_server() as url:
        keep_to(urlsplit(url).hostname)
        minimum = len(PAIRS) * (0.8 if given else 1)
        for name, ask in LOOPS.items():
            for is_streamed in (False, True):
                answers = [
                    (a * b, ask(url, f"What is {a} * {b}?", is_streamed=is_streamed)) for a, b in PAIRS
                ]
                count = sum(str(product) in answer for product, answer in answers)
                work = f"{name}, {'streamed' if is_streamed else 'whole'}"
                rows.append(new_row(work, count, f"complete loops of {len(PAIRS)}", at_least=minimum))
        for name, call in calls.other_calls(url, "What is 6 * 7?").items():
            rows.append(new_row(name, int(call()), "of 1", at_least=1))
    return report("compare_tool_clients", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())

"""An environment and an agent of whose tool calls one in twenty takes 50 times as long."""

import asyncio
import itertools
import ssl
import time
from typing import Any

import httpx

CALL_SECONDS = 0.1
NUM_TURNS = 6
waits: list[list[float]] = []
"""For each episode the seconds of its calls."""
_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""Unused; without one, each client loads all certificates and blocks the episodes' event loop."""
_numbers = itertools.count(1)


def _draw_seconds(own: list[float]) -> float:
    own.append(CALL_SECONDS * (1 if next(_numbers) % 20 else 50))
    return own[-1]


class Search:
    """An environment with one slow tool."""

    def __init__(self) -> None:
        self._own: list[float] = []
        waits.append(self._own)

    def up(self) -> str:
        """Climb."""
        time.sleep(_draw_seconds(self._own))
        return "ok"

    def get_reward(self) -> float:
        """The number of calls."""
        return len(self._own)


async def play(row: dict[str, Any], endpoint: Any) -> float:
    """An agent that waits for a tool after each reply."""
    own: list[float] = []
    waits.append(own)
    messages: list[Any] = [{"role": "user", "content": row["prompt"]}]
    headers = {"Authorization": f"Bearer {endpoint.api_key}"}
    async with httpx.AsyncClient(headers=headers, trust_env=False, timeout=60, verify=_TLS) as client:
        for _ in range(NUM_TURNS):
            body = {"messages": messages, "max_tokens": 4}
            response = await client.post(f"{endpoint.base_url}/chat/completions", json=body)
            messages += [response.json()["choices"][0]["message"], {"role": "user", "content": "ok"}]
            await asyncio.sleep(_draw_seconds(own))
    return sum(own)

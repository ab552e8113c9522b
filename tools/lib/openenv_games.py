"""Two servers of OpenEnv, on loopback: a guessing game that answers in text, and a counter with MCP tools."""

import contextlib
import socket
import threading
from collections.abc import Iterator
from typing import Any

import uvicorn
from fastmcp import FastMCP
from openenv.core.env_server import http_server, interfaces, mcp_environment, mcp_types, types
from pydantic import ConfigDict


class Guess(types.Action):
    """A reply, whose first digit counts."""

    model_config = ConfigDict(coerce_numbers_to_str=True)  # verifiers reads a reply as JSON if it can
    text: str


class Move(types.Action):
    """A guess as a number, for which the policy must write JSON."""

    digit: int


class Hint(types.Observation):
    """The game's answer."""

    message: str


class Guessing(interfaces.Environment):
    """Higher or lower, for the last digit of the seed. A digit earns 0.5, and the right one 1."""

    SUPPORTS_CONCURRENT_SESSIONS = True

    def reset(self, seed: int = 0, max_guesses: int = 3, **_: Any) -> Hint:
        """Begin a game."""
        self._secret, self._num_left = seed % 10, max_guesses
        return Hint(message="Guess my digit.", metadata={"secret": self._secret})

    def step(self, action: Guess | Move, **_: Any) -> Hint:
        """Answer a guess."""
        self._num_left -= 1
        text = action.text if isinstance(action, Guess) else str(action.digit)
        if text == "crash":
            raise RuntimeError("the game has crashed")
        digits = [int(each) for each in text if each in "0123456789"]
        if not digits:
            return Hint(message="Say one digit.", reward=0.0, done=not self._num_left)
        if digits[0] == self._secret:
            return Hint(message="Right.", reward=1.0, done=True)
        message = "Higher." if digits[0] < self._secret else "Lower."
        return Hint(message=message, reward=0.5, done=not self._num_left)

    @property
    def state(self) -> Any:
        """No state is shown."""
        return types.State()


class Counter(mcp_environment.MCPEnvironment):
    """A tool that adds; every call earns 0.25."""

    SUPPORTS_CONCURRENT_SESSIONS = True

    def __init__(self) -> None:
        server = FastMCP("counter")

        def add(a: int, b: int) -> int:
            """Add two numbers."""
            return a + b

        server.tool(add)
        super().__init__(server)

    def reset(self, **_: Any) -> Hint:
        """Ask the question."""
        return Hint(message="What is 2 + 3?")

    async def step_async(self, action: Any, **options: Any) -> Any:
        """Call a tool, or list them."""
        observation = await super().step_async(action, **options)
        if isinstance(action, mcp_types.CallToolAction):
            observation.reward = 0.25
        return observation

    def _step_impl(self, action: Any, **_: Any) -> Any:
        raise ValueError(f"not a call: {action}")

    @property
    def state(self) -> Any:
        """No state is shown."""
        return types.State()


GAMES = {
    "text": (Guessing, Guess, Hint),
    "json": (Guessing, Move, Hint),
    "tools": (Counter, mcp_types.CallToolAction, mcp_types.CallToolObservation),
}


@contextlib.contextmanager
def serve_game(name: str, max_sessions: int) -> Iterator[str]:
    """Serve one of ``GAMES`` in a thread; yields its address."""
    app = http_server.create_fastapi_app(*GAMES[name], max_concurrent_envs=max_sessions)
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, log_level="critical"))
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()

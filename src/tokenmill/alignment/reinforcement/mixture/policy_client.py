"""The HTTP client with which the adapters of other libraries ask the policy for a reply."""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.alignment.reinforcement.multi_turn.agents import AgentEndpoint
from tokenmill.base.extras import optional
from tokenmill.errors import ContextLengthError, TrainingError


def open_client(extra: str) -> Any:
    """Return an asynchronous httpx client for the policy's loopback server.

    ``extra`` is the package extra to suggest if httpx is missing.
    """
    httpx = optional("httpx", "an environment from an external library", extra)
    # A site's proxy cannot reach this process, and the episode has a time limit of its own.
    return httpx.AsyncClient(trust_env=False, timeout=None, limits=httpx.Limits(max_connections=None))


async def ask_policy(
    client: Any,
    endpoint: AgentEndpoint,
    messages: Sequence[Mapping[str, Any]],
    tools: Sequence[Mapping[str, Any]] = (),
) -> dict[str, Any]:
    """Send a chat completion request to the policy, and return its reply message.

    Raises:
        ContextLengthError: the conversation does not fit into the model's context.
        TrainingError: the request is refused for another reason.
    """
    body: dict[str, Any] = {"model": endpoint.model, "messages": messages}
    if tools:
        body["tools"] = tools
    headers = {"Authorization": f"Bearer {endpoint.api_key}"}
    response = await client.post(f"{endpoint.base_url}/chat/completions", json=body, headers=headers)
    content = response.json()
    if response.is_success:
        return dict(content["choices"][0]["message"])
    if content["error"].get("code") == "context_length_exceeded":
        raise ContextLengthError(content["error"]["message"])
    raise TrainingError(content["error"]["message"])

"""Agents for tests, with a plain HTTP client."""

import asyncio
import http.client
import json
from urllib.parse import urlsplit

from tools.lib.alignment_jobs import vowels

UP = {"type": "function", "function": {"name": "up", "description": "Climb.", "parameters": {}}}


def post(endpoint, messages, route="/chat/completions", **options):
    """Return the status and the body of a response."""
    url = urlsplit(endpoint.base_url)
    connection = http.client.HTTPConnection(url.netloc)
    try:
        body = json.dumps({"model": endpoint.model, "messages": messages, **options})
        connection.request("POST", url.path + route, body, {"Authorization": f"Bearer {endpoint.api_key}"})
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def ask(endpoint, messages, **options):
    status, body = post(endpoint, messages, **options)
    assert status == 200, body
    return body["choices"][0]["message"]


def user(text):
    return {"role": "user", "content": text}


def forgetful(row, endpoint):
    """Continue a reply, branch off from it, and then begin anew with another system message."""
    messages = [user(row["prompt"])]
    messages.append(ask(endpoint, messages, temperature=0, top_p=0.1))
    replies = [ask(endpoint, [*messages, user(text)]) for text in ("Go on.", "Again.")]
    replies.append(ask(endpoint, [{"role": "system", "content": "Be brief."}, replies[0], user("And?")]))
    return {"vowels": sum(vowels([each["content"] or "" for each in replies])), "never": None}


def custom(row, endpoint):
    """Is replaced by tests."""


async def sleeping(row, endpoint):
    await asyncio.Event().wait()


def spinning(row, endpoint):
    while True:
        pass

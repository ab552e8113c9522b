"""An agent that plays "higher or lower". Rows: {"prompt": "Guess my digit.", "secret": 7}."""

import re

from openai import OpenAI

MAX_GUESSES = 3


def answer(guess, secret):
    """The game's reply."""
    if guess is None:
        return "Say one digit."
    return "Higher." if guess < secret else "Lower."


def play(row, endpoint):
    """Play one game, and return its reward as named terms."""
    messages = [{"role": "user", "content": row["prompt"]}]
    guesses = []
    with OpenAI(base_url=endpoint.base_url, api_key=endpoint.api_key) as client:
        while len(guesses) < MAX_GUESSES and row["secret"] not in guesses:
            response = client.chat.completions.create(model=endpoint.model, messages=messages)
            reply = response.choices[0].message
            digit = re.search(r"[0-9]", reply.content or "")
            guesses.append(int(digit[0]) if digit else None)
            messages += [reply, {"role": "user", "content": answer(guesses[-1], row["secret"])}]
    return {
        "solved": float(row["secret"] in guesses),
        "valid": sum(guess is not None for guess in guesses) / len(guesses),
    }

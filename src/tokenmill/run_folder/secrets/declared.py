"""Collect the secrets that a run declares, and build the ``Redactor`` that hides them.

Drivers, workers, commands and ``ui`` get their redactors here. A secret can be declared in four ways::

    declaration                                   what is hidden
    secrets: {NAME: FILE} of a recipe or a site   the content of the file
    --notify and a site's notify                  the URL of each webhook
    an option such as key_variable: NAME          the value of the variable
    a URL among inputs and options                its password, and the secret values of its query

``run.json`` has all these declarations. For a webhook it stores the variable, the file and a digest, but not
the URL.
"""

import contextlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.run_folder import secrets
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.secrets import MIN_VALUE_CHARS, Redactor

if TYPE_CHECKING:  # not imported at run time, since every command imports this module
    from tokenmill.run_folder.jobs.job import Recipe


# An apostrophe usually ends a quoted URL, but it may be part of a password before the ``@``.
_URL = re.compile(r"\b[A-Za-z][\w+]{1,30}://(?:[^\s\"/<>@]{1,500}@)?(?:(?!,\w+://)[^\s\"'<>])+")
_WEB = ("http://", "https://")
_KEY_OPTION = re.compile(r"(^|_)(key|token|password|secret)_(variable|env)$")
_SECRET_PARAMETER = re.compile(r"(sig|signature|token|secret|password|credential|key|auth|jwt|hmac)$", re.I)
_SIGNATURES = ("X-Amz-Signature", "X-Amz-Security-Token", "X-Goog-Signature", "Signature", "sig")
"""The signature parameters of S3, Google Cloud, CloudFront and Azure.

They are hidden in any URL, since they also appear in redirects and file listings.
"""
_MIN_OPAQUE_CHARS = 16
"""Length from which a value in a query, or a part of a webhook's path, may be a key whatever its name."""
_MAX_QUERY_VALUES = 64
"""The maximum number of query values that are also hidden outside their URLs. Each slows the search."""
_MAX_WEBHOOK_CHARS = 1 << 14


def describe_webhooks(targets: Iterable[str], environment: Mapping[str, str]) -> tuple[str, ...]:
    """Describe notification targets without their URLs, so that other processes can redact the URLs.

    The result, which the run records, has the variables and files that hold the URLs, and the URLs' digests.
    """
    descriptions = set()
    for target in targets:
        kind, _, location = target.partition(":")
        if kind == "env":
            descriptions.add(target)
        elif kind == "file":
            descriptions.add(f"file:{storage.absolute(location)}")
        if url := _read_webhook(target):
            descriptions.add(secrets.url_digest(url))
            # With --notify "$WEBHOOK" the shell has expanded the variable, but tasks still inherit it.
            descriptions.update(f"env:{name}" for name, value in environment.items() if value.strip() == url)
    return tuple(sorted(descriptions))


def recipe_redactor(recipe: "Recipe", targets: Sequence[str] = ()) -> Redactor:
    """Return a redactor for the secrets that a recipe and the notification ``targets`` declare."""
    options = [recipe.inputs, recipe.tracking, *(job.config for job in recipe.jobs)]
    return build_redactor(options, recipe.secrets, [*recipe.webhooks, *targets])


def run_redactor(run_url: str) -> Redactor:
    """Return a redactor for the secrets that a run has recorded. A folder without a run has none."""
    if not run_url or not is_run(run_url):
        return build_redactor((), {}, ())
    run = read_run_file(run_url)
    recipe = run["recipe"]
    return build_redactor([recipe, run.get("tracking")], recipe.get("secrets", {}), run.get("webhooks", ()))


def build_redactor(options: Any, files: Mapping[str, str], webhooks: Sequence[str]) -> Redactor:
    """Return a redactor for the declared secrets that this process can read.

    Args:
        options: nested JSON values, which may contain URLs and the names of variables that hold keys.
        files: name of a variable -> file with its value.
        webhooks: notification targets, or their description from ``describe_webhooks``.

    >>> url = "https://ann:pw@files.example/a.jsonl?download=true&token=0123"
    >>> build_redactor([url], {}, ()).text(f"no answer from {url}.")
    'no answer from https://***files.example/a.jsonl?download=true&token=***.'
    >>> url = "https://ann:it's-secret@files.example/a.jsonl"
    >>> build_redactor([url], {}, ()).text(url)
    'https://***files.example/a.jsonl'
    """
    values = secrets.known_values(files)
    for target in webhooks:
        values += webhook_secrets(_read_webhook(target))
    query_pairs: list[tuple[str, str]] = []
    for option, text in _texts(options):
        # An option such as `key_variable` names the environment variable that holds a key.
        if _KEY_OPTION.search(option) and len(variable(text).strip()) >= MIN_VALUE_CHARS:
            values.append(variable(text).strip())
        for url in _URL.findall(text):
            values += secrets.secret_values({"url": url})  # the URL's password
            query_pairs += _secret_pairs(url)
    values += _bare_values(query_pairs)[:_MAX_QUERY_VALUES]
    return Redactor(
        values,
        parameters=[*_SIGNATURES, *(name for name, _ in query_pairs if name)],
        url_digests=[target for target in webhooks if target.startswith(secrets.DIGEST_PREFIX)],
    )


def webhook_secrets(url: str) -> list[str]:
    """Return the strings to hide for a webhook: its URL and the secret parts of the URL.

    The parts are needed because the errors of HTTP clients quote the path without the host.
    """
    if not url:
        return []
    path = url.partition("://")[2].partition("/")[2]
    parts = [part for part in (path, *re.split("[/?&=]", path)) if len(part) >= _MIN_OPAQUE_CHARS]
    return [url, *parts, *_bare_values(_secret_pairs(url)), *secrets.secret_values({"url": url})]


def _read_webhook(target: str) -> str:
    """Return the URL of a notification target, or "" if it is not a webhook or cannot be read here."""
    kind, _, location = target.partition(":")
    text = target
    if kind == "env":
        text = variable(location)
    elif kind == "file":
        path = os.path.expanduser(location)
        if os.path.isfile(path):  # reading a pipe would block
            with contextlib.suppress(OSError), open(path, encoding="utf-8-sig", errors="replace") as file:
                text = file.read(_MAX_WEBHOOK_CHARS)
    text = text.strip()
    return text if text.lower().startswith(_WEB) else ""


def _texts(value: Any, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield every string in a nested JSON value, together with its nearest dict key."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, Mapping):
        for name, item in value.items():
            yield from _texts(item, str(name))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _texts(item, key)


def _secret_pairs(url: str) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each query parameter of a URL that may be a secret.

    A parameter without ``=`` is yielded as a value with an empty name.
    """
    if not url.startswith(_WEB):  # in other URLs, a question mark is part of a glob
        return
    query = url.partition("#")[0].partition("?")[2]
    for pair in query.split("&"):
        name, _, value = pair.partition("=")
        if not value:
            value = name
            name = ""
        if _SECRET_PARAMETER.search(name) or len(value) >= _MIN_OPAQUE_CHARS:
            yield name, value


def _bare_values(pairs: Iterable[tuple[str, str]]) -> list[str]:
    """Return the query values that must be hidden everywhere, not only inside URLs.

    These are values without a name or with a secret-like name. Other long values may be file names or dates.
    """
    values = [value for name, value in pairs if not name or _SECRET_PARAMETER.search(name)]
    return [form for value in values if len(value) >= MIN_VALUE_CHARS for form in (value, unquote(value))]

"""Send ranged S3 GETs at half the CPU time, by reusing an earlier request as a template.

botocore spends milliseconds on each request to validate it, resolve its endpoint and parse its response. A
training job reads the footers of thousands of shards at its start, and a range for every sample. So the first
GET of a bucket is recorded just before it is signed. Later ones are copies with another key and range, which
botocore still signs and sends. If such a copy fails, the request is repeated in the usual way, so that
errors, redirects and retries are handled in one place.
"""

import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

_EVENT = "before-sign.s3.GetObject"
_PER_REQUEST_HEADERS = ("range", "authorization", "amz-sdk-", "x-amz-date", "x-amz-security-token")
"""The prefixes of the headers that belong to a single request, and so are not copied."""
_signed: contextvars.ContextVar[list[tuple[Any, Any]] | None] = contextvars.ContextVar("signed", default=None)
"""The requests of the current asyncio task with their signers, while the task records a template."""


@dataclass(frozen=True, kw_only=True)
class _Template:
    """The reusable parts of a recorded GET request to one bucket."""

    prefix: str
    """The URL up to the key."""
    headers: Mapping[str, str]
    context: Mapping[str, Any]
    signer: Any


class RepeatedGets:
    """Sends the ranged GETs of one event loop from cached request templates."""

    def __init__(self) -> None:
        self._templates: dict[str, _Template] = {}
        self._buckets_refusing_templates: set[str] = set()

    async def get(
        self, client: Any, arguments: Mapping[str, str], usual: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Return the response to ``get_object`` for ``arguments`` with a Bucket, a Key and a Range.

        ``usual`` sends the same request through botocore's client. It is the fallback, and provides the
        template.
        """
        bucket = arguments["Bucket"]
        key = quote(arguments["Key"], safe="/~")
        if template := self._templates.get(bucket):
            with contextlib.suppress(Exception):  # the usual request will hit the same error, and classify it
                if response := await self._send_from_template(client, template, arguments, key):
                    return response
            self._templates.pop(bucket, None)
        # There is no usable template. Send the request through botocore, and record it as the next template.
        client.meta.events.register(_EVENT, _record, unique_id=__name__)
        signed: list[tuple[Any, Any]] = []
        _signed.set(signed)
        response = await usual()
        if (
            signed
            and bucket not in self._buckets_refusing_templates
            and signed[-1][0].url.endswith(f"/{key}")
        ):
            request, signer = signed[-1]
            self._templates[bucket] = _Template(
                prefix=request.url.removesuffix(key),
                headers={
                    name: value
                    for name, value in request.headers.items()
                    if not name.lower().startswith(_PER_REQUEST_HEADERS)
                },
                context=request.context,
                signer=signer,
            )
        return response

    async def _send_from_template(
        self, client: Any, template: _Template, arguments: Mapping[str, str], key: str
    ) -> Any:
        """Send a GET from a template, and return the response fields that readers use.

        Returns None unless the whole range arrived.
        """
        from botocore.awsrequest import AWSRequest

        request = AWSRequest("GET", template.prefix + key, {**template.headers, "Range": arguments["Range"]})
        request.context = dict(template.context)
        await template.signer.sign("GetObject", request)
        response = await client._endpoint.http_session.send(request.prepare())
        body = await response.content
        headers = response.headers
        if response.status_code in (400, 403):  # perhaps the store needs another kind of signature
            self._buckets_refusing_templates.add(arguments["Bucket"])
        if response.status_code != 206 or len(body) != int(headers["content-length"]):
            return None
        return {"Body": body, "ContentRange": headers["content-range"], "ETag": headers.get("etag", "")}


def _record(request: Any, request_signer: Any, **_: Any) -> None:
    """Record a request that botocore is about to sign, if the current task is recording."""
    signed = _signed.get()
    if signed is not None:
        signed.append((request, request_signer))

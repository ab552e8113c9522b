"""File-like reading and writing of one S3 object, for ``storage.s3``.

``S3Reader`` reads by byte ranges (see ``ranges``). ``S3Writer`` stores a small object with one PUT. A larger
one becomes a multipart upload, which is aborted if the writer fails.
"""

import base64
import contextlib
import hashlib
import io
import uuid
from collections.abc import Mapping
from typing import Any, Protocol

import fsspec

from tokenmill.errors import StorageError
from tokenmill.storage.client import Client, RefusedError
from tokenmill.storage.names import bucket_and_key
from tokenmill.storage.ranges import BLOCK_BYTES, Blocks, Check, RangeReader
from tokenmill.storage.versions import FileState, tag_of

NONCE = "tokenmill-nonce"
"""The metadata key whose value identifies the writer of an object."""
SHA256 = "tokenmill-sha256"
"""The metadata key with the SHA-256 of an object that was stored by one PUT."""
_MAX_REQUEST_BYTES = 16 << 20
_PART_BYTES = 8 << 20
# The first 8000 parts of an upload are equal. After that, the size doubles every 80 parts.
_EQUAL_PARTS = 8000
_PARTS_TO_DOUBLE = 80
_MAX_PART_BYTES = 5 << 30
_FIXED_PART_BYTES = 50 << 20


def part_bytes(number: int) -> int:
    """Return the size in bytes of part ``number`` (from 0) of a multipart upload.

    Cloudflare's R2 accepts only equal parts, and no store accepts more than 10,000. So parts grow only beyond
    64 GB, and never with ``fixed_upload_size``, the setting of s3fs for R2.
    """
    settings = fsspec.config.conf.get("s3", {})
    if settings.get("fixed_upload_size"):
        return int(settings.get("default_block_size") or _FIXED_PART_BYTES)
    num_doublings = max(0, 1 + (number - _EQUAL_PARTS) // _PARTS_TO_DOUBLE)
    return min(_MAX_PART_BYTES, _PART_BYTES << num_doublings)


def md5_of(data: bytes | bytearray) -> str:
    """Return the Content-MD5 header for a body, with which the store refuses a body damaged in transit."""
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


def state_of(response: Mapping[str, Any]) -> FileState:
    """Return an object's size, ETag and time from a HEAD or GET response, or from a listing row."""
    # The whole size follows the slash of "bytes A-B/SIZE". That header is missing if a store ignores ranges.
    total = response.get("ContentRange", "").rpartition("/")[2]
    modified = response.get("LastModified")
    return FileState(
        num_bytes=int(total or response.get("ContentLength", response.get("Size"))),
        tag=tag_of(response.get("ETag", "")),
        modified=modified.timestamp() if modified else 0.0,
    )


class _S3Object:
    """An S3 object as a ``RangeSource``. A long range is split, so that no request hits its timeout."""

    def __init__(self, client: Client, url: str) -> None:
        self._client = client
        self._url = url

    def state(self) -> FileState:
        return state_of(self._call("head", "head_object"))

    def blocks(self, start: int, end: int, check: Check) -> Blocks:
        while start < end:
            stop = min(end, start + _MAX_REQUEST_BYTES)
            try:
                response = self._call("get", "get_object", Range=f"bytes={start}-{stop - 1}")
            except RefusedError as error:
                if error.status != 416:
                    raise
                check(self.state())  # the range is beyond the end: the object is empty, or has shrunk
                return
            state = state_of(response)
            check(state)
            end = min(end, state.num_bytes)
            body = response["Body"]
            body_offset = start if response.get("ContentRange") else 0  # a store may ignore the range
            stop = min(end, body_offset + len(body))
            for position in range(start - body_offset, stop - body_offset, BLOCK_BYTES):
                yield body[position : position + BLOCK_BYTES]
            start = stop

    def close(self) -> None:
        """Do nothing, since no connection is held between requests."""

    def _call(self, kind: str, method: str, **arguments: Any) -> Any:
        bucket, key = bucket_and_key(self._url)
        return self._client.call(kind, method, self._url, Bucket=bucket, Key=key, **arguments)


class S3Reader(RangeReader):
    """A seekable reader of an S3 object. It sends no request before the first read."""

    def __init__(self, client: Client, url: str, version: str = "") -> None:
        super().__init__(_S3Object(client, url), url, version)


class Completion(Protocol):
    """A callback that checks whether a writer's upload has completed."""

    def __call__(self, url: str, nonce: str, num_bytes: int) -> bool:
        """True if an object with this nonce and size exists."""


class S3Writer(io.RawIOBase):
    """A writer of a new S3 object, which appears atomically on close.

    ``put`` stores a small object in one request. ``is_there`` checks whether a multipart upload has
    completed, in case the response to its completion is lost.
    """

    def __init__(self, client: Client, url: str, is_there: Completion, put: Any) -> None:
        super().__init__()
        self._client = client
        self._url = url
        self._has_completed = is_there
        self._put = put
        self._bucket, self._key = bucket_and_key(url)
        self._buffer = bytearray()
        self._nonce = uuid.uuid4().hex
        self._upload_id = ""
        self._parts: list[dict[str, Any]] = []
        self._num_bytes = 0

    def writable(self) -> bool:
        """Return True, since the object is open for writing."""
        return True

    def write(self, data: Any) -> int:
        """Append bytes to the buffer, and upload each part that is full."""
        view = memoryview(data).cast("B")
        self._buffer += view
        self._num_bytes += len(view)
        while len(self._buffer) >= (size := part_bytes(len(self._parts))):
            self._send(bytes(self._buffer[:size]))
            del self._buffer[:size]
        return len(view)

    def close(self) -> None:
        """Finish the upload, which makes the object visible.

        Raises:
            StorageError: the object could not be stored. The multipart upload is aborted.
        """
        if self.closed:
            return
        super().close()
        try:
            if self._upload_id:
                self._complete()
            else:
                self._put(self._url, bytes(self._buffer))
        except BaseException:
            self._abort()
            raise

    def discard(self) -> None:
        """Close without storing the object, and abort the multipart upload."""
        super().close()
        self._abort()

    def _send(self, part: bytes) -> None:
        """Upload the next part. The first part also starts the multipart upload."""
        if not self._upload_id:
            response = self._call("create_multipart_upload", Metadata={NONCE: self._nonce})
            self._upload_id = str(response["UploadId"])
        number = len(self._parts) + 1
        upload: Mapping[str, Any] = {"UploadId": self._upload_id, "PartNumber": number}
        response = self._call("upload_part", **upload, Body=part, ContentMD5=md5_of(part))
        self._parts.append({"PartNumber": number, "ETag": response["ETag"]})

    def _complete(self) -> None:
        """Upload the buffered bytes as the last part, and complete the multipart upload."""
        if self._buffer:
            self._send(bytes(self._buffer))
            self._buffer.clear()

        def settle() -> bool | None:
            return self._has_completed(self._url, self._nonce, self._num_bytes) or None

        parts = {"Parts": self._parts}
        try:
            self._call(
                "complete_multipart_upload", settle=settle, UploadId=self._upload_id, MultipartUpload=parts
            )
        except FileNotFoundError:  # the upload is gone: perhaps an earlier try has completed it
            if not settle():
                raise
        self._upload_id = ""

    def _abort(self) -> None:
        """Abort the multipart upload. If that fails, it is left to ``tokenmill gc``."""
        upload_id = self._upload_id
        self._upload_id = ""
        if upload_id:
            with contextlib.suppress(OSError, StorageError):
                self._call("abort_multipart_upload", UploadId=upload_id)

    def _call(self, method: str, **arguments: Any) -> Any:
        kind = "delete" if method.startswith("abort") else "put"
        return self._client.call(kind, method, self._url, Bucket=self._bucket, Key=self._key, **arguments)

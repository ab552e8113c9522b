"""Read files from web servers with HTTP range requests (RFC 9110, section 14).

``storage`` uses this module for ``http://`` and ``https://`` URLs, and ``storage.hub`` for files on the
Hugging Face Hub. If a connection breaks, the download resumes at the first missing byte.
"""

import re
from collections.abc import Generator, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from tokenmill.errors import InputError
from tokenmill.storage.names import FileInfo
from tokenmill.storage.ranges import BLOCK_BYTES, Blocks, Check
from tokenmill.storage.retries import parse_http_date
from tokenmill.storage.versions import FileState, tag_of
from tokenmill.storage.web_client import Access, Retries, WebClient

if TYPE_CHECKING:
    from tokenmill.storage.network.pools import WebResponse

# Captures the first byte, the last byte and the file's size from a header such as "bytes 0-99/1000".
_CONTENT_RANGE = re.compile(r"bytes\s+(?:(\d+)-(\d+)|\*)/(\d+|\*)")
_MAX_SKIPPED_BYTES = 1 << 28
"""Maximum bytes to download and discard to reach a range, if a server sends only whole files."""


class WebFile:
    """A file on a web server, which implements ``RangeSource``.

    Args:
        client: sends the requests.
        url: the file's name in messages.
        address: the HTTP URL to request.
        access: the credentials for the server.
    """

    def __init__(self, client: WebClient, url: str, address: str, access: Access) -> None:
        self._client = client
        self._url = url
        self._address = address
        self._access = access
        self._location = address  # the target of the last redirect, if there was one
        self._max_received_offset = 0  # the highest byte offset received so far
        self._measured_size: int | None = None  # found by a full download, if the server reports no size

    def state(self) -> FileState:
        """Fetch the file's size and tag with a GET of one byte.

        Unlike HEAD, this request proves that ranges work, and signed URLs allow it.
        """
        with self._open(0, 1, self._retries()) as response:
            return self._state_of(response)

    def blocks(self, start: int, end: int, check: Check) -> Blocks:
        """Yield the bytes [start, end) in blocks of ``BLOCK_BYTES``."""
        pending = b""
        for data in self._parts(start, end, check):
            pending += data
            if len(pending) >= BLOCK_BYTES:
                yield pending[:BLOCK_BYTES]
                pending = pending[BLOCK_BYTES:]
        if pending:
            yield pending

    def close(self) -> None:
        """Do nothing, because connections belong to the process and not to a file."""

    def _retries(self) -> Retries:
        return Retries(self._client, self._address, self._url)

    def _parts(self, position: int, end: int, check: Check) -> Iterator[bytes]:
        """Yield the bytes [position, end) as they arrive, resuming after each incomplete response."""
        retries = self._retries()
        while position < end:
            start_position = position
            with self._open(position, end, retries) as response:
                state = self._state_of(response)
                check(state)
                end = min(end, state.num_bytes)
                position, problem = yield from self._receive(response, position, end)
            if position > start_position:
                retries.reset()
            elif position < end:
                retries.wait(problem)

    def _receive(
        self, response: "WebResponse", position: int, end: int
    ) -> Generator[bytes, None, tuple[int, str]]:
        """Yield the bytes of [position, end) that one response delivers.

        Returns the position reached, and the problem to report if that is short of ``end``.
        """
        try:
            for data in self._read_body(response, position, end):
                position += len(data)
                self._max_received_offset = max(self._max_received_offset, position)
                yield data
        except OSError as error:
            return position, f"{type(error).__name__}: {error}"
        return position, "the response ended too early"

    def _read_body(self, response: "WebResponse", start: int, end: int) -> Iterator[bytes]:
        """Yield the file's bytes [start, end) from a response, skipping any bytes before ``start``."""
        if start >= end or response.status == 416:
            return
        # A server that ignores the range sends the file from byte 0.
        match = _CONTENT_RANGE.match(response.headers.get("Content-Range", ""))
        position = int(match[1]) if response.status == 206 and match and match[1] else 0
        # Bytes up to the furthest offset that was already received do not count against the limit.
        num_skipped_bytes = start - max(position, self._max_received_offset)
        if position > start or num_skipped_bytes > _MAX_SKIPPED_BYTES:
            raise InputError(
                "the server does not support range requests",
                where=self._url,
                expected=f"206 Partial Content, from byte {start:,}",
                got=f"{response.status} {response.reason}, from byte {position:,}",
                fix="tokenmill fetch SOURCE FOLDER, and use that folder as the input",
            )
        while position < end:
            data = response.read(min(BLOCK_BYTES, end - position))
            if not data:
                break
            position += len(data)
            if position > start:
                yield data[-(position - start) :]  # drops the bytes before ``start``, if the data has any

    def _open(self, start: int, end: int, retries: Retries) -> "WebResponse":
        """Request the bytes [start, end), and return the response with its body unread.

        The target of a redirect is reused until it is refused, as happens when a signed URL expires.
        """
        headers = {"Range": f"bytes={start}-{end - 1}"}
        try:
            response = self._client.open(self._location, self._access, retries, headers)
        except (InputError, FileNotFoundError):
            if self._location == self._address:
                raise
            response = self._client.open(self._address, self._access, retries, headers)
        self._location = response.url
        return response

    def _state_of(self, response: "WebResponse") -> FileState:
        """Read the file's size, tag and modification time from the headers of a response."""
        headers = response.headers
        match = _CONTENT_RANGE.match(headers.get("Content-Range", ""))
        ignores_ranges = response.status not in (206, 416)
        range_total = match[3] if match else ""
        size = headers.get("Content-Length", "") if ignores_ranges else range_total
        state = FileState(num_bytes=int(size) if size.isdecimal() else self._measure_size())
        if response.status == 416:  # the other headers describe the error page, not the file
            return state
        modified = parse_http_date(headers.get("Last-Modified", ""))
        tag = tag_of(headers.get("ETag", "")) or (f"{modified:.0f}" if modified else "")
        return replace(state, tag=tag, modified=modified, has_ranges=not ignores_ranges)

    def _measure_size(self) -> int:
        """Download the whole file to find its size, when the server does not report it."""
        retries = self._retries()
        while self._measured_size is None:
            with self._client.open(self._address, self._access, retries, {}) as response:
                try:
                    self._measured_size = sum(map(len, iter(lambda: response.read(BLOCK_BYTES), b"")))
                except OSError as error:
                    retries.wait(f"{type(error).__name__}: {error}")
        return self._measured_size


class WebStore:
    """Files at ``https://`` and ``http://`` URLs. This store has no folders."""

    def __init__(self, client: WebClient) -> None:
        self._client = client

    def file(self, url: str) -> WebFile:
        """Return the file at a URL, without sending a request."""
        return WebFile(self._client, url, url, Access())

    def find(self, url: str) -> list[FileInfo]:
        """Return a list with the file at a URL, or an empty list if the file does not exist.

        Raises:
            InputError: the URL is a glob or names a folder.
        """
        path = url.partition("?")[0]
        if "*" in path or path.endswith("/"):
            raise InputError(
                "cannot list a folder or match a glob on a web server",
                where=url,
                fix="write the URLs into a file NAME.paths, one per line, and use that file as the input",
            )
        try:
            state = self.file(url).state()
        except FileNotFoundError:
            return []
        return [
            FileInfo(url=url, num_bytes=state.num_bytes, version=state.version, has_ranges=state.has_ranges)
        ]

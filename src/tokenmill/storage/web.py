"""Files of web servers, read by ranges (RFC 9110, section 14); a broken connection continues where it was."""

import re
from collections.abc import Generator, Iterator
from dataclasses import replace
from http.client import HTTPResponse

from tokenmill.errors import InputError
from tokenmill.storage.names import FileInfo
from tokenmill.storage.ranges import BLOCK_BYTES, Blocks, Check
from tokenmill.storage.retries import parse_http_date
from tokenmill.storage.versions import FileState, tag_of
from tokenmill.storage.web_client import BROKEN, Access, Retries, WebClient

__all__ = ["WebFile", "WebStore"]

_CONTENT_RANGE = re.compile(r"bytes\s+(?:(\d+)-(\d+)|\*)/(\d+|\*)")
_MAX_SKIPPED_BYTES = 1 << 28
"""Most bytes that are downloaded only to reach a range, from a server that sends whole files."""


class WebFile:
    """A file of a web server, as a ``RangeSource``.

    Args:
        client: sends the requests.
        url: for messages.
        address: where the file is asked for.
        access: credentials for it.
    """

    def __init__(self, client: WebClient, url: str, address: str, access: Access) -> None:
        self._client, self._url, self._address, self._access = client, url, address, access
        self._location = address
        self._furthest = 0
        self._measured: int | None = None

    def state(self) -> FileState:
        """Size and tag, from a GET of one byte: unlike HEAD it proves ranges, and signed URLs allow it."""
        with self._open(0, 1, self._retries()) as response:
            return self._state_of(response)

    def blocks(self, start: int, end: int, check: Check) -> Blocks:
        """The bytes [start, end) in blocks."""
        pending = b""
        for data in self._parts(start, end, check):
            pending += data
            if len(pending) >= BLOCK_BYTES:
                yield pending[:BLOCK_BYTES]
                pending = pending[BLOCK_BYTES:]
        if pending:
            yield pending

    def close(self) -> None:
        """Nothing is held between requests."""

    def _retries(self) -> Retries:
        return Retries(self._client, self._address, self._url)

    def _parts(self, position: int, end: int, check: Check) -> Iterator[bytes]:
        """The bytes [position, end) as they arrive, over as many responses as it takes."""
        retries = self._retries()
        while position < end:
            before = position
            with self._open(position, end, retries) as response:
                check(state := self._state_of(response))
                end = min(end, state.num_bytes)
                position, problem = yield from self._receive(response, position, end)
            if position > before:
                retries.reset()
            elif position < end:
                retries.wait(problem)

    def _receive(
        self, response: HTTPResponse, position: int, end: int
    ) -> Generator[bytes, None, tuple[int, str]]:
        """Yield what a response has of [position, end); returns the position after it, and why it ended."""
        try:
            for data in self._body(response, position, end):
                position += len(data)
                self._furthest = max(self._furthest, position)
                yield data
        except BROKEN as error:
            return position, f"{type(error).__name__}: {error}"
        return position, "the response ends too early"

    def _body(self, response: HTTPResponse, start: int, end: int) -> Iterator[bytes]:
        """The bytes [start, end) of the file, as far as a response has them."""
        if start >= end or response.status == 416:
            return
        match = _CONTENT_RANGE.match(response.headers.get("Content-Range", ""))
        position = int(match[1]) if response.status == 206 and match and match[1] else 0
        if position > start or start - max(position, self._furthest) > _MAX_SKIPPED_BYTES:
            raise InputError(
                "the server cannot send a part of a file",
                where=self._url,
                expected=f"206 Partial Content, from byte {start:,}",
                got=f"{response.status} {response.reason}, from byte {position:,}",
                fix="tokenmill fetch SOURCE FOLDER, and name that folder as the input",
            )
        while position < end and (data := response.read(min(BLOCK_BYTES, end - position))):
            position += len(data)
            if position > start:
                yield data[-(position - start) :]

    def _open(self, start: int, end: int, retries: Retries) -> HTTPResponse:
        """Response to a request for a range; the target of a redirect is used until it expires."""
        headers = {"Range": f"bytes={start}-{end - 1}"}
        try:
            response = self._client.open(self._location, self._access, retries, headers)
        except (InputError, FileNotFoundError):
            if self._location == self._address:
                raise
            response = self._client.open(self._address, self._access, retries, headers)
        self._location = response.url
        return response

    def _state_of(self, response: HTTPResponse) -> FileState:
        headers = response.headers
        match = _CONTENT_RANGE.match(headers.get("Content-Range", ""))
        is_whole = response.status not in (206, 416)
        size = headers.get("Content-Length", "") if is_whole else match[3] if match else ""
        state = FileState(num_bytes=int(size) if size.isdecimal() else self._measure())
        if response.status == 416:  # its headers describe the page of the error
            return state
        modified = parse_http_date(headers.get("Last-Modified", ""))
        tag = tag_of(headers.get("ETag", "")) or (f"{modified:.0f}" if modified else "")
        return replace(state, tag=tag, modified=modified, has_ranges=not is_whole)

    def _measure(self) -> int:
        """Size of a file whose server does not name it, by reading it."""
        retries = self._retries()
        while self._measured is None:
            with self._client.open(self._address, self._access, retries, {}) as response:
                try:
                    size = sum(map(len, iter(lambda: response.read(BLOCK_BYTES), b"")))
                except BROKEN as error:
                    retries.wait(f"{type(error).__name__}: {error}")
                    continue
            if response.length:
                retries.wait("the response ends too early")
            else:
                self._measured = size
        return self._measured


class WebStore:
    """Files behind ``https://`` and ``http://``; there are no folders."""

    def __init__(self, client: WebClient) -> None:
        self._client = client

    def file(self, url: str) -> WebFile:
        """The file of a URL."""
        return WebFile(self._client, url, url, Access())

    def find(self, url: str) -> list[FileInfo]:
        """The one file of a URL; none if there is no such file.

        Raises:
            InputError: the URL is a glob or names a folder.
        """
        path = url.partition("?")[0]
        if "*" in path or path.endswith("/"):
            raise InputError(
                "a web server does not list its files",
                where=url,
                fix="write their addresses into a file NAME.paths, one a line, and name that as the input",
            )
        try:
            state = self.file(url).state()
        except FileNotFoundError:
            return []
        return [
            FileInfo(url=url, num_bytes=state.num_bytes, version=state.version, has_ranges=state.has_ranges)
        ]

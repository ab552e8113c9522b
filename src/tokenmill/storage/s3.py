"""The S3 backend of the ``storage`` package: read, write, publish, list and remove objects.

**Publishing.** To publish an object is to write it only if it does not exist yet, so that exactly one of
several racing writers wins. A store that honours ``If-None-Match: *`` picks the winner itself. Each process
tests once per bucket whether the store does, with two PUTs of a probe object. A 412 response may be caused by
the writer's own earlier PUT, whose response was lost. So a refused writer first compares the object's nonce
(a random id of the write) with its own.

On a store that ignores the condition (``rclone serve s3``), a writer checks that the object is absent, writes
it and reads it back. It wins if it finds its own bytes. That is not mutual exclusion: two writers can both
win, and the later commit record remains. The data is still correct, because the commit records of one shard
differ only in their attempt and refer only to that attempt's files. So the remaining record refers to files
that exist, **as long as no writer removes its files because it seems to have lost**. ``is_exclusive``
distinguishes the two kinds of store.

**Ownership.** The metadata of every object holds its writer's nonce. An object that was written with a single
PUT also has the SHA-256 of its bytes there. If a store drops the metadata, a writer takes an object with the
same bytes for its own.
"""

import contextlib
import hashlib
import random
import re
import threading
import time
import uuid
from collections.abc import Iterator, Mapping
from typing import Any

from fsspec.utils import glob_translate

from tokenmill.errors import StorageError
from tokenmill.storage.client import Client, RefusedError
from tokenmill.storage.files import NONCE, SHA256, S3Reader, S3Writer, md5_of, state_of
from tokenmill.storage.names import FileInfo, FileRange, Upload, bucket_and_key

_UNSUPPORTED_STATUSES = {400, 405, 501}
"""HTTP statuses with which a store rejects a feature that it lacks, such as conditional PUTs."""
_MAX_GET_BYTES = 64 << 20
"""Larger objects are read in pieces, so that each request ends in time."""
_MAX_PUTS = 6
"""Maximum writes of an object that is missing when read back, on stores without conditional PUTs."""
_SECONDS_TO_SETTLE = 0.1
"""Base wait before an object that was missing when read back is written again. It grows with each try."""
_MAX_READS = 3
"""Maximum reads of an object whose checksum does not match."""


class S3Store:
    """Files in the buckets of one S3 service."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._exclusive: dict[str, bool] = {}
        self._lock = threading.Lock()

    # reading

    def head(self, url: str) -> Mapping[str, Any] | None:
        """Return the HEAD response for an object, or None if the object does not exist."""
        bucket, key = bucket_and_key(url)
        try:
            response: Mapping[str, Any] = self.client.call("head", "head_object", url, Bucket=bucket, Key=key)
        except FileNotFoundError:
            return None
        return response

    def exists(self, url: str) -> bool:
        """Return whether an object exists."""
        return self.head(url) is not None

    def read(self, url: str) -> bytes:
        """Return the bytes of an object, verified against its checksums.

        Raises:
            FileNotFoundError: the object does not exist.
            StorageError: the checksum failed repeatedly, or the object changed during the read.
        """
        bucket, key = bucket_and_key(url)
        mismatches: list[str] = []

        def check(response: Mapping[str, Any]) -> str:
            mismatch = _checksum_mismatch(response)
            mismatches.append(mismatch)
            if mismatch and len(mismatches) >= _MAX_READS:
                raise StorageError(
                    "an object is damaged: its checksum does not match",
                    where=url,
                    got=mismatch,
                    fix="tokenmill verify RUN",
                )
            return mismatch

        arguments: dict[str, Any] = {"Bucket": bucket, "Key": key, "Range": f"bytes=0-{_MAX_GET_BYTES - 1}"}
        try:
            response = self.client.call("get", "get_object", url, check=check, **arguments)
        except RefusedError as error:
            if error.status != 416:  # an empty object has no valid range
                raise
            return b""
        if _is_whole(response):
            return bytes(response["Body"])
        with self.open(url) as reader:  # too large for one request
            return reader.readall()

    def read_range(self, url: str, start: int, count: int) -> FileRange:
        """Read up to ``count`` bytes of an object in one request.

        A negative ``start`` counts from the end of the object.

        Raises:
            FileNotFoundError: the object does not exist.
            StorageError: the store does not respond, or ignores byte ranges.
        """
        bucket, key = bucket_and_key(url)
        range_header = f"bytes={start}" if start < 0 else f"bytes={start}-{start + count - 1}"
        try:
            response = self.client.call("get", "get_range", url, Bucket=bucket, Key=key, Range=range_header)
        except RefusedError as error:
            if error.status != 416:  # 416: the range starts beyond the end of the object
                raise
            return FileRange(data=b"", num_bytes=int((self.head(url) or {}).get("ContentLength", 0)))
        data = bytes(response["Body"])
        # A response without Content-Range holds the whole object, so the range is cut out here.
        total_size_text = response.get("ContentRange", "").rpartition("/")[2]
        if not total_size_text and len(data) > _MAX_GET_BYTES:
            raise StorageError(
                "the object store ignores byte ranges",
                where=url,
                expected=range_header,
                got=f"all {len(data)} bytes",
                fix="copy the files to a shared file system, and use the copies as the input",
            )
        wanted = (data if total_size_text else data[start:])[:count]
        return FileRange(
            data=wanted, num_bytes=int(total_size_text or len(data)), version=response.get("ETag", "")
        )

    def open(self, url: str, version: str = "") -> S3Reader:
        """Open an object for seekable reading.

        The object must match ``version``, unless that is empty.
        """
        return S3Reader(self.client, url, version)

    # writing

    def write(self, url: str, data: bytes) -> None:
        """Write an object in one request, replacing any existing object."""
        self._put(url, data, uuid.uuid4().hex)

    def create(self, url: str) -> S3Writer:
        """Return a writer for a new object of any size."""
        return S3Writer(self.client, url, self._is_complete, self.write)

    def publish(self, url: str, data: bytes) -> bool:
        """Write an object unless it already exists.

        Returns False if another writer's object is there.
        """
        nonce = uuid.uuid4().hex
        if self.is_exclusive(url):
            return self._put(url, data, nonce, only_new=True)
        if self.head(url) is not None:
            return False
        return self._put_and_read_back(url, data, nonce)

    def _put_and_read_back(self, url: str, data: bytes, nonce: str) -> bool:
        """Write an object, read it back, and return False if another writer has replaced it."""
        for tries in range(1, _MAX_PUTS + 1):
            self._put(url, data, nonce)
            try:
                return self.read(url) == data
            except FileNotFoundError:  # rclone deletes the old object before it stores another writer's
                self.client.sleep(random.uniform(0.5, 1) * _SECONDS_TO_SETTLE * tries)
        raise StorageError(
            "an object disappears each time it is written",
            where=url,
            expected="the object that was written, or another writer's",
            got=f"no object after each of {_MAX_PUTS} writes",
            fix="find out which program removes objects there, and run the command again",
        )

    def is_exclusive(self, url: str) -> bool:
        """Return whether the store lets exactly one of several racing writers win.

        The store is probed once per process and bucket.
        """
        bucket, _ = bucket_and_key(url)
        with self._lock:
            if bucket not in self._exclusive:
                self._exclusive[bucket] = self._probe(url.rpartition("/")[0])
            return self._exclusive[bucket]

    def _probe(self, folder_url: str) -> bool:
        """Return whether the store refuses a second conditional PUT of the same object."""
        url = f"{folder_url}/.probe-{uuid.uuid4().hex}"
        try:
            took_first = self._put(url, b"first", uuid.uuid4().hex, only_new=True)
            return took_first and not self._put(url, b"second", uuid.uuid4().hex, only_new=True)
        except RefusedError as error:
            if error.status not in _UNSUPPORTED_STATUSES:
                raise
            return False
        finally:
            self.remove(url)

    def _put(self, url: str, data: bytes, nonce: str, *, only_new: bool = False) -> bool:
        """Write an object with a PUT request.

        Returns False if ``only_new`` is set and another writer's object exists.
        """
        bucket, key = bucket_and_key(url)
        metadata = {NONCE: nonce, SHA256: hashlib.sha256(data).hexdigest()}
        arguments: dict[str, Any] = {"Body": data, "ContentMD5": md5_of(data), "Metadata": metadata}

        # The client calls this after a lost response. A result of None makes it repeat the PUT.
        def settle() -> bool | None:
            is_own = self._is_own_object(url, data, nonce)
            return is_own if only_new else is_own or None  # an overwrite is retried until it succeeds

        if only_new:
            arguments["IfNoneMatch"] = "*"
        try:
            response = self.client.call(
                "put", "put_object", url, settle=settle, Bucket=bucket, Key=key, **arguments
            )
        except RefusedError as error:
            if not only_new or error.status != 412:
                raise
            return bool(self._is_own_object(url, data, nonce))
        return response if isinstance(response, bool) else True

    def _is_own_object(self, url: str, data: bytes, nonce: str) -> bool | None:
        """Return whether this writer wrote the stored object, or None if there is no object."""
        head = self.head(url)
        if head is None:
            return None
        stored = head.get("Metadata", {}).get(NONCE)
        if stored is not None:
            return bool(stored == nonce)
        try:
            return self.read(url) == data
        except FileNotFoundError:
            return None

    def _is_complete(self, url: str, nonce: str, num_bytes: int) -> bool:
        """Return whether the object exists, has ``num_bytes`` bytes and has no other writer's nonce."""
        head = self.head(url)
        if head is None or head["ContentLength"] != num_bytes:
            return False
        return bool(head.get("Metadata", {}).get(NONCE, nonce) == nonce)

    def remove(self, url: str) -> None:
        """Remove an object if it exists."""
        bucket, key = bucket_and_key(url)
        with contextlib.suppress(FileNotFoundError):
            self.client.call("delete", "delete_object", url, Bucket=bucket, Key=key)

    # listing

    def names(self, url: str) -> list[str]:
        """Return the sorted names of the objects and folders directly below a URL."""
        prefix = f"{bucket_and_key(url)[1]}/".lstrip("/")
        names: set[str] = set()
        for page in self._pages(f"{url}/", {"Delimiter": "/"}):
            keys = [item["Key"] for item in page.get("Contents", [])]
            keys += [item["Prefix"] for item in page.get("CommonPrefixes", [])]
            names |= {key.removeprefix(prefix).rstrip("/") for key in keys}
        return sorted(name for name in names if name)

    def find(self, url: str) -> list[FileInfo]:
        """Return the objects that a folder URL, a glob or an object URL names, in no particular order."""
        if "*" in url:
            return self._glob(url)
        infos = list(self._list_files(f"{url}/"))
        if not infos and bucket_and_key(url)[1]:
            # Nothing is below the URL, so it may name a single object.
            head = self.head(url)
            if head is not None:
                return [_file_info(url, head)]
        return infos

    def _glob(self, url: str) -> list[FileInfo]:
        protocol, _, path = url.partition("://")
        pattern = re.compile(glob_translate(path))

        def matches(candidate: str) -> bool:  # the glob may match the object or any folder above it
            parts = candidate.partition("://")[2].split("/")
            return any(pattern.match("/".join(parts[:end])) for end in range(1, len(parts) + 1))

        # List only the keys that start with the text before the first wildcard.
        base = re.split(r"[*?\[]", path, maxsplit=1)[0]
        return [info for info in self._list_files(f"{protocol}://{base}") if matches(info.url)]

    def _list_files(self, prefix_url: str) -> Iterator[FileInfo]:
        protocol = prefix_url.partition("://")[0]
        bucket, _ = bucket_and_key(prefix_url)
        for page in self._pages(prefix_url, {}):
            for item in page.get("Contents", []):
                if not item["Key"].endswith("/"):  # some stores keep folders as objects
                    url = f"{protocol}://{bucket}/{item['Key']}"
                    yield _file_info(url, item)

    def _pages(self, prefix_url: str, extra_arguments: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
        bucket, prefix = bucket_and_key(prefix_url)
        arguments = {"Bucket": bucket, "Prefix": prefix, **extra_arguments}
        while True:
            page = self.client.call("list", "list_objects_v2", prefix_url, **arguments)
            yield page
            if not page.get("IsTruncated"):
                return
            arguments["ContinuationToken"] = page["NextContinuationToken"]

    # unfinished uploads

    def uploads(self, url: str) -> list[Upload]:
        """Return the unfinished multipart uploads below a URL.

        The list is empty if the store cannot list uploads.
        """
        protocol = url.partition("://")[0]
        bucket, prefix = bucket_and_key(f"{url}/")
        arguments: dict[str, Any] = {"Bucket": bucket, "Prefix": prefix}
        uploads: list[Upload] = []
        while True:
            try:
                page = self.client.call("list", "list_multipart_uploads", url, **arguments)
            except FileNotFoundError:  # rclone's response if there are none
                return uploads
            except RefusedError as error:
                if error.status not in _UNSUPPORTED_STATUSES:
                    raise
                return uploads
            uploads += [
                Upload(
                    url=f"{protocol}://{bucket}/{item['Key']}",
                    upload_id=item["UploadId"],
                    # SeaweedFS 4.18 gives no time. Such an upload counts as new, so that gc spares it.
                    started=item["Initiated"].timestamp() if "Initiated" in item else time.time(),
                )
                for item in page.get("Uploads", [])
                if item["Key"].startswith(prefix)
            ]
            if not page.get("IsTruncated"):
                return uploads
            arguments |= {"KeyMarker": page["NextKeyMarker"], "UploadIdMarker": page["NextUploadIdMarker"]}

    def abort(self, upload: Upload) -> None:
        """Abort a multipart upload, if it still exists."""
        bucket, key = bucket_and_key(upload.url)
        arguments: dict[str, Any] = {"Bucket": bucket, "Key": key, "UploadId": upload.upload_id}
        with contextlib.suppress(FileNotFoundError):
            self.client.call("delete", "abort_multipart_upload", upload.url, **arguments)


def _file_info(url: str, response: Mapping[str, Any]) -> FileInfo:
    state = state_of(response)
    return FileInfo(url=url, num_bytes=state.num_bytes, version=state.version)


def _is_whole(response: Mapping[str, Any]) -> bool:
    """Return whether a GET response holds the whole object."""
    total = response.get("ContentRange", "").rpartition("/")[2]
    return not total or int(total) == len(response["Body"])


def _checksum_mismatch(response: Mapping[str, Any]) -> str:
    """Describe the checksum mismatch in a GET response, or return "" if there is none.

    A response with only a part of the object is not checked. One matching checksum is enough. Encrypting
    stores have ETags that are not MD5, and stores without transactions (``rclone serve s3``) may keep one
    writer's bytes with another writer's metadata.
    """
    data = response["Body"]
    if not _is_whole(response):
        return ""
    digests = {}  # stored checksum -> computed checksum
    is_encrypted = "kms" in response.get("ServerSideEncryption", "") or "SSECustomerAlgorithm" in response
    if not is_encrypted:
        etag = response.get("ETag", "")
        if re.fullmatch(r'"?[0-9a-f]{32}"?', etag):  # looks like an MD5
            digests[etag.strip('"')] = hashlib.md5(data, usedforsecurity=False).hexdigest()
    if stored := response.get("Metadata", {}).get(SHA256):
        digests[stored] = hashlib.sha256(data).hexdigest()
    if not digests or any(expected == got for expected, got in digests.items()):
        return ""
    return f"{len(data)} bytes with checksums {', '.join(digests.values())} instead of {', '.join(digests)}"


def connect() -> S3Store:
    """Return a new S3 store with its own connections and request counters.

    The endpoint comes from the fsspec and AWS settings.
    """
    return S3Store(Client())

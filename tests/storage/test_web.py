"""Reading files over HTTP: range requests, retries, and outages that must not count as damaged data."""

import errno
import io
import itertools
import random
import socket
from email.utils import formatdate

import pytest
from remote_inputs import archive, lines, table
from stored_attempts import quarantine_reason
from tools.lib.web_mock import Reply, WebMock

from tokenmill import storage
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import read_documents
from tokenmill.errors import InputChangedError, InputError, NetworkError, StorageError
from tokenmill.run_folder.evidence.failures import error_class
from tokenmill.run_folder.jobs.job import Piece, Resources
from tokenmill.storage import web as web_module

DATA = random.Random(0).randbytes(3_000_000)
MAKERS = {
    "a.warc.gz": archive,
    "a.jsonl": lines,
    "a.parquet": table,
    "a.arrow": lambda numbers: table(numbers, "arrow"),
}


def serve(web, name, data):
    (web.root / name).write_bytes(data)
    return f"{web.url}/{name}"


def pieces_of(url, num_bytes, count, version=""):
    borders = [num_bytes * index // count for index in range(count + 1)]
    return [
        Piece(url=url, name="a", file_index=0, start=start, end=end, num_bytes=num_bytes, version=version)
        for start, end in itertools.pairwise(borders)
    ]


@pytest.mark.not_quick
@pytest.mark.parametrize("server", ["plain", "refusing", "cutting", "no ranges", "no lengths"])
def test_random_seeks_and_reads_over_http_return_the_correct_bytes(web, server, monkeypatch):
    monkeypatch.setattr("tokenmill.storage.ranges._MAX_CACHED_BLOCKS", 4)
    web.refused_share = 0.3 * (server == "refusing")
    web.cut_bytes = 50_000 * (server == "cutting")
    web.has_ranges, web.has_lengths = not server.startswith("no "), server != "no lengths"
    url, draw = serve(web, "ä b.bin", DATA), random.Random(1)
    before = storage.requests().get("get", 0)  # those of other tests to S3
    with storage.open_input(url, span=(500_000, 900_000)) as file:
        for _ in range(12):
            start, count = draw.randrange(len(DATA) + 200_000), draw.choice([1, 5000, 200_000])
            file.seek(start)
            assert file.read(count) == DATA[start : start + count]
        assert file.seek(0, io.SEEK_END) == len(DATA)
    assert storage.read_bytes(url) == DATA
    assert storage.read_range(url, -5, 5).data == DATA[-5:]
    assert storage.read_bytes(serve(web, "empty", b"")) == b""
    assert storage.requests()["get"] - before == len(web.requests)


def test_interrupted_download_resumes_at_the_last_offset(web, waits):
    web.cut_bytes, firsts = 1_000_000, []
    web.fault = lambda path, first: firsts.append(first)
    assert storage.read_bytes(serve(web, "a", DATA)) == DATA
    assert (firsts, waits) == ([0, 1_000_000, 2_000_000], [])


@pytest.mark.parametrize(
    ("status", "headers", "least", "most"),
    [
        (503, {}, 1, 1.5),
        (503, {"Retry-After": "120"}, 120, 121),
        (429, {"RateLimit": '"resolvers";r=0;t=280'}, 280, 281),
        (502, {"RateLimit": '"resolvers";r=17;t=280'}, 1, 1.5),
        (429, {"Retry-After": formatdate(1, usegmt=True)}, 1, 1.5),
    ],
)
def test_http_retry_waits_as_long_as_the_server_asks(web, waits, status, headers, least, most):
    replies = [Reply(status, headers)]
    web.fault = lambda path, first: replies.pop() if replies else None
    assert storage.read_bytes(serve(web, "a", b"abc")) == b"abc"
    [seconds] = waits
    assert least <= seconds <= most


def test_refused_connection_is_retried_for_less_time_than_503_response(web, waits):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(NetworkError, match=r"(?s)refused.*resume.*tokenmill fetch"):
            storage.read_bytes(f"http://127.0.0.1:{unused.getsockname()[1]}/a")
    assert 25 < sum(waits) < 60
    waits.clear()
    web.refused_share = 1
    with pytest.raises(NetworkError, match="503"):
        storage.read_bytes(serve(web, "a", b"abc"))
    assert 300 < sum(waits) < 420


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["a.warc.gz", "a.jsonl", "a.parquet"])
def test_reading_part_of_remote_file_needs_few_requests_and_little_extra_data(web, name):
    data = MAKERS[name](range(4000))
    url = serve(web, name, data)
    [info] = storage.list_files(url)
    found = []
    for piece in pieces_of(url, len(data), 3, info.version):
        web.requests.clear()
        found += [document.id for document in read_documents([piece])]
        assert len(web.requests) <= 5
        assert sum(request.num_bytes for request in web.requests) < len(data) / 3 + 900_000
    assert found == [str(number) for number in range(4000)]


@pytest.mark.parametrize("name", MAKERS)
@pytest.mark.parametrize("factor", [0.3, 3])
def test_wrong_size_estimate_of_remote_file_neither_loses_nor_repeats_documents(web, name, factor):
    data = MAKERS[name](range(100))
    pieces = pieces_of(serve(web, name, data), int(factor * len(data)), 5, "until 9999999999")
    account = Account()
    assert [int(each.id) for each in read_documents(pieces, account=account)] == list(range(100))
    assert (account.num_bytes, account.broken, account.lost_files) == (len(data), {}, {})


@pytest.mark.not_quick
@pytest.mark.parametrize("name", MAKERS)
def test_http_outage_raises_network_error_and_is_not_counted_as_damaged_data(web, name):
    data = MAKERS[name](range(400))
    url, web.cut_bytes = serve(web, name, data), 70_000
    for limit in (0, 100_000, len(data) - 70_000):
        web.fault = lambda path, first, limit=limit: Reply(502) if limit <= first <= limit + 70_000 else None
        account = Account()
        with pytest.raises(NetworkError) as caught:
            list(read_documents(pieces_of(url, len(data), 1), account=account))
        assert (account.broken, account.lost_bytes, error_class(caught.value)) == ({}, 0, "network")


@pytest.mark.parametrize("url", ["memory://failing/a.parquet", "a.parquet"])
def test_file_system_io_error_is_raised_and_not_counted_as_damaged_data(url, monkeypatch, tmp_path):
    class Failing(io.BytesIO):
        def read(self, size=-1):
            if 60_000 < self.tell() < 140_000:
                raise OSError(errno.EIO, "the server is gone")
            return super().read(size)

    data, account = table(range(400)), Account()
    monkeypatch.setattr("fsspec.implementations.memory.MemoryFileSystem.open", lambda *_: Failing(data))
    monkeypatch.setattr("tokenmill.storage.lookup.open_file", lambda *_: Failing(data))
    with pytest.raises(NetworkError if "://" in url else OSError, match="the server is gone"):
        list(read_documents(pieces_of(url, len(data), 1), account=account))
    assert account.broken == {}


def test_network_errors_quarantine_a_shard_only_after_max_lost_attempts():
    records = [
        {"attempt": number, "outcome": "error", "class": "network", "error": "NetworkError: 503"}
        for number in range(Resources().max_lost)
    ]
    assert quarantine_reason(records[:-1], Resources()) == ""
    assert quarantine_reason(records, Resources()) == "NetworkError: 503"


def test_remote_file_that_changed_since_listing_or_opening_raises_error(web):
    url = serve(web, "a", DATA)
    [info] = storage.list_files(url)
    with storage.open_input(url) as file:
        file.read(1)
        serve(web, "a", DATA + b"more")
        file.seek(2_500_000)
        with pytest.raises(StorageError, match="changed while it was being read"):
            file.read(1)
    for version in (info.version, "until 1000", f"{len(DATA) + 4} another-tag"):
        with storage.open_input(url, version=version) as file, pytest.raises(InputChangedError):
            file.read(1)


def test_read_at_large_offset_is_refused_if_server_lacks_range_requests(web, monkeypatch):
    monkeypatch.setattr(web_module, "_MAX_SKIPPED_BYTES", 1_000_000)
    web.has_ranges = False
    url = serve(web, "a", DATA)
    assert storage.read_bytes(url) == DATA
    with pytest.raises(InputError, match=r"(?s)does not support range requests.*tokenmill fetch"):
        storage.read_range(url, 2_000_000, 10)


def test_missing_forbidden_or_badly_redirected_url_raises_input_error(web):
    assert storage.list_files(f"{web.url}/none") == []
    assert not storage.exists(f"{web.url}/none")
    with pytest.raises(InputError, match="not found"):
        storage.read_bytes(f"{web.url}/none")
    with pytest.raises(InputError, match=r"NAME\.paths"):
        storage.list_files(f"{web.url}/*.jsonl")
    for reply, words in (
        (Reply(403), "refused a request"),
        (Reply(302, {"Location": "/a"}), "too many times"),
        (Reply(302, {"Location": f"file://{web.root}/a"}), "the URL is not valid"),
    ):
        web.fault = lambda path, first, reply=reply: reply
        with pytest.raises(InputError, match=words):
            storage.read_bytes(f"{web.url}/a")


def test_hub_token_is_not_sent_to_cdn_and_expired_redirect_is_renewed(hub, tmp_path, monkeypatch):
    hub.token = "hf_made_up"
    monkeypatch.setenv("HF_TOKEN", hub.token)
    hub.commit("datasets/team/web", {"a": b""})
    seen = []

    class Cdn(WebMock):
        def route(self, target, headers):
            seen.append(headers.get("authorization"))
            return Reply(403) if len(seen) == 3 else super().route(target, headers)

    with Cdn(tmp_path) as cdn:
        cdn.cut_bytes = 1_000_000
        hub.fault = lambda path, first: Reply(
            302, {"Location": serve(cdn, "a", DATA) if not seen else f"{cdn.url}/a"}
        )
        assert storage.read_bytes("hf://datasets/team/web/a") == DATA
    assert seen == [None] * 4
    assert len(hub.requests) == 2


def test_hub_redirect_is_reused_for_all_range_requests(hub):
    hub.commit("datasets/team/web", {"a": DATA})
    with storage.open_input("hf://datasets/team/web/a", span=(0, 10)) as file:
        for start in (2_900_000, 0, 1_500_000):
            file.seek(start)
            assert file.read(10) == DATA[start : start + 10]
    statuses = [request.status for request in hub.requests]
    assert statuses[0] == 302
    assert set(statuses[1:]) == {206}


def test_hub_file_served_without_redirect_is_read_with_range_requests(hub, monkeypatch):
    hub.root.mkdir(exist_ok=True)
    serve(hub, "a", DATA)
    monkeypatch.setattr(hub, "route", lambda target, headers: WebMock.route(hub, "/a", headers))
    assert storage.read_range("hf://datasets/team/web/a", 2_000_000, 10).data == DATA[2_000_000:2_000_010]
    statuses = [request.status for request in hub.requests]
    assert statuses[0] == 200
    assert set(statuses[1:]) == {206}


def test_blocked_hub_cdn_fails_quickly_and_error_names_the_host(hub, waits):
    with socket.socket() as blocked:
        blocked.bind(("127.0.0.1", 0))  # nothing listens, so connections are refused
        host = f"127.0.0.1:{blocked.getsockname()[1]}"
        hub.fault = lambda path, first: Reply(302, {"Location": f"http://{host}/a?signature=secret"})
        with pytest.raises(NetworkError, match=rf"allow {host} .*hf\.co") as raised:
            storage.read_bytes("hf://datasets/team/web/a")
    assert "secret" not in str(raised.value)
    assert 30 <= sum(waits) < 90

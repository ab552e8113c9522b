"""Connections are reused within a process, and requests and bodies pass through them unchanged."""

import gzip
import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tokenmill.operations.alerts import webhook
from tokenmill.storage.web import WebStore
from tokenmill.storage.web_client import Access, WebClient

BODY = gzip.compress(b"text " * 100)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def do_GET(self):
        self.server.ports.append(self.client_address[1])
        self.server.logins.append(self.headers["Authorization"])
        if len(self.server.ports) == self.server.dropped_request:
            self.close_connection = True
            return
        first, last = map(int, self.headers.get("Range", f"bytes=0-{len(BODY) - 1}")[6:].split("-"))
        self.send_response(206)
        self.send_header("Content-Range", f"bytes {first}-{last}/{len(BODY)}")
        self.send_header("Content-Length", str(last + 1 - first))
        self.send_header("Content-Encoding", "gzip")
        self.end_headers()
        self.wfile.write(BODY[first : last + 1])

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.ports, server.logins, server.dropped_request = [], [], 0
        server.url = f"http://127.0.0.1:{server.server_port}/a.gz"
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


def test_ranges_share_one_connection_and_are_not_decompressed(server):
    file = WebStore(WebClient()).file(server.url)
    assert file.state().num_bytes == len(BODY)
    parts = [b"".join(file.blocks(start, end, lambda _: None)) for start, end in [(0, 9), (9, len(BODY))]]
    assert b"".join(parts) == BODY
    assert server.ports == [server.ports[0]] * 3


def test_process_with_another_id_opens_its_own_connection(server, monkeypatch):
    WebClient().read(server.url, Access(), "a")
    monkeypatch.setattr(os, "getpid", lambda: -1)
    WebClient().read(server.url, Access(), "a")
    assert len(set(server.ports)) == 2


def test_idle_connection_that_the_server_ends_costs_no_retry(server):
    server.dropped_request = 2
    client = WebClient(sleep=pytest.fail)
    assert [client.read(server.url, Access(), "a")[0] for _ in range(2)] == [BODY] * 2
    assert len(server.ports) == 3


def test_webhook_keeps_no_connection_between_messages(server):
    for _ in range(2):
        webhook.post(webhook.parse_url(server.url), b"{}", 60)
    assert len(set(server.ports)) == 2


def test_netrc_neither_replaces_nor_adds_a_login(server, tmp_path, monkeypatch):
    (tmp_path / ".netrc").write_text("default login me password sesame")
    monkeypatch.setenv("HOME", str(tmp_path))
    WebClient().read(server.url, Access(headers=lambda _: {"Authorization": "Bearer key"}), "a")
    WebClient().read(server.url, Access(), "a")
    assert server.logins == ["Bearer key", None]

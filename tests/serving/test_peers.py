"""The local servers tell their owner's connections from those of other accounts."""

import os
import socket
from unittest import mock

import httpx
import pytest
from small_service import make_service
from tools.lib.served_app import served_app

from tokenmill.cli import serve
from tokenmill.cli.dashboard import access
from tokenmill.cli.dashboard.app import make_app as make_ui
from tokenmill.errors import ConfigError
from tokenmill.serving import peers
from tokenmill.serving.app import check_address, make_app

pytestmark = pytest.mark.skipif(not peers.can_identify_peers(), reason="only Linux lists sockets' owners")


@pytest.mark.parametrize(
    ("host", "target"), [("127.0.0.1", "127.0.0.1"), ("127.0.0.1", "::ffff:127.0.0.1"), ("::1", "::1")]
)
def test_peer_of_a_loopback_connection_is_known_until_it_closes(host, target):
    try:
        with serve._listen(host, 0) as listener:
            client = socket.create_connection((target, listener.getsockname()[1]))
            connection, _ = listener.accept()
    except (OSError, ConfigError):
        if ":" not in target:
            raise
        pytest.skip("this machine has no IPv6")
    with connection:
        addresses = connection.getpeername()[:2], connection.getsockname()[:2]
        with client:
            assert peers.find_peer_uid(*addresses) == os.geteuid()
        assert peers.find_peer_uid(*addresses) is None


def test_server_without_a_key_answers_only_its_owner(monkeypatch):
    with served_app(make_app(make_service())) as url:
        assert httpx.get(f"{url}/v1/models", trust_env=False).status_code == 200
        monkeypatch.setattr(os, "geteuid", lambda: 54321)
        refusal = httpx.get(f"{url}/v1/models", trust_env=False)
    assert refusal.status_code == 403
    assert "--api-key-file" in refusal.text


def test_serve_takes_no_client_address_from_a_header():
    service = make_service()
    with serve._listen("127.0.0.1", 0) as listener, mock.patch("uvicorn.Server.run", autospec=True) as run:
        serve._run(service, make_app(service), listener, "critical")
    service.close()
    assert not run.call_args.args[0].config.proxy_headers


def test_server_needs_a_key_where_accounts_cannot_be_told_apart(monkeypatch):
    monkeypatch.setattr(peers, "IPV4_SOCKET_TABLE", "/missing")
    check_address("127.0.0.1", "key")
    with pytest.raises(ConfigError, match="--api-key-file"):
        check_address("127.0.0.1", "")


def test_ui_cookie_is_useless_to_another_account(tmp_path, monkeypatch):
    with served_app(make_ui([str(tmp_path)], "sesame")) as url, httpx.Client(trust_env=False) as client:
        assert client.get(url, params={"token": "sesame"}).status_code == 200
        assert "sesame" not in client.cookies.values()
        assert client.get(url).status_code == 200
        monkeypatch.setattr(access, "find_peer_uid", lambda *_: 54321)
        assert client.get(url).status_code == 401

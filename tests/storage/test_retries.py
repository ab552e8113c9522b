"""All HTTP clients interpret Retry-After in the same way, and each has its own backoff times."""

import contextlib
import itertools
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest

from tokenmill.errors import EndpointError, NetworkError
from tokenmill.executors.sites.site import Mail
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint import Clock, Endpoint
from tokenmill.operations import notify
from tokenmill.operations.alerts.outbox import Outbox
from tokenmill.run_folder.files.events import Event
from tokenmill.run_folder.secrets import Redactor
from tokenmill.storage import retries
from tokenmill.storage.client import Client
from tokenmill.storage.retries import Backoff, read_retry_after
from tokenmill.storage.web_client import Access, WebClient

DATE = "Sun, 06 Nov 1994 08:49:37 GMT"  # the example of RFC 9110, 5.6.7
EVENT = Event(kind="restart", job="train", text="again", key="1")


class Handler(BaseHTTPRequestHandler):
    """Answers 503 with each of ``server.refusals`` as headers, and then 200."""

    def respond(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        refusals = self.server.refusals
        self.send_response_only(503 if refusals else 200)
        for name, value in {
            "Date": DATE,
            "Content-Length": "2",
            **(refusals.pop() if refusals else {}),
        }.items():
            self.send_header(name, value)
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(b"{}")

    do_GET = do_POST = respond  # noqa: N815 - the names are http.server's


@pytest.fixture(scope="module")
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as found, pytest.MonkeyPatch.context() as patch:
        found.url = f"http://127.0.0.1:{found.server_port}"
        patch.setenv("no_proxy", "127.0.0.1")
        patch.setenv("AWS_ENDPOINT_URL", found.url)
        patch.setenv("AWS_ACCESS_KEY_ID", "a")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "b")
        found.s3 = Client()  # it takes long to connect
        thread = threading.Thread(target=found.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield found
        found.shutdown()
        thread.join()


def download(server, sleep):
    WebClient(sleep).read(server.url, Access(), server.url)


def get_object(server, sleep):
    pytest.importorskip("s3fs")
    server.s3.sleep = sleep
    server.s3.call("get", "get_object", "s3://bucket/key", Bucket="bucket", Key="key")


def ask_model(server, sleep):
    with Endpoint(EndpointConfig(base_url=server.url, model="small"), Clock(sleep=sleep)) as endpoint:
        endpoint.answer("request", {})


def send_notice(server, sleep):
    [channel] = notify.channels([server.url], Mail(), str)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(notify, "time", SimpleNamespace(sleep=sleep))
        alert = notify.Alert(run="run", events=[EVENT])
        assert notify.send_one(channel, alert, Redactor(), retries=True) is None


def send_alert(server, sleep):
    """An outbox does not sleep, so it is polled once in each second of its clock."""
    [channel] = notify.channels([server.url], Mail(), str)
    tries = []
    now = 0

    def send(*arguments):
        tries.append(now)
        channel.send(*arguments)

    outbox = Outbox("run", replace(channel, send=send), Redactor(), lambda _: None, lambda: now)
    while not outbox.has_sent(EVENT) and now < 1000:
        outbox.send([EVENT])
        now += 1
    for earlier, later in itertools.pairwise(tries):
        sleep(later - earlier)


# caller: ranges of its pauses if the server asks for none, and the longest wait it grants (None: it gives up)
CALLERS = {
    download: ([(1, 1.5), (1.5, 2.25), (2.25, 3.375)], None),
    get_object: ([(0.05, 0.1), (0.1, 0.2), (0.2, 0.4)], 10),
    ask_model: ([(0.25, 0.5), (0.5, 1), (1, 2)], None),
    send_notice: ([(0.5, 1.5), (2, 6), (7.5, 22.5)], 15),
    send_alert: ([(2, 2), (4, 4), (8, 8)], 600),
}
HUGE = 2**31
RETRY_AFTER = {
    "seconds": ("7", 7),
    "padded": (" 007 ", 7),
    "fraction": ("7.0", 7),
    "date": ("Sun, 06 Nov 1994 08:49:44 GMT", 7),
    "date of RFC 850": ("Sunday, 06-Nov-94 08:49:44 GMT", 7),
    "date of asctime": ("Sun Nov  6 08:49:44 1994", 7),
    "past": ("Sun, 06 Nov 1994 08:49:30 GMT", 0),
    "zero": ("0", 0),
    "negative": ("-7", 0),
    "empty": ("", 0),
    "word": ("soon", 0),
    "nan": ("nan", 0),
    "inf": ("inf", 0),
    "superscript": ("²", 0),
    "impossible year": ("Sun, 06 Nov 99999 08:49:44 GMT", 0),
    "huge": ("9" * 400, HUGE),
    "far date": ("Fri, 31 Dec 9999 23:59:59 GMT", HUGE),
}


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("case", RETRY_AFTER)
def test_every_http_client_interprets_retry_after_header_the_same_way(server, caller, case):
    value, asked = RETRY_AFTER[case]
    [(low, high), *_], granted = CALLERS[caller]
    server.refusals = [{"Retry-After": value}]
    pauses = []
    gives_up = asked == HUGE and granted is None
    error = pytest.raises((NetworkError, EndpointError), match=f"{HUGE} s")
    with error if gives_up else contextlib.nullcontext():
        caller(server, pauses.append)
    shortest = max(low, granted if asked == HUGE and granted else asked)
    assert [shortest <= pause <= shortest + high - low for pause in pauses] == ([] if gives_up else [True])


@pytest.mark.parametrize("caller", CALLERS)
def test_every_http_client_waits_within_its_own_backoff_range(server, caller):
    server.refusals = [{}] * 3
    pauses = []
    caller(server, pauses.append)
    for pause, (low, high) in zip(pauses, CALLERS[caller][0], strict=True):
        assert low <= pause <= high


def test_retry_after_date_uses_local_clock_without_date_header(monkeypatch):
    monkeypatch.setattr(retries, "time", SimpleNamespace(time=lambda: 784_111_777 - 5))  # date -ud DATE +%s
    assert read_retry_after({"retry-after": DATE}) == 5


def test_backoff_jitter_spans_its_range_even_after_very_many_failures():
    backoff = Backoff(first_seconds=1, max_seconds=30, jitter=(0.5, 1.5))
    assert [backoff.pause_seconds(10**6, uniform=position) for position in (0, 1)] == [15, 45]
    assert [backoff.pause_seconds(1, 100, uniform=position) for position in (0, 1)] == [100, 101]

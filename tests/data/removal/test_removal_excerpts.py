"""Finding the log lines that name a removed document."""

import json
from types import SimpleNamespace

import numpy as np
import pytest

from tokenmill.data.removal.excerpts import Traces, describe_traces

FORMS = ["failed on document doc-17 ({}): boom", "[{}]", "<{}>.", "`{}`", "[a]({})", "name={},", "('{}')"]


@pytest.mark.parametrize("name", ["https://a.test/a", "https://a.test/O'Neil_(actor)", "document-00017"])
def test_log_line_naming_a_removed_document_is_purged_whatever_brackets_surround_it(name):
    traces = Traces(describe_traces({}, []) | {"names": [name]})
    for form in FORMS:
        assert traces.purge_log("a.log", form.format(name).encode()) == b"[removed]\n", form
        assert not traces.is_named(form.format(f"{name}2")), form


def test_url_of_a_removed_domain_is_detected_whatever_brackets_surround_it():
    traces = Traces(describe_traces({"domains": ["a.test"]}, []))
    for form in FORMS:
        assert traces.is_named(form.format("https://a.test")), form
        assert not traces.is_named(form.format("https://[::1]")), form


def test_short_id_is_purged_only_where_it_names_a_document():
    hit = SimpleNamespace(id="17", url="", grams=np.zeros(0, np.uint64))
    traces = Traces(describe_traces({}, [hit]))
    for line in ("failed on document 17: boom", "document '17', metadata a", "3 documents up to 17"):
        assert traces.purge_log("a.log", line.encode()) == b"[removed]\n"
    for line in ("shard 17 is done", "failed on document 170: boom", "failed on document 17.txt"):
        assert not traces.is_named(line)
    record = json.dumps({"block": "mine", "name": "17", "detail": "boom"}).encode()
    assert b"17" not in traces.purge_log("a.json", record)

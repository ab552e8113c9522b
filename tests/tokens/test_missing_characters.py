"""A tokenizer must not drop text for which it has no tokens."""

from types import SimpleNamespace

import pytest

from tokenmill.data.batch_encoder import _refuse_dropped_text
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Job
from tokenmill.tokens.missing_characters import measure_dropped_share


def test_text_that_a_tokenizer_would_drop_is_refused():
    tokenizers = pytest.importorskip("tokenizers")
    backend = tokenizers.Tokenizer(tokenizers.models.BPE({"a": 0, "b": 1}, []))
    tokenizer = SimpleNamespace(measure_dropped_share=lambda texts: measure_dropped_share(backend, texts))
    job = Job(name="tokens", entry="a.b")
    _refuse_dropped_text(tokenizer, ["ab\x04"], job)
    with pytest.raises(InputError, match=r"50\.0%"):
        _refuse_dropped_text(tokenizer, ["ab你好"], job)

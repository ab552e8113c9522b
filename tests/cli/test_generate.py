"""Prompt files for ``tokenmill generate``, as users save them."""

import pytest

from tokenmill.cli.generate import _read_prompts
from tokenmill.errors import InputError


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_prompt_file_is_read_in_common_encodings_and_line_endings(encoding, end, tmp_path):
    (tmp_path / "p").write_bytes(end.join(["Grüße", "", '{"prompt": "a\u2028b"}']).encode(encoding))
    assert _read_prompts(str(tmp_path / "p")) == ["Grüße", "a\u2028b"]


@pytest.mark.parametrize(
    ("data", "message"),
    [(b'a\n\n{"prompt": 5}', "p:3"), (b"Gr\xfc\xdfe", "as UTF-8"), (None, "No such file")],
)
def test_missing_or_invalid_prompt_file_is_rejected(data, message, tmp_path):
    if data:
        (tmp_path / "p").write_bytes(data)
    with pytest.raises(InputError, match=message):
        _read_prompts(str(tmp_path / "p"))

"""One served model is not scored under several names."""

from pathlib import Path

import pytest
from served import Handler, serving

import tokenmill
from tokenmill.errors import ConfigError


def test_two_names_are_refused_if_the_server_has_one_model(tmp_path, monkeypatch):
    monkeypatch.setattr(Handler, "do_GET", lambda handler: handler.answer(200, {"data": [{"id": "mine"}]}))
    monkeypatch.chdir(tmp_path)
    Path("quiz.csv").write_text("question,answer\nOne?,yes\n")
    with serving() as server, pytest.raises(ConfigError, match="only one"):
        tokenmill.evaluate(["base", "mine"], tasks="quiz.csv", endpoint=server.url, executor="local")

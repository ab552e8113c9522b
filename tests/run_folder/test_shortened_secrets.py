"""A text that is shortened for a message shows no part of a secret, wherever the cut falls."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from tokenmill.api import changes
from tokenmill.config.values import Place, wrong_value
from tokenmill.data import guard
from tokenmill.data.document import Document
from tokenmill.doctor.submission import judge_trial
from tokenmill.operations.watch import last_line
from tokenmill.run_folder.job_records import JobRecords
from tokenmill.run_folder.secrets import Redactor
from tokenmill.run_folder.secrets.streams import clean_text, filtered_streams, hide_in_streams

SECRET = "zq" * 20
REDACT = Redactor([SECRET]).text


def write_log(text):
    path = Path("submissions/first/0.out").absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return str(path)


def describe_document_error(text):
    work = ("block", Document(id="a", text="A text."), 0, 0, True)
    return guard._describe_error(work, ValueError(text), SimpleNamespace(redact=REDACT)).detail


def read_launch_output(text):
    write_log(text)
    return JobRecords(str(Path.cwd())).output_tail("first")


def describe_tool_error(text):
    diagnosis = pytest.importorskip("tokenmill.alignment.reinforcement.diagnosis")
    episode = SimpleNamespace(failure={"what": "search failed", "got": text})
    sample = SimpleNamespace(episode=episode, problems=[], is_finished=True)
    return diagnosis._describe_outcome(sample, 0.0, {})


@pytest.mark.parametrize(
    "shorten",
    [
        pytest.param(describe_document_error, id="document error"),
        pytest.param(read_launch_output, id="launch output"),
        pytest.param(changes.shorten, id="changed option"),
        pytest.param(lambda text: last_line(write_log(text)), id="log line"),
        pytest.param(lambda text: judge_trial(write_log(text))[0].text, id="doctor"),
        pytest.param(describe_tool_error, id="tool error", marks=pytest.mark.not_quick),
        pytest.param(lambda text: str(wrong_value(text, "a number", Place(source="a"))), id="wrong value"),
    ],
)
def test_shortened_text_shows_no_part_of_a_secret(shorten, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with filtered_streams():
        hide_in_streams(REDACT)
        paddings = ["x " * num_words for num_words in range(0, 250, 10)]
        shown = [clean_text(shorten(f"{padding}{SECRET} {padding}")) for padding in paddings]
    assert "***" in shown[0]
    assert "zq" not in "".join(shown)


@pytest.mark.parametrize("wrap", [str, lambda text: {"key": [text]}], ids=["text", "mapping"])
def test_wrong_value_shows_no_part_of_a_secret_with_spaces(wrap):
    secret = "open the sesame now"
    for num_words in range(40, 65):
        error = wrong_value(wrap("x " * num_words + secret), "a number", Place(source="a"))
        assert "open" not in Redactor([secret]).text(str(error))


def test_wrong_value_gives_the_length_of_a_long_text():
    assert wrong_value("x" * 130, "a number", Place(source="a")).got == "a value of 130 characters (str)"

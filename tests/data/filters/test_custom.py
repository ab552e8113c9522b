"""Custom blocks: found by their class, checked like built-in ones, named in errors."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.config.values import build, plain
from tokenmill.config.values import build as build_in_worker
from tokenmill.data.document import Document
from tokenmill.data.filters.custom import block_of
from tokenmill.data.pipeline import PipelineConfig
from tokenmill.errors import ConfigError, InputError, TokenmillError

HERE = __name__


@dataclass(frozen=True, kw_only=True)
class Short:
    """Drops texts of few words."""

    min_words: int = 5
    allowed: tuple[str, ...] = ()

    def judge(self, document: Document) -> bool | str | None:
        return document.text in self.allowed or len(document.text.split()) >= self.min_words or "too_short"


@dataclass
class Lines:
    """Makes a document of every line, and numbers them over all documents."""

    separator: str = "\n"
    seen: set[str] = field(default_factory=set, init=False)

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        for document in documents:
            for line in document.text.split(self.separator):
                self.seen.add(line)
                yield replace(document, id=f"{document.id}-{len(self.seen)}", text=line)


@dataclass
class Fails:
    of: str = "judge"

    def judge(self, document: Document) -> Any:
        return document.metadata["missing"]


@dataclass
class FailsLater:
    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        for document in documents:
            yield document
            int(document.text)


@dataclass
class Silent:
    def process(self, documents: Iterator[Document]) -> Any:
        return [None for _ in documents]


@dataclass
class NoMethod:
    def jugde(self, document: Document) -> bool:
        return True


@dataclass
class TwoValues:
    def judge(self, document: Document, other: int) -> bool:
        return True


@dataclass
class OfSets:
    words: set[str]

    def judge(self, document: Document) -> bool:
        return True


@dataclass
class OwnKind:
    kind: str = "mine"

    def judge(self, document: Document) -> bool:
        return True


class NoDataclass:
    def judge(self, document: Document) -> bool:
        return True


def judge(document: Document) -> bool:
    return True


def pipeline(*blocks: dict[str, Any]) -> PipelineConfig:
    return build(PipelineConfig, {"blocks": list(blocks)}, "recipe.yaml")


def documents(*texts: str) -> Iterator[Document]:
    return (Document(id=str(index), text=text) for index, text in enumerate(texts))


def test_custom_filter_class_judges_documents_with_its_configured_options() -> None:
    config = pipeline({"kind": f"{HERE}.Short", "min_words": 2, "allowed": ["yes"]})
    block = block_of(config.blocks[0])
    assert [document.text for document in block.run(documents("one", "one two", "yes"))] == ["one two", "yes"]
    assert block.name == f"{HERE}.Short"
    assert block.tally.dropped == {"too_short": 1}


def test_custom_block_config_round_trips_to_the_worker() -> None:
    config = pipeline({"kind": f"{HERE}.Short", "allowed": ["yes"]}, {"kind": f"{HERE}.Lines"})
    values = plain(config)
    assert values["blocks"] == [
        {"kind": f"{HERE}.Short", "min_words": 5, "allowed": ["yes"]},
        {"kind": f"{HERE}.Lines", "separator": "\n"},
    ]
    assert build_in_worker(PipelineConfig, values, "job") == config


def test_custom_block_given_as_an_object_equals_the_same_block_from_a_recipe() -> None:
    assert PipelineConfig(blocks=(Short(min_words=2),)) == pipeline({"kind": f"{HERE}.Short", "min_words": 2})


def test_custom_block_that_is_not_a_dataclass_is_rejected() -> None:
    with pytest.raises(ConfigError, match="NoDataclass is not a dataclass"):
        PipelineConfig(blocks=(NoDataclass(),))


def test_custom_block_process_method_can_split_documents_and_keep_state() -> None:
    block = block_of(Lines())
    assert [document.id for document in block.run(documents("a\nb", "c"))] == ["0-1", "0-2", "1-3"]
    assert (block.tally.documents_in, block.tally.documents_out) == (2, 3)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"kind": "Short"}, r"unknown kind 'Short'[^$]*mine\.rules\.Short"),
        ({"kind": "mine.rules.Short"}, r"no module 'mine'[^$]*PYTHONPATH[^$]*fix: export PYTHONPATH="),
        ({"kind": f"{HERE}.Shrt"}, r"no class 'Shrt'[^$]*did you mean 'Short'"),
        ({"kind": f"{HERE}.judge"}, r"no class 'judge'[^$]*fix: {kind: lambda, function: "),
        ({"kind": "lambda", "function": f"{HERE}.Lines"}, r"no function 'Lines'[^$]*fix: {kind: "),
        ({"kind": f"{HERE}.Short", "min_word": 2}, r"unknown key 'min_word'[^$]*did you mean 'min_words'"),
        (
            {"kind": f"{HERE}.Short", "min_words": "2"},
            r"wrong value for 'min_words'[^$]*blocks\.0\.min_words",
        ),
        ({"kind": f"{HERE}.NoMethod"}, r"has no method `judge`[^$]*got: jugde"),
        ({"kind": f"{HERE}.TwoValues"}, "judge must take one document"),
        ({"kind": f"{HERE}.NoDataclass"}, "is not a dataclass"),
        ({"kind": f"{HERE}.OfSets", "words": ["a"]}, r"'words' has a type that YAML cannot express"),
        ({"kind": f"{HERE}.OwnKind"}, "`kind` is reserved"),
    ],
)
def test_invalid_custom_block_is_rejected_at_config_time(values: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        pipeline(values)


def test_unimportable_custom_block_error_suggests_the_pythonpath_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "my_own").mkdir()
    (tmp_path / "my_own" / "rules.py").write_text("")
    monkeypatch.chdir(tmp_path / "my_own")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    with pytest.raises(ConfigError) as caught:
        pipeline({"kind": "my_own.rules.Short"})
    assert (caught.value.got, caught.value.fix) == ("PYTHONPATH is not set", f"export PYTHONPATH={tmp_path}")


def test_custom_block_import_error_names_the_syntax_error_or_missing_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "my_broken.py").write_text("def judge(:")
    (tmp_path / "my_needs.py").write_text("import no_such_package")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=r"my_broken cannot be imported[^$]*SyntaxError"):
        pipeline({"kind": "my_broken.Short"})
    with pytest.raises(ConfigError, match=r"imports 'no_such_package'[^$]*pip install no_such_package"):
        pipeline({"kind": "my_needs.Short"})


@pytest.mark.parametrize(("own", "name"), [(Fails(), "KeyError"), (FailsLater(), "ValueError")])
def test_exception_in_a_custom_block_names_its_class_source_line_and_document(own: Any, name: str) -> None:
    with pytest.raises(TokenmillError, match=rf"{HERE}\.{type(own).__name__} raised {name}") as caught:
        list(block_of(own).run(documents("1", "b")))
    assert "test_custom.py line " in caught.value.where
    assert caught.value.where.endswith("document 0" if name == "KeyError" else "document 1")


def test_custom_block_that_yields_a_non_document_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"not a document[^$]*got: None \(NoneType\)"):
        list(block_of(Silent()).run(documents("a")))


def test_custom_block_passes_through_exceptions_of_earlier_blocks_unchanged() -> None:
    def broken() -> Iterator[Document]:
        yield Document(id="a", text="a")
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        list(block_of(Lines()).run(broken()))


def test_error_fix_gets_the_index_of_the_failing_block_filled_in() -> None:
    def failing() -> Iterator[Document]:
        raise InputError("no list", fix="--set jobs.JOB.config.blocks.N.list_path=FILE")
        yield

    block = block_of(Short())
    block.position = 3
    with pytest.raises(InputError, match=r"fix: --set jobs\.JOB\.config\.blocks\.3\.list_path=FILE"):
        list(block.run(failing()))


@pytest.mark.not_quick
def test_error_fix_gets_the_name_of_the_failing_job_filled_in(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"content": "a"}\n')
    (tmp_path / "r.yaml").write_text(
        f"name: r\ninputs: {{texts: {tmp_path}/a.jsonl}}\njobs:\n  read:\n"
        "    entry: tokenmill.data.pipeline.run\n    inputs: {source: texts}\n"
    )
    run = CliRunner().invoke(
        app, ["run", f"{tmp_path}/r.yaml", "--run-dir", f"{tmp_path}/run", "--executor", "local"]
    )
    assert (
        "--text-column content; for this job alone: --set jobs.read.config.reader.text_key=content; "
        in run.stderr
    )


@dataclass
class Both(Lines):
    def judge(self, document: Document) -> bool:
        return True


def test_custom_block_with_both_judge_and_process_is_refused():
    with pytest.raises(ConfigError, match="Both has both `judge` and `process`"):
        pipeline({"kind": f"{HERE}.Both"})

"""The sampled answers of a row, and the output rows that they become.

    row, answers ──▶ SampledRow ──▶ an output row for each sample
                         └──▶ one document in the output ``samples``, which ``evaluation.selection`` judges

The output ``samples`` keeps all answers of a row in one document, so a job that reads it may be sharded in
any way. That document is the input row, with the metadata key ``tokenmill_samples``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Self

from tokenmill.data.document import Document
from tokenmill.data.row_layout import find_free_name
from tokenmill.data.row_text import add_text_column
from tokenmill.errors import InputError, VersionError
from tokenmill.inference.batch.table import append_column

SAMPLES_PORT = "samples"
_KEY = "tokenmill_samples"
_VERSION = 1


@dataclass(frozen=True, kw_only=True)
class SampledAnswer:
    """One answer to a row's prompt, or the reason why there is none."""

    text: str = ""
    reasoning: str = ""
    finish_reason: str = ""
    num_tokens: int | None = None
    ids: Sequence[int] = ()
    """The generated tokens. Empty for a served model."""
    failure: Mapping[str, str] = field(default_factory=dict)
    """The ``reason`` and the ``error`` of a sample that has failed."""

    def add_to(self, document: Document, column: str) -> Document:
        """Return a copy of a row's document with the columns of this answer added."""
        columns: dict[str, Any] = {
            f"{column}_finish_reason": self.finish_reason,
            f"{column}_num_tokens": self.num_tokens,
        }
        if self.reasoning:
            columns[f"{column}_reasoning"] = self.reasoning
        answered = replace(document, metadata=dict(document.metadata))
        if column == "text":
            if answered.row_layout is not None and answered.row_layout.has_text_cells:
                add_text_column(answered, "text", "model_")  # an answer cannot be divided among several cells
            answered.text = self.text
            answered.annotate({"input_text": document.text, **columns})
        else:
            answered.annotate({column: self.text, **columns})
        return answered


@dataclass(frozen=True, kw_only=True)
class SampledRow:
    """An input row with its prompt and all its answers."""

    document: Document
    prompt: str
    """The filled prompt template. Empty if the row has no prompt."""
    system: str
    chat_template_kwargs: Mapping[str, Any]
    answers: Sequence[SampledAnswer]
    is_table_row: bool
    """Whether the row is of the user's own table, where it keeps its place even without an answer."""
    column_names: Mapping[str, str]
    """The names under which the columns ``answer``, ``sample`` and ``score`` are added."""

    def build_output(self, index: int, scores: Sequence[float | None] = ()) -> Document | None:
        """Return the output row of one sample, or None if the sample has failed and needs no row."""
        answer = self.answers[index]
        if answer.failure and not self.is_table_row:
            return None
        column = self.column_names["answer"]
        document = self.document if answer.failure else answer.add_to(self.document, column)
        if self.is_table_row:
            document = append_column(document, column, "string")
        if len(self.answers) > 1:
            document = self._with_cell(document, "sample", index, "int64")
        if scores:
            document = self._with_cell(document, "score", scores[index], "float64")
        return document

    def _with_cell(self, document: Document, standard_name: str, value: object, column_type: str) -> Document:
        # The names were chosen by the input's first rows. A later row may still have such a column.
        own_columns = document.row_layout.columns if document.row_layout else ()
        name = find_free_name(self.column_names[standard_name], "model_", {*document.metadata, *own_columns})
        document = replace(document, metadata={**document.metadata, name: value})
        return append_column(document, name, column_type) if self.is_table_row else document

    def to_document(self) -> Document:
        """Return the row's document for the output ``samples``."""
        record = {name: value for name, value in vars(self).items() if name != "document"}
        record |= {"version": _VERSION, "answers": list(map(asdict, self.answers))}
        return replace(self.document, metadata={**self.document.metadata, _KEY: record})

    @classmethod
    def from_document(cls, document: Document) -> Self:
        """Read a document of the output ``samples``.

        Raises:
            InputError: the document is from another output.
            VersionError: a later release has written the document.
        """
        metadata = dict(document.metadata)
        if _KEY not in metadata:
            raise InputError(
                "a document has no sampled answers",
                where=f"document {document.id!r}",
                fix=f"read the output {SAMPLES_PORT} of a batch job that has num_samples",
            )
        record = dict(metadata.pop(_KEY))
        version = record.pop("version")
        if version != _VERSION:
            raise VersionError(
                "the samples are in a format that this release cannot read",
                where=f"document {document.id!r}",
                expected=f"version {_VERSION}",
                got=f"version {version}",
                fix="upgrade tokenmill",
            )
        record["answers"] = [SampledAnswer(**answer) for answer in record["answers"]]
        return cls(document=replace(document, metadata=metadata), **record)

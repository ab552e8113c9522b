"""The result of a smoke test, which the tests of recipes and of scripts fill in and the commands print."""

import textwrap
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from tokenmill.errors import JobError


@dataclass(kw_only=True)
class SmokeReport:
    """The findings of one smoke test. Each list holds sentences without a final period."""

    changes: list[str] = field(default_factory=list)
    """The differences between the test and the real run, such as a smaller model."""
    shown: list[str] = field(default_factory=list)
    """The things that worked."""
    not_shown: list[str] = field(default_factory=list)
    """The things that only the cluster can show."""
    warnings: list[str] = field(default_factory=list)
    """Findings that need not be mistakes, and so do not fail the test."""
    problems: list[str] = field(default_factory=list)
    """The mistakes that were found, each with the job's own error. One problem may have several lines."""
    is_complete: bool = True
    """False if a part of the test could not run, or could not be judged. A warning says which."""
    folder: str = ""
    """The scratch folder, if it was kept for its logs."""

    @property
    def has_passed(self) -> bool:
        """Whether the test found no problem."""
        return not self.problems

    def add_incomplete(self, reason: str) -> None:
        """Record why a part of the test could not run, or could not be judged."""
        self.is_complete = False
        self.warnings.append(reason)

    def to_json(self) -> dict[str, Any]:
        """Return the report as plain values, for ``--json``."""
        return {"smoke_test": {"passed": self.has_passed, **asdict(self)}}

    def format_text(self) -> str:
        """Return the report as text. The problems are left to ``raise_problems``."""
        sections = {
            "Changed for the test:": self.changes,
            "Shown:": self.shown,
            "Only the cluster can show:": self.not_shown,
            "Warnings:": self.warnings,
        }
        paragraphs = [_format_section(title, items) for title, items in sections.items() if items]
        if not self.has_passed:
            paragraphs.append("The smoke test failed.")
        elif self.is_complete:
            paragraphs.append("The smoke test passed.")
        else:
            paragraphs.append("The smoke test found no mistake, but is INCOMPLETE: see its warnings.")
        return "\n\n".join(paragraphs)

    def raise_problems(self) -> None:
        """Raise ``JobError`` with all problems, if there are any."""
        if self.has_passed:
            return
        error = JobError("\n".join(self.problems))
        self.note_folder(error)
        raise error

    def note_folder(self, error: Exception) -> None:
        """Add a note to an error that names the scratch folder, if that was kept."""
        if self.folder:
            error.add_note(f"the files and logs of the smoke test are in {self.folder}")


def begin_report(summary: Mapping[str, Any]) -> SmokeReport:
    """Return a report with the result of the real command's dry run, given the summary of its plan."""
    # This machine's disk says nothing about the cluster's.
    stops = [stop for stop in summary["stops"] if stop not in summary["machine_stops"]]
    report = SmokeReport(problems=[f"the real run would stop: {stop}" for stop in stops])
    report.not_shown += summary["unchecked"]
    if report.has_passed:
        report.shown.append("the command passes the checks of a dry run at its real size")
    return report


def _format_section(title: str, items: list[str]) -> str:
    """Return a title and a bulleted list below it."""
    bullets = [f"  - {textwrap.indent(item, '    ').lstrip()}" for item in items]
    return "\n".join([title, *bullets])

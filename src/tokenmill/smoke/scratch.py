"""The scratch folder in which a smoke test keeps its run, so that the real run folder stays as it is."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator

from tokenmill.smoke.report import SmokeReport


@contextlib.contextmanager
def scratch_folder(report: SmokeReport) -> Iterator[str]:
    """Create a temporary folder, and remove it at the end unless its logs explain a failure.

    A folder that is kept is recorded in the report. An exception gets a note that names the folder.
    """
    folder = tempfile.mkdtemp(prefix="tokenmill-smoke-test-")
    try:
        yield folder
    except Exception as error:
        if os.listdir(folder):
            report.folder = folder
            report.note_folder(error)
        raise
    finally:
        if not report.has_passed:
            report.folder = folder
        if not report.folder:
            shutil.rmtree(folder, ignore_errors=True)

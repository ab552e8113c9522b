"""The one reader of ``run.json``, which returns it in today's form whichever release wrote it.

Most code calls ``run_folder.reading.read_run``, which also updates the paths of a run that was moved.
"""

from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.migrations.records import upgrade_run
from tokenmill.run_folder.files.paths import locate_run_file
from tokenmill.storage.names import RUN_JSON


def read_run_file(run_url: str) -> dict[str, Any]:
    """Return the content of a run's ``run.json``, with its paths as they were recorded.

    Raises:
        InputError: the folder is not a run.
    """
    url = locate_run_file(run_url)
    if not storage.exists(url):
        raise InputError(
            "no run was found in this folder",
            where=run_url,
            expected=RUN_JSON,
            fix="check the path, or start a run with tokenmill run RECIPE --run-dir FOLDER; "
            "`tokenmill recipes` lists the recipes",
        )
    return upgrade_run(dict(storage.read_json(url)))

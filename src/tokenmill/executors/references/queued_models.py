"""Check that a local model was not replaced while its job waited in the queue.

Jobs that read a model or an adapter call ``refuse_replaced_models`` when they start.
"""

import shlex

from tokenmill.errors import IdentityError
from tokenmill.executors.references.model_digests import ModelDigests
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.files.places import replace_paths
from tokenmill.run_folder.graph import MODEL_PREFIX, content_key
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import read_run


def refuse_replaced_models(task: Task) -> None:
    """Raise IdentityError if a job's local model or adapter differs from the one that its run recorded.

    The job's identity is based on the recorded files. Results from other files would therefore be mistaken
    for results of the recorded model.
    """
    folder = JobFolder(task.job_url)
    if not folder.run_url or not is_run(folder.run_url):
        return
    record = read_run(folder.run_url)
    # The digest of each input when the run was created, or after the latest edit that the run recorded.
    recorded = record.get("first_contents", {}) | record.get("recipe", {}).get("edits", {})
    digests = ModelDigests(folder.run_url, record.get("file_stamps", {}))
    for name, source in folder.sources.items():
        paths = tuple(path for part in (source, *source.parts) for path in part.paths)
        original_paths = replace_paths(paths, record.get("first_paths", {}))
        label = recorded.get(content_key(original_paths), "")
        expected = label.partition(" ")[0]  # without a listing's digest
        if name not in (*MODEL_INPUTS, "adapter") or not expected.startswith(MODEL_PREFIX):
            continue
        # Missing files have an empty digest. The code that reads them reports that error.
        current = digests.digest(digests.list_files(paths, has_weights=True))
        if current not in ("", expected):
            raise IdentityError(
                "the model was replaced after the job was submitted",
                where=", ".join(paths),
                expected="the files that the command was given",
                fix="to use the current files, run the same command again; or restore the earlier files, "
                f"and then: tokenmill resume {shlex.quote(folder.run_url)}",
            )

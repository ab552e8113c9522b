"""Find the outputs that hold a recipe's final documents.

In this recipe the result is ``dedup.documents``, since no later job writes documents::

    extract ─▶ filter ─▶ dedup ─▶ tokens ─▶ train

Commands use this to know which documents the user means, for example for ``--output``.
"""

from collections.abc import Callable, Mapping, Sequence

from tokenmill.run_folder.jobs.job import Job


def find_documents_port(job: Job) -> str:
    """Return the name of the output port to which a job would write the documents that it keeps."""
    return _read_writer_option(job, "port") or "documents"


def name_rejected_output(job: Job) -> str:
    """Return ``job.port`` for the output with the documents that a job rejects."""
    return f"{job.name}.{_read_writer_option(job, 'rejected_port')}"


def _read_writer_option(job: Job, name: str) -> str:
    writer = job.config.get("writer")
    value = writer.get(name) if isinstance(writer, Mapping) else None
    return value if isinstance(value, str) else ""


def declares_documents(job: Job) -> bool:
    """Return whether a job will write documents, by the ports that its entry has declared."""
    contents = job.kind.contents
    if not contents:  # a custom entry need not declare its ports, and a stored job may have none
        return "writer" in job.config and job.config.get("format") != "openai"
    content = contents.get(find_documents_port(job))
    return content == "documents" or (content == "unknown" and "writer" in job.config)


def find_document_ends(
    jobs: Sequence[Job], writes_documents: Callable[[Job], bool] = declares_documents
) -> list[str]:
    """Return ``job.port`` for each output of documents that no later job turns into other documents.

    Args:
        jobs: all jobs of a recipe, in topological order.
        writes_documents: returns whether a job has documents in the port of ``find_documents_port``.
    """
    ends: list[str] = []
    superseded: set[str] = set()
    rejected = {name_rejected_output(job) for job in jobs}
    # Walk backwards. A job is superseded if a later job that writes documents depends on its output.
    for job in reversed(jobs):
        if job.name not in superseded:
            if not writes_documents(job):
                continue
            ends.insert(0, f"{job.name}.{find_documents_port(job)}")
        # A job that works on rejected documents does not replace those that were kept.
        sources = [source for source in job.inputs.values() if source not in rejected]
        superseded.update(source.partition(".")[0] for source in sources)
    return ends

"""Report the links of a local input whose targets are missing, as after a share was unmounted.

A listing holds only files, so a target that returns counts as a new file of the input. The links are
therefore searched separately, by the shard that has the start of the input.
"""

import os
from collections.abc import Iterator
from dataclasses import replace

from tokenmill import storage
from tokenmill.data.formats.account import Account
from tokenmill.errors import InputError
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import open_job_folder
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.run_folder.listing.options import split_options
from tokenmill.storage.paths import find_broken_links


def count_broken_links(task: Task, account: Account) -> None:
    """Record the broken links of the inputs that ``account`` has read as skipped files.

    Raises:
        InputError: a file of a dataset is a broken link, and the job tolerates no lost files.
    """
    files = account.files
    for name, pieces in task.shard.inputs.items():
        first = next((piece for piece in pieces if piece.file_index == 0 and piece.start == 0), None)
        if task.rank or first is None or not (first.url in files.begun or first.url in files.skipped):
            continue
        folder = open_job_folder(task)
        source = folder.sources.get(name) if is_job(folder.url) else None
        if source is None:
            continue
        for link in _list_links(source):
            found = find_type(link)
            if found.group == "media":
                continue
            detail = f"(its target {os.readlink(link)} is missing)"
            is_data = bool(found.format) and found.group != "description"
            if is_data and not files.survey.is_documents and not task.job.tolerance.lost_files:
                raise InputError(
                    "a file of the input is a broken link",
                    where=f"{link} {detail}",
                    fix="restore its target, or continue without it: "
                    f"--set jobs.{task.job.name}.tolerance.lost_files=true",
                )
            link_name = link.removeprefix(first.url.removesuffix(first.name))
            account.skip_file(replace(first, url=link, name=link_name), "broken_link", detail)


def _list_links(source: Source) -> Iterator[str]:
    """Yield the broken links below a source's local paths, unless options select only a part of a path."""
    for text in (path for part in (source, *source.parts) for path in part.paths):
        location, options = split_options(text)
        is_part = options.split or options.config or options.first or options.share < 1 or options.unit
        if storage.is_local(location) and not is_part:
            yield from find_broken_links(str(storage.local_path(location)))

"""``tokenmill fetch``: download a data set into a folder.

The download is a run with a single job, so it can be resumed and can run on a cluster. Its run folder is a
hidden folder inside the destination.
"""

from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.api.admission import AdmissionOptions, admit_run
from tokenmill.api.driving import DriverArguments, drive_run
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.api.run_secrets import with_secrets
from tokenmill.cli.command import command
from tokenmill.cli.run import serve_torchrun_rank
from tokenmill.config.values import Place
from tokenmill.errors import IdentityError
from tokenmill.executors.references.finder import FETCH_RUN, InputFinder
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.run_folder.reading import read_run

_SHARD_BYTES = 1_000_000_000
"""Target size of a download shard. An interruption loses only the shards in progress."""
_NUM_TASKS = 8
"""Default number of parallel downloads. Servers limit the connections from one site."""


@command
def fetch(
    source: Annotated[
        str,
        typer.Argument(help="The data to download: commoncrawl://DUMP, hf://datasets/OWNER/NAME or a URL."),
    ],
    folder: Annotated[
        str, typer.Argument(help="A new folder for the files, or the folder of an interrupted download.")
    ],
    *,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Download data into a folder, for nodes without internet access.

    If the download is interrupted, the same command continues it.
    """
    folder = str(storage.local_path(storage.absolute(folder)))
    run_dir = storage.join(folder, FETCH_RUN)
    serve_torchrun_rank(placement, run_dir)
    finder = InputFinder(True, Place("tokenmill fetch"))
    urls = finder.urls("source", source)
    _refuse_used(folder, urls)
    job = Job(
        name="fetch",
        entry="tokenmill.data.fetch.run",
        config={"folder": folder},
        inputs={"source": "source"},
        sharding=Sharding(target_bytes=_SHARD_BYTES, split_files=False),
        resources=Resources(tasks=placement.workers or _NUM_TASKS),
    )
    recipe = Recipe(name="fetch", inputs={"source": urls}, jobs=(job,), results=finder.results)
    executor = make_executor(placement, run_dir)
    admit_run(recipe, run_dir, executor, AdmissionOptions())
    arguments = DriverArguments(
        recipe=with_secrets(recipe, executor), executor=executor, detach=False, retry_failed=True
    )
    drive_run(arguments, run_dir, placement, notify_options, output)


def _refuse_used(folder: str, urls: tuple[str, ...]) -> None:
    """Raise if the destination has unrelated files, which would become part of the data set."""
    run_dir = storage.join(folder, FETCH_RUN)
    if is_run(run_dir):
        fetched_urls = tuple(read_run(run_dir)["recipe"]["inputs"]["source"])
        other_contents = f"the files of {', '.join(fetched_urls)}" if fetched_urls != urls else ""
    else:
        other_contents = ", ".join(storage.list_names(folder)[:5])
    if other_contents:
        raise IdentityError(
            "the folder already contains other files",
            where=folder,
            expected=f"an empty folder, or one into which {urls[0]} was fetched",
            got=other_contents,
            fix="choose another folder",
        )

"""Trace the *routes* of documents: from each original input through the jobs that processed them.

A job may read the results of several runs, and a filter in one of those runs does not protect the data of the
others. So the summary states its filters and opt-out checks per route.
"""

import fnmatch
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.data.publishing.history import list_documents_inputs, name_paths
from tokenmill.run_folder.files.paths import split_job_url
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.reading import read_run
from tokenmill.storage import paths

_ADDED_OPTION = re.compile("#unit=repository|#validation=auto|#heldout=skip")
"""The options that recipes add to the user's path."""
_WIKIMEDIA_NAME = re.compile(
    r".*wik[a-z]*(-(\d{8}|latest)-pages|-\d{4}-\d\d-\d\d-p[\d*]|-NS\d+-\d{8}-ENTERPRISE|_namespace_\d)"
)
_PUBLIC_NAME = re.compile(rf"commoncrawl://|hf://|.*\bCC-(MAIN|NEWS)\b|{_WIKIMEDIA_NAME.pattern}")
"""Matches the names of public collections: Common Crawl, the Hugging Face Hub and Wikimedia's dumps."""


@dataclass(frozen=True, kw_only=True)
class InputRoute:
    """An original input, and one sequence of jobs that its documents went through."""

    name: str
    jobs: tuple[str, ...] = ()
    """The folders of the jobs, in order."""
    passed: frozenset[str] = frozenset()
    """The jobs whose filters apply, because the route does not take their rejected documents."""
    is_generated: bool = False
    """Whether a model wrote the text from the input."""
    is_lost: bool = False
    """Whether the input is the result of a run that is gone, with all its records."""
    holds_dumps: bool = False
    """Whether all the input's files are named like Wikimedia's dumps, whatever its folder or glob is called.
    """

    @property
    def label(self) -> str:
        """The input's name in the summary, which says so if a model generated the text from it."""
        return f"generated from {self.name}" if self.is_generated else self.name

    @property
    def is_public(self) -> bool:
        """Whether the input is named like a public collection. False may also mean that it is unknown."""
        has_public_name = all(map(_PUBLIC_NAME.match, self.name.split(", ")))
        return not self.is_generated and (has_public_name or self.holds_dumps)


def list_routes(folder: JobFolder, port: str) -> list[InputRoute]:
    """Return the routes of the documents in one output of a job. An empty ``port`` means all outputs."""
    if folder.manifest() is None:
        name = split_job_url(folder.url).job
        return [InputRoute(name=f"the result of the job {name}, whose run is gone", is_lost=True)]
    job = folder.job
    routes = []
    for name in list_documents_inputs(job):
        if name not in folder.sources:
            continue
        routes += list_given_routes(folder, name)
        for result in folder.sources[name].results:
            routes += list_routes(JobFolder(result.folder), result.port)
    routes = routes or [InputRoute(name=f"the output of the job {job.name}, which has no input")]
    # The job's filters do not protect a route that may include the documents that they rejected.
    filters_apply = bool(port) and not port.startswith("rejected")
    passed = {folder.url} if filters_apply else set()
    return [
        replace(route, jobs=(*route.jobs, folder.url), passed=route.passed | passed)
        for route in dict.fromkeys(routes)
    ]


def list_given_routes(folder: JobFolder, name: str) -> list[InputRoute]:
    """Return a route for each path, glob or URL that a job's input names."""
    source = folder.sources[name]
    recorded_paths = [_ADDED_OPTION.sub("", path) for part in (source, *source.parts) for path in part.paths]
    if not recorded_paths:
        return []
    # Where the run has replaced a path that the user typed with single files, show the typed path.
    typed_paths = _list_paths_before_earlier(folder, name)
    shown_paths = [
        next((typed for typed in typed_paths if _includes(typed, path)), path) for path in recorded_paths
    ]
    files = folder.planned_files(name) if folder.has_plan() else {}
    has_dumps = any(map(_is_dump, files))  # without dumps, skip matching every path with every file
    routes = (
        InputRoute(
            name=name_paths(Source(paths=(path,)), folder.run_url),
            holds_dumps=has_dumps and _holds_only_dumps(path, files),
        )
        for path in dict.fromkeys(shown_paths)
    )
    return list(dict.fromkeys(routes))


def _is_dump(url: str) -> bool:
    return bool(_WIKIMEDIA_NAME.match(url.rpartition("/")[2]))


def _holds_only_dumps(input_path: str, urls: Iterable[str]) -> bool:
    """Return whether ``input_path`` includes data files of ``urls``, and all are Wikimedia dumps."""
    matched = [url for url in urls if _includes(input_path, url) and not paths.is_description(url)]
    return bool(matched) and all(map(_is_dump, matched))


def _list_paths_before_earlier(folder: JobFolder, name: str) -> list[str]:
    """Return an input's paths as the user typed them, if the run has the input ``earlier``.

    With ``earlier``, the typed paths may have been replaced with a list of only the new files.
    """
    url = storage.join(folder.run_url, "command.json")
    if not storage.exists(url) or not read_run(folder.run_url)["recipe"]["inputs"].get("earlier"):
        return []
    command = storage.read_json(url)
    values = {override.key: override.value for override in yaml_values.parse_overrides(command["overrides"])}
    typed = values.get(f"inputs.{folder.job.inputs[name]}") or []
    return [
        path if "://" in path or path.startswith("/") else storage.join(command["working_dir"], path)
        for path in map(str, typed if isinstance(typed, list | tuple) else [typed])
        if path
    ]


def _includes(input_path: str, file_url: str) -> bool:
    """Return whether the path, folder or glob ``input_path`` includes the file ``file_url``."""
    pattern = split_options(input_path)[0].rstrip("/").replace("/./", "/").replace("**/", "*")
    return fnmatch.fnmatchcase(file_url, pattern) or fnmatch.fnmatchcase(file_url, f"{pattern}/*")


def name_routes(some: Iterable[InputRoute], every: Iterable[InputRoute]) -> list[str]:
    """Return the names of the inputs of ``some`` routes.

    An input that also has other routes among ``every`` is named "part of" that input.
    """
    chosen = dict.fromkeys(some)
    labels_with_other_routes = {route.label for route in every if route not in chosen}
    labels = dict.fromkeys(route.label for route in chosen)
    return [f"part of {label}" if label in labels_with_other_routes else label for label in labels]

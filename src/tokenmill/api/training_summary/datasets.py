"""Find the data sets behind the files that a training job read.

A data set is one or more original inputs of a recipe, together with the jobs that processed them. A *route*
is one such input with the sequence of jobs that its documents went through. The other modules of the training
summary use ``DatasetFinder`` to group their counts by data set. "The template" is the European Commission's
template for the summary.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tokenmill.api.training_summary.lineage import (
    list_writers,
    name_lost_results,
    name_model,
    name_served_model,
)
from tokenmill.api.training_summary.routes import InputRoute, list_given_routes, list_routes
from tokenmill.config.values import build
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.publishing.history import PastJob, read_result_history
from tokenmill.run_folder.files.paths import parse_job_path
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_job
from tokenmill.training.samples.job_files import read_inputs


@dataclass(eq=False, kw_only=True)
class SourceDataset:
    """A data set in the sense of the EU's template. Filtering it in several ways makes no new data set."""

    name: str
    generators: tuple[str, ...] = ()
    """The names of the models that generated the data set's text."""
    is_public: bool = False
    """Whether the data set's name is that of a public collection. False may also mean unknown."""
    steps: dict[str, PastJob] = field(default_factory=dict)
    """The jobs that the documents went through, and the jobs that supplied side inputs, by folder."""
    routes: list[InputRoute] = field(default_factory=list)
    """The data set's original inputs. There are several if one job read them together."""


@dataclass(eq=False, kw_only=True)
class DocumentFile:
    """A file of documents that was tokenized."""

    piece: Piece
    reader: ReaderConfig
    dataset: SourceDataset


class DatasetFinder:
    """Finds the data sets behind job inputs, and returns the same object for the same data set.

    Attributes:
        unknown: the placeholder for all data that cannot be traced to one data set.
        has_lost_runs: whether any data came from a run that is gone, together with its record of removals.
    """

    def __init__(self) -> None:
        self.unknown = SourceDataset(name="unknown", routes=[InputRoute(name="unknown")])
        self.has_lost_runs = False
        self._datasets: dict[tuple[str, tuple[str, ...]], SourceDataset] = {}
        self._files: dict[str, dict[str, DocumentFile]] = {}

    def of_input(self, folder: JobFolder, name: str, generators: Sequence[str] = ()) -> SourceDataset:
        """Return the data set that consists of all files of a job's input."""
        pieces = read_inputs(folder).get(name, ())
        writers = list_writers(folder, name, pieces)
        urls = [piece.url for piece in pieces]
        results = [(writer, port) for writer in writers for port in _list_ports(folder, name, writer, urls)]
        has_other_files = _has_other_files(folder, name, writers)
        other_routes = _list_other_routes(folder, name) if has_other_files else []
        return self._build(folder, other_routes, results, generators)

    def of_files(self, folder: JobFolder, name: str) -> SourceDataset:
        """Return the data set of those files of a job's input that no known job wrote."""
        return self._build(folder, _list_other_routes(folder, name), [])

    def list_document_files(self, tokenization: JobFolder) -> Mapping[str, DocumentFile]:
        """Return the files that a job has tokenized, by the names that provenance records."""
        if tokenization.url not in self._files:
            self._files[tokenization.url] = {
                file.piece.name: file for file in self._read_document_files(tokenization)
            }
        return self._files[tokenization.url]

    def _read_document_files(self, folder: JobFolder) -> Iterable[DocumentFile]:
        """Yield each file that a job tokenized, with its data set.

        Only the first file of each folder is traced. The other files of that folder get the same data set.
        """
        config = folder.job.config
        name = config.get("documents_input", "documents")
        reader = replace(build(ReaderConfig, config.get("reader", {}), folder.url), duplicate_ids="ignore")
        pieces = folder.list_planned_pieces(name) if folder.planned_files(name) else ()
        dataset_by_folder: dict[str, SourceDataset] = {}
        for piece in pieces:
            parent_folder = piece.url.rpartition("/")[0]
            if parent_folder not in dataset_by_folder:
                dataset_by_folder[parent_folder] = self._trace_file(folder, name, piece.url)
            yield DocumentFile(piece=piece, reader=reader, dataset=dataset_by_folder[parent_folder])

    def _trace_file(self, folder: JobFolder, name: str, url: str) -> SourceDataset:
        """Return the data set of the file ``url`` in a job's input ``name``."""
        writer = find_job(url, folder)
        if writer is None:
            return self.of_files(folder, name)
        results = folder.sources[name].results
        # A job that drops nothing may pass on the files of the job before it. So prefer the job that the
        # input names, if that is the input's only source.
        named_writers = list_writers(folder, name, ())
        if len(named_writers) == len(results) == 1 and not _has_paths(folder, name):
            writer = named_writers[0]
        ports = _list_ports(folder, name, writer, [url])
        return self._build(folder, [], [(writer, port) for port in ports])

    def _build(
        self,
        reading_job: JobFolder,
        other_routes: Sequence[InputRoute],
        results: Sequence[tuple[JobFolder, str]],
        generators: Sequence[str] = (),
    ) -> SourceDataset:
        """Return the data set made of some job outputs, and of files that no known job wrote.

        A data set with the same name and generators is reused, and gains the new jobs and routes.

        Args:
            reading_job: the job that read the data set.
            other_routes: the routes of the files that no known job wrote.
            results: the job outputs, each as a job and the name of its port.
            generators: models that generated the text, in addition to those found among the jobs.
        """
        # Collect the jobs and the routes that led to the outputs.
        steps: dict[str, PastJob] = {}
        routes = list(other_routes)
        for writer, port in results:
            _add_steps(steps, read_result_history(writer, port).steps)
            routes += list_routes(writer, port)
        routes = routes or list(self.unknown.routes)
        self.has_lost_runs |= any(route.is_lost for route in routes)

        # Mark the routes on which a model generated the text.
        all_generators = tuple(dict.fromkeys([*_list_generators(reading_job, steps), *generators]))
        for index, route in enumerate(routes):
            if generators or any(_list_generators(reading_job, {url: steps[url] for url in route.jobs})):
                routes[index] = replace(route, is_generated=True)

        # Find or create the data set, and add the jobs and routes to it.
        dataset_name = ", ".join(dict.fromkeys(route.name for route in routes))
        is_public = not all_generators and all(route.is_public for route in routes)
        new_dataset = SourceDataset(name=dataset_name, generators=all_generators, is_public=is_public)
        dataset = self._datasets.setdefault((dataset_name, all_generators), new_dataset)
        _add_steps(dataset.steps, steps)
        dataset.routes = list(dict.fromkeys([*dataset.routes, *routes]))
        return dataset


def _add_steps(steps: dict[str, PastJob], new_steps: Mapping[str, PastJob]) -> None:
    """Add jobs to ``steps``, without letting a side input replace a job that is already listed.

    A job that one run's documents went through may be only a side input of a later run, which uses its
    signatures. A job that only supplied a side input has no ``port``.
    """
    steps |= {url: step for url, step in new_steps.items() if step.port or url not in steps}


def _pick_one_file_per_folder(urls: Iterable[str]) -> Iterable[str]:
    """Return one of the URLs for each folder that they are in."""
    return {url.rpartition("/")[0]: url for url in urls}.values()


def _list_ports(folder: JobFolder, name: str, writer: JobFolder, urls: Sequence[str]) -> list[str]:
    """Return the output ports of ``writer`` that the files ``urls`` come from.

    If the paths of the files show no port, the ports that the job's input ``name`` refers to are returned.
    Returns [""] if the ports are unknown.
    """
    folder_name = writer.url.rpartition("/")[2]
    paths = [parse_job_path(resolve_links(url)) for url in _pick_one_file_per_folder(urls)]
    ports_of_files = [path.port for path in paths if path and path.port and path.folder_name == folder_name]
    results = folder.sources[name].results
    ports_of_input = [result.port for result in results if result.folder.endswith(folder_name)]
    return list(dict.fromkeys(ports_of_files or ports_of_input)) or [""]


def _list_other_routes(folder: JobFolder, name: str) -> list[InputRoute]:
    """Return the routes of those files of an input that no known job wrote."""
    path_routes = list_given_routes(folder, name)
    lost_routes = [InputRoute(name=lost_name, is_lost=True) for lost_name in name_lost_results(folder, name)]
    return [*path_routes, *lost_routes] or [InputRoute(name=f"the input {name}")]


def list_tokenizations(folder: JobFolder) -> list[JobFolder | None]:
    """Return the jobs that tokenized a job's shards: the job itself, or the jobs before a merge.

    None in the list represents shards whose tokenization job is unknown.
    """
    config = folder.job.config
    if config.get("documents_input", "documents") in folder.sources:
        return [folder]
    name = config.get("input", "tokens")
    if name not in folder.sources:
        return [None]
    writers = list_writers(folder, name, read_inputs(folder).get(name, ()))
    tokenizations = [job for writer in writers for job in list_tokenizations(writer)]
    return [*tokenizations, None] if _has_other_files(folder, name, writers) else tokenizations


def _has_other_files(folder: JobFolder, name: str, writers: Sequence[JobFolder]) -> bool:
    """Return whether an input has files that none of its known writers wrote."""
    return len(writers) < len(folder.sources[name].results) or _has_paths(folder, name)


def _has_paths(folder: JobFolder, name: str) -> bool:
    """Return whether an input names files by a path that is in no job's folder."""
    source = folder.sources[name]
    if not any(part.paths for part in (source, *source.parts)):
        return False
    return any(find_job(url, folder) is None for url in _pick_one_file_per_folder(folder.planned_files(name)))


def _list_generators(reading_job: JobFolder, steps: Mapping[str, PastJob]) -> Iterable[str]:
    """Yield the models whose answers became the text. Models that only annotate documents are left out."""
    configs = [reading_job.job.config, *(step.config for step in steps.values())]
    text_keys = {"text", *(config.get("reader", {}).get("text_key") for config in configs)}
    for url, step in steps.items():
        is_trained_on = "rows" in reading_job.sources or step.config.get("column") in text_keys
        if step.kind.role == "batch_generation" and step.port and is_trained_on:
            endpoint = step.config.get("endpoint")
            yield name_served_model(endpoint) if endpoint else name_model(JobFolder(url), "checkpoint")

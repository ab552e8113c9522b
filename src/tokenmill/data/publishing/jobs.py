"""The jobs of the ``publish`` recipe, which turns documents into a Parquet data set with a card.

``run_survey`` and ``run_schema`` find the columns, and ``dataset_folder.run`` writes the Parquet files. Three
jobs then publish these files: ``run_destination`` checks the destination once, ``run_upload`` sends the files
from many tasks, and ``run_commit`` writes the card and completes the data set. ``run_publish`` does all of
the publishing in a single task instead.

A pilot is a run in which some job reads only a sample of its input. A pilot writes its card into the run, but
publishes nothing.
"""

import contextlib
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field

from tokenmill import storage
from tokenmill.config.values import Place, added
from tokenmill.data.flat_tables.parquet import describe_type_changes
from tokenmill.data.publishing.card import CardFacts, find_warnings, write_card
from tokenmill.data.publishing.destination import CARD, Destination, check_upload, list_data_files
from tokenmill.data.publishing.history import read_history
from tokenmill.data.publishing.layout import find_splits, nest_path, place_files
from tokenmill.data.publishing.reading import read_published, restore_infinities
from tokenmill.data.publishing.survey import Survey
from tokenmill.data.readers import ReaderConfig
from tokenmill.errors import ConfigError, FixScope, InputError, TokenmillError
from tokenmill.executors.planning.estimate import checker
from tokenmill.migrations.publishing import may_alter_columns
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.plan import make_whole_pieces
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.record.stored import read_record
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.republishing import check_moved_destination, list_former_outputs
from tokenmill.storage.hub import HubPath
from tokenmill.storage.hub_upload import MAX_UPLOAD_SHARDS, SentFile


@dataclass(frozen=True, kw_only=True)
class SurveyConfig:
    """Options of the job that surveys the documents to find the data set's columns."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Options for reading the documents. ``metadata_keys`` selects the keys that become columns."""
    keep_columns: bool = added(False)
    """Publish the input's own columns, with their names and types, instead of id, text, url and metadata."""


@dataclass(frozen=True, kw_only=True)
class SchemaConfig:
    """This job has no options."""


@dataclass(frozen=True, kw_only=True)
class DatasetPublishConfig:
    """Destination and card of a data set."""

    folder: str = ""
    """The destination (required): the path or URL of a folder, or ``hf://datasets/OWNER/NAME``."""
    title: str = ""
    """Title of the data set card. If empty, the name of the folder is used."""
    description: str = ""
    """A description in plain text, which the card shows below its title."""
    licence: str = ""
    """Licence of the collection, as one of the Hub's licence identifiers, such as ``odc-by``."""
    private: bool = True
    """Make the Hub repository private. An existing repository with a different visibility is refused."""
    overwrite: bool = False
    """Replace a different card, and different files of the same split, if the destination has any."""
    allow_uncleaned: bool = added(False)
    """Publish documents that have a recorded opt-out, or have missed a cleaning step of their run.

    These steps are PII removal, removal of secrets and decontamination.
    """

    def __post_init__(self) -> None:
        if self.folder:  # `tokenmill resume` may be run from another working directory
            object.__setattr__(self, "folder", storage.absolute(self.folder))

    def check_files(self, place: Place) -> None:
        """Refuse a missing or malformed destination before the first job."""
        if not self.folder or storage.is_web(self.folder):
            raise ConfigError(
                "the data set has no destination",
                where=str(place.at("folder")),
                expected="a folder, or hf://datasets/OWNER/NAME",
                got=self.folder,
                fix="--set jobs.publish.config.folder=FOLDER",
            )
        Destination(self.folder)  # raises if a Hub URL is malformed


@role("dataset_survey")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("survey",)))
@workload(lambda config: Workload(seconds_per_gb=30, outputs={"survey": 0}))
def run_survey(config: SurveyConfig, task: Task) -> None:
    """Find the types of the shard's columns, and count its opt-outs and licences."""
    keeps_columns = config.keep_columns
    survey = Survey(keeps_columns=keeps_columns, keeps_rows=True)
    for batch in read_published(task, config.reader, keeps_rows=True, keeps_columns=keeps_columns):
        if not keeps_columns:
            restore_infinities(batch)
        survey.add_batch(batch)
    with task.output(f"survey/{task.shard_name}.json") as file:
        file.write(storage.dump_json(survey.record()))


@role("dataset_survey")
@ports(lambda config: Ports(needs=("survey",), gives=("schema",)))
def run_schema(config: SchemaConfig, task: Task) -> None:
    """Merge the shards' surveys of metadata, opt-outs and licences.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: there is no document.
    """
    survey = _merge(task.inputs("survey"))
    if not survey.counts["total"]["documents"]:
        fix = "run `tokenmill report RUN` on the run that made the input, to see where documents were dropped"
        raise InputError("there are no documents to publish", where="inputs.documents", fix=fix)
    survey.restore_text_columns()
    survey.add_source_column()
    with task.output("schema/schema.json") as file:
        file.write(storage.dump_json(survey.record()))


def _merge(pieces: Sequence[Piece]) -> Survey:
    """Merge the surveys that are stored in some JSON files."""
    survey = Survey()
    for piece in pieces:
        survey.merge(storage.read_json(piece.url))
    return survey


@dataclass(frozen=True, kw_only=True)
class _Publication:
    """A complete data set that is ready to be written, after its destination has been checked."""

    destination: Destination
    files: Mapping[str, Piece]
    checksums: Mapping[str, str]
    """The SHA-256 of each file in ``files``, from the manifest."""
    present: Sequence[str]
    """The paths of this split's files that already exist at the destination."""
    facts: CardFacts
    card: bytes
    is_pilot: bool
    may_replace: bool

    @property
    def stale(self) -> list[str]:
        """The existing files of this split that are not part of the new data set."""
        return [path for path in self.present if path not in self.files]


@dataclass(frozen=True, kw_only=True)
class _Layout:
    """The facts about the whole data set that each upload task needs.

    ``run_destination`` writes this record as ``layout.json``. Its size does not grow with the data set.
    """

    format: int = 1
    num_files: int
    is_nested: bool
    """Whether the files go into numbered subfolders of ``data``."""
    is_pilot: bool
    folder: str
    """The destination that was checked."""
    card_sha256: str
    """SHA-256 of the card that the destination folder had when it was checked. Empty if it had none."""
    may_replace: bool
    """Whether existing files may be replaced.

    This holds with ``overwrite``, or if the existing card is the one that this run published before a removal
    of documents.
    """


@role("publication")
@ports(lambda config: Ports(needs=("dataset", "schema"), gives=("layout",), writes_outside=True))
@workload(lambda config: Workload(over="dataset", seconds_per_gb=0.001, outputs={"layout": 0}))
def run_destination(config: DatasetPublishConfig, task: Task) -> None:
    """Check that the data set can be written to its destination, before any file is sent.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: the destination holds another data set, or the Hub would refuse the upload.
    """
    with _scoping_fixes(task):
        layout = _lay_out(config, task)
    with task.output("layout/layout.json") as file:
        file.write(storage.dump_json(asdict(layout)))


@contextlib.contextmanager
def _scoping_fixes(task: Task) -> Iterator[None]:
    """Make an error's suggested ``--set`` refer to the commit job, whose config the earlier jobs copy."""
    try:
        yield
    except TokenmillError as error:
        for folder in _list_publishers(task):
            is_commit_job = "receipts" in folder.job.inputs
            if is_commit_job and folder.job.config == task.job.config:
                error.scope_fix(FixScope(job=folder.job.name))
        raise


def _list_publishers(task: Task) -> list[JobFolder]:
    """Return the run's jobs that read the same Parquet files as the task's job, including that job."""
    folders = folders_of(task.run_url).values()
    return [folder for folder in folders if folder.job.inputs.get("dataset") == task.job.inputs["dataset"]]


def _lay_out(config: DatasetPublishConfig, task: Task) -> _Layout:
    """Check the destination, and return the layout record for the upload tasks."""
    card_sha256 = "" if storage.is_hub(config.folder) else _digest_card(config.folder)
    publication = _prepare(config, task)
    if not publication.is_pilot:
        publication.destination.check(publication.files, publication.card, publication.stale)
    return _Layout(
        num_files=len(publication.files),
        is_nested=any(path.count("/") > 1 for path in publication.files),
        is_pilot=publication.is_pilot,
        folder=config.folder,
        card_sha256=card_sha256,
        may_replace=publication.may_replace,
    )


def _digest_card(folder: str) -> str:
    """Return the SHA-256 of a folder's card, or "" if the folder has no card."""
    url = storage.join(folder, CARD)
    return storage.sha256_of(url) if storage.exists(url) else ""


def _describe_upload(config: DatasetPublishConfig) -> Workload:
    return Workload(
        seconds_per_gb=20,
        max_shard_bytes=20_000_000_000,
        max_shards=MAX_UPLOAD_SHARDS if storage.is_hub(config.folder) else Workload.max_shards,
        memory_bytes=2_000_000_000,
        outputs={"receipts": 0},
    )


@role("publication")
@ports(lambda config: Ports(needs=("dataset", "schema", "layout"), gives=("receipts",), writes_outside=True))
@workload(_describe_upload)
def run_upload(config: DatasetPublishConfig, task: Task) -> None:
    """Copy the shard's Parquet files to a folder, or upload them to the Hub without committing.

    Raises:
        InputError: the destination holds another data set, or the Hub refuses the upload.
        StorageError: a file could not be written.
    """
    layout = _Layout(**storage.read_json(task.inputs("layout")[0].url))
    sent = {}
    if not layout.is_pilot:
        with _scoping_fixes(task):
            if _has_changed(config.folder, layout, task):
                layout = _lay_out(config, task)
            sent = Destination(config.folder).send(
                _list_shard_files(layout, task), task, private=config.private
            )
    with task.output(f"receipts/{task.shard_name}.json") as file:
        file.write(storage.dump_json({"format": 1, "files": sent}))


def _list_shard_files(layout: _Layout, task: Task) -> dict[str, Piece]:
    """Return the Parquet files of the task's shard, by their paths at the destination."""
    files = {}
    for piece in task.inputs("dataset"):
        if piece.start == 0:  # if the recipe splits files into pieces, the first piece represents the file
            path = _name_file(piece, layout.num_files)
            files[nest_path(path, piece.file_index) if layout.is_nested else path] = piece
    return files


def _has_changed(folder: str, layout: _Layout, task: Task) -> bool:
    """Return whether the destination folder has changed since ``run_destination`` checked it.

    Days may pass between that check and a resumed upload.
    """
    if storage.is_hub(folder):  # on the Hub, nothing is replaced before the commit
        return False
    card_sha256 = _digest_card(folder)
    if folder != layout.folder or card_sha256 != layout.card_sha256:
        return True
    size_by_url = {
        storage.join(folder, path): piece.num_bytes for path, piece in _list_shard_files(layout, task).items()
    }
    if layout.may_replace:
        return False
    return any(_exists_with_other_size(url, size) for url, size in size_by_url.items())


def _exists_with_other_size(url: str, num_bytes: int) -> bool:
    return storage.exists(url) and [file.num_bytes for file in storage.list_files(url)] != [num_bytes]


def _describe_commit(config: DatasetPublishConfig) -> Workload:
    # On the Hub, the rate of commits limits the speed. The value assumes Parquet files of the default size.
    seconds_per_gb = 0.6 if storage.is_hub(config.folder) else 0.002
    return Workload(
        over="dataset", seconds_per_gb=seconds_per_gb, memory_bytes=2_000_000_000, outputs={"card": 0}
    )


@role("publication")
@checker(check_upload)
@ports(lambda config: Ports(needs=("dataset", "schema", "receipts"), gives=("card",), writes_outside=True))
@workload(_describe_commit)
def run_commit(config: DatasetPublishConfig, task: Task) -> None:
    """Complete a data set whose files ``run_upload`` has sent, and write its card.

    This job does the same as ``run_publish``, but does not read the files that were already sent.
    """
    sent: dict[str, SentFile] = {}
    for piece in task.inputs("receipts"):
        sent |= {path: SentFile(*row) for path, row in storage.read_json(piece.url)["files"].items()}
    _publish(config, task, sent)


@role("publication")
@checker(check_upload)
@ports(lambda config: Ports(needs=("dataset", "schema"), gives=("card",), writes_outside=True))
@workload(
    lambda config: Workload(
        over="dataset", seconds_per_gb=20, memory_bytes=2_000_000_000, outputs={"card": 0}
    )
)
def run_publish(config: DatasetPublishConfig, task: Task) -> None:
    """Write the data set card, and copy the card and the Parquet files to the destination.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: the destination holds another data set, or the Hub refuses the upload.
        StorageError: a file could not be written.
    """
    _publish(config, task, {})


def _publish(config: DatasetPublishConfig, task: Task, sent: Mapping[str, SentFile]) -> None:
    """Write the card into the run, and then the data set to its destination, unless the run is a pilot.

    ``sent`` has the receipts of the files that ``run_upload`` has already sent.
    """
    publication = _prepare(config, task)
    with task.output(f"card/{CARD}") as file:
        file.write(publication.card)
    if publication.is_pilot:
        task.warn("Nothing was published, because this run processed only a sample.")
        return
    # A repair may have changed a Parquet file since it was sent.
    sent = {
        path: receipt for path, receipt in sent.items() if receipt.sha256 == publication.checksums.get(path)
    }
    publication.destination.write(publication.files, publication.card, task, publication.stale, sent)
    _report(task, publication.facts, config.folder)


def _find_split(piece: Piece) -> str:
    """Return the split of a Parquet file, which is its name up to the first hyphen."""
    return piece.name.rpartition("/")[2].partition("-")[0]


def _name_file(piece: Piece, num_files: int) -> str:
    """Return a Parquet file's path at the destination, such as ``data/train-00003-of-00012.parquet``."""
    # The files are renumbered, because a shard without documents has written no file.
    return f"data/{_find_split(piece)}-{piece.file_index:05d}-of-{num_files:05d}.parquet"


def _prepare(config: DatasetPublishConfig, task: Task) -> _Publication:
    """Collect the files and the card of the whole data set, and check them against the destination.

    The result does not depend on the task's shard.

    Raises:
        InputError: the destination holds another data set, or the Hub refuses the request.
    """
    parquet_files = input_files(JobFolder(task.job_url).sources["dataset"], "dataset")
    pieces = make_whole_pieces(parquet_files)
    split = _find_split(pieces[0])

    # List what the destination already holds, and choose the paths of the new files.
    destination = Destination(config.folder)
    is_pilot = any(folder.job.sharding.sample for folder in folders_of(task.run_url).values())
    existing_paths = [] if is_pilot else destination.prepare(private=config.private)
    files = place_files({_name_file(piece, len(pieces)): piece for piece in pieces}, existing_paths)
    split_by_path = find_splits(existing_paths)
    same_split_paths = [path for path, name in split_by_path.items() if name == split]
    other_split_paths = [
        path for path, name in split_by_path.items() if name != split and path.endswith(".parquet")
    ]

    # Write the card, whose front matter also lists the other splits.
    all_paths = [*files, *other_split_paths]
    facts = _gather_facts(config, task, destination.name, split, all_paths, parquet_files)
    card = write_card(facts)

    # Refuse to replace another data set.
    if not is_pilot:
        check_moved_destination(task.job_url, config.folder)
    has_card = CARD in existing_paths
    is_republished = has_card and _has_former_card(config.folder, task)
    may_replace = config.overwrite or is_republished
    if not may_replace:
        _refuse_other_data(config.folder, files, same_split_paths, card if has_card else None)

    # After a removal the data set is already published. A refusal would leave the removed documents in it.
    if not (is_pilot or is_republished or config.allow_uncleaned):
        _refuse_opt_outs(facts.survey)
    if not (is_pilot or is_republished):
        _refuse_losses(facts.survey, task.run_url)

    return _Publication(
        destination=destination,
        files=files,
        checksums={path: parquet_files[piece.file_index].sha256 for path, piece in files.items()},
        present=same_split_paths,
        facts=facts,
        card=card,
        is_pilot=is_pilot,
        may_replace=may_replace,
    )


def _refuse_opt_outs(survey: Survey) -> None:
    """Raise ``InputError`` if a document has a recorded opt-out."""
    total = survey.counts["total"]
    if total["opted_out"]:
        raise InputError(
            "the data set has documents whose owners have opted out of AI training",
            where="inputs.documents",
            got=f"{total['opted_out']:,} of {units.counted(total['documents'], 'document')}",
            fix="drop them with `tokenmill run consent --data DOCUMENTS`, and publish that run; "
            "or publish them anyway: --set jobs.JOB.config.allow_uncleaned=true",
        )


def _refuse_losses(survey: Survey, run_url: str) -> None:
    """Raise ``InputError`` if the published columns would lose bytes or class names.

    A run that was started before this check existed continues with the columns that it started with.
    """
    losses = sorted(survey.counts["losses"])
    if losses and not all(may_alter_columns(first.release) for first in read_record(run_url).software[:1]):
        raise InputError(
            "publishing would alter columns of your table",
            where="inputs.documents",
            got="; ".join(losses),
            fix="add --keep-columns; or publish only other columns: "
            "--set 'jobs.survey.config.reader.metadata_keys=[KEY, KEY]'",
        )


def _has_former_card(folder: str, task: Task) -> bool:
    """Return whether the destination's card is one that this run published before removing documents."""
    former_digests = [
        digest for publisher in _list_publishers(task) for digest in list_former_outputs(publisher)
    ]
    return bool(former_digests) and storage.sha256_of(storage.join(folder, CARD)) in former_digests


def _find_exporter(task: Task) -> JobFolder:
    """Return the folder of the job that wrote the Parquet files."""
    results = JobFolder(task.job_url).sources["dataset"].results
    if len(results) != 1:
        expected = "the output `dataset` of one job with the entry tokenmill.data.dataset_folder.run"
        raise ConfigError(
            "cannot tell which job wrote the Parquet files", where="input dataset", expected=expected
        )
    return JobFolder(results[0].folder)


def _gather_facts(
    config: DatasetPublishConfig,
    task: Task,
    name: str,
    split: str,
    paths: Sequence[str],
    files: Sequence[InputFile],
) -> CardFacts:
    return CardFacts(
        name=name,
        hub_path=HubPath.of(config.folder) if storage.is_hub(config.folder) else None,
        title=config.title or name.rpartition("/")[2],
        description=config.description,
        licence=config.licence.lower(),
        split=split,
        other_splits=sorted(set(find_splits(paths).values()) - {split}),
        paths=paths,
        num_files=len(files),
        num_bytes=sum(file.num_bytes for file in files),
        digest=hashlib.sha256("".join(file.sha256 for file in files).encode()).hexdigest(),
        survey=_merge(task.inputs("schema")),
        history=read_history(_find_exporter(task)),
    )


def _refuse_other_data(
    folder: str, files: Mapping[str, Piece], present: Sequence[str], card: bytes | None
) -> None:
    """Raise ``InputError`` unless the destination holds only what an earlier attempt could have written.

    ``card`` is the new card, or None if the destination has no card to compare it with.
    """
    sizes = list_data_files(folder) if present else {}
    conflicts = [path for path in present if path not in files or sizes.get(path) != files[path].num_bytes]
    if card is not None and storage.read_bytes(storage.join(folder, CARD)) != card:
        conflicts.insert(0, CARD)
    if conflicts:
        raise InputError(
            "the destination already holds a different data set card or different data files",
            where=folder,
            got=f"{units.counted(len(conflicts), 'file')} that would be lost: {', '.join(conflicts[:3])}",
            fix="name another folder, or overwrite these files: --set jobs.JOB.config.overwrite=true",
        )


def _report(task: Task, facts: CardFacts, folder: str) -> None:
    """Add the published amounts, the converted columns and the opt-out warnings to the job's report."""
    total = facts.survey.counts["total"]
    task.counters.add("documents", total["documents"])
    amount = f"{units.counted(total['documents'], 'document')} in {units.counted(facts.num_files, 'file')}"
    task.report.note("Published", f"{amount} of {units.size(facts.num_bytes)}: {folder}")
    if changes := _describe_changed_columns(facts.survey):
        task.report.warn("Converted columns", *changes)
    if warnings := find_warnings(facts):
        task.warn(*warnings)


def _describe_changed_columns(survey: Survey) -> list[str]:
    if survey.keeps_columns:
        return describe_type_changes(survey.table)
    if not survey.counts["converted"]:
        return []
    return [*survey.counts["converted"], "to keep the names and types of your columns, add --keep-columns"]

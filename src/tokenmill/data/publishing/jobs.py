"""Jobs of the recipe ``publish``; ``dataset_folder.run`` writes its Parquet files."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.data.pipeline import pieces_of
from tokenmill.data.publishing.card import CardFacts, find_warnings, write_card
from tokenmill.data.publishing.destination import CARD, Destination, check_upload, list_data_files
from tokenmill.data.publishing.history import read_history
from tokenmill.data.publishing.layout import find_splits, place_files
from tokenmill.data.publishing.survey import Survey
from tokenmill.data.readers import ReaderConfig, account_of, read_documents, report_reading
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import checker
from tokenmill.html import units
from tokenmill.object_store.hub import HubPath
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.republishing import check_moved_destination, list_former_outputs
from tokenmill.values import Place

__all__ = ["DatasetPublishConfig", "SchemaConfig", "SurveyConfig", "run_publish", "run_schema", "run_survey"]


@dataclass(frozen=True, kw_only=True)
class SurveyConfig:
    """Options of the pass that finds the columns."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options; ``metadata_keys`` chooses the columns."""


@dataclass(frozen=True, kw_only=True)
class SchemaConfig:
    """This job has no options."""


@dataclass(frozen=True, kw_only=True)
class DatasetPublishConfig:
    """Destination and card of a data set."""

    folder: str = ""
    """Path or URL of a folder, or ``hf://datasets/OWNER/NAME``; it must be given."""
    title: str = ""
    """Title of the card; the name of the folder if empty."""
    description: str = ""
    """Plain text below the title."""
    licence: str = ""
    """Licence of the collection, by the Hub's identifier, such as ``odc-by``."""
    private: bool = True
    """Visibility of a repository of the Hub; an existing one with the other visibility is refused."""
    overwrite: bool = False
    """Replace another card, and other files of the split."""

    def __post_init__(self) -> None:
        if self.folder:  # a resume may be typed in another folder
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
        Destination(self.folder)


@role("dataset_survey")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("survey",)))
@workload(lambda config: Workload(seconds_per_gb=30, outputs={"survey": 0}))
def run_survey(config: SurveyConfig, task: Task) -> None:
    """Entry: find the types of the shard's metadata, and count its opt-outs and licences."""
    account = account_of(task)
    survey = Survey()
    for document in read_documents(pieces_of(task, config.reader.input), config.reader, account):
        survey.add(document)
    report_reading(task, account)
    with task.output(f"survey/{task.shard_name}.json") as file:
        file.write(storage.dump_json(survey.record()))


@role("dataset_survey")
@ports(lambda config: Ports(needs=("survey",), gives=("schema",)))
def run_schema(config: SchemaConfig, task: Task) -> None:
    """Entry: merge the surveys (sharding mode whole).

    Raises:
        InputError: there is no document.
    """
    survey = _merge(task.inputs("survey"))
    if not survey.counts["total"]["documents"]:
        fix = "`tokenmill report RUN` shows where the run that made them has dropped them"
        raise InputError("there are no documents to publish", where="inputs.documents", fix=fix)
    with task.output("schema/schema.json") as file:
        file.write(storage.dump_json(survey.record()))


def _merge(pieces: Sequence[Piece]) -> Survey:
    survey = Survey()
    for piece in pieces:
        survey.merge(storage.read_json(piece.url))
    return survey


@role("publication")
@checker(check_upload)
@ports(lambda config: Ports(needs=("dataset", "schema"), gives=("card",), writes_outside=True))
@workload(
    lambda config: Workload(
        over="dataset", seconds_per_gb=20, memory_bytes=2_000_000_000, outputs={"card": 0}
    )
)
def run_publish(config: DatasetPublishConfig, task: Task) -> None:
    """Entry: write the card, and bring it and the Parquet files to their destination (sharding mode whole).

    Raises:
        InputError: the destination holds another data set, or the Hub refuses.
        StorageError: a file could not be written.
    """
    pieces = task.inputs("dataset")
    split = pieces[0].name.rpartition("/")[2].partition("-")[0]
    # Numbered anew, since a shard without documents has no file.
    files = {
        f"data/{split}-{index:05d}-of-{len(pieces):05d}.parquet": piece for index, piece in enumerate(pieces)
    }
    destination = Destination(config.folder)
    is_pilot = any(each.job.sharding.sample for each in folders_of(JobFolder(task.job_url).run_url).values())
    present = [] if is_pilot else destination.prepare(private=config.private)
    files = place_files(files, present)
    splits = find_splits(present)
    others = [path for path, name in splits.items() if name != split and path.endswith(".parquet")]
    facts = _gather_facts(config, task, destination.name, split, [*files, *others])
    card = write_card(facts)
    with task.output(f"card/{CARD}") as file:
        file.write(card)
    if is_pilot:
        task.report.note("Warnings of the data set", "A sample is not published.", kind="warning")
        return
    check_moved_destination(task.job_url, config.folder)
    own = [path for path, name in splits.items() if name == split]
    if not config.overwrite and not (CARD in present and _has_former_card(config.folder, task)):
        _refuse_other_data(config.folder, files, own, card if CARD in present else None)
    destination.write(files, card, task, stale=[path for path in own if path not in files])
    _report(task, facts, config.folder)


def _has_former_card(folder: str, task: Task) -> bool:
    """Return whether the destination holds what this job had published before a removal."""
    former = list_former_outputs(JobFolder(task.job_url))
    return bool(former) and storage.sha256_of(storage.join(folder, CARD)) in former


def _find_exporter(task: Task) -> JobFolder:
    results = JobFolder(task.job_url).sources["dataset"].results
    if len(results) != 1:
        expected = "the port dataset of one job with the entry tokenmill.data.dataset_folder.run"
        raise ConfigError("the origin of the files is unknown", where="input dataset", expected=expected)
    return JobFolder(results[0].folder)


def _gather_facts(
    config: DatasetPublishConfig, task: Task, name: str, split: str, paths: Sequence[str]
) -> CardFacts:
    files = input_files(JobFolder(task.job_url).sources["dataset"], "dataset")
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
    """Accept only what an earlier attempt may have left; ``card`` is None if the destination has none."""
    sizes = list_data_files(folder) if present else {}
    others = [path for path in present if path not in files or sizes.get(path) != files[path].num_bytes]
    if card is not None and storage.read_bytes(storage.join(folder, CARD)) != card:
        others.insert(0, CARD)
    if others:
        raise InputError(
            "the destination holds another card or other data",
            where=folder,
            got=f"{units.counted(len(others), 'file')} that would be lost: {', '.join(others[:3])}",
            fix="name another folder, or replace them: --set jobs.JOB.config.overwrite=true",
        )


def _report(task: Task, facts: CardFacts, folder: str) -> None:
    total = facts.survey.counts["total"]
    task.counters.add("documents", total["documents"])
    amount = f"{units.counted(total['documents'], 'document')} in {units.counted(facts.num_files, 'file')}"
    task.report.note("Published", f"{amount} of {units.size(facts.num_bytes)}: {folder}")
    if warnings := find_warnings(facts):
        advice = ["The recipe consent drops documents with an opt-out."] if total["opted_out"] else []
        task.report.note("Warnings of the data set", *warnings, *advice, kind="warning")

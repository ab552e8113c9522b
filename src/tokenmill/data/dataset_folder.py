"""Export documents as a dataset that Hugging Face's ``datasets`` library can load.

The export takes two jobs. ``run`` writes Parquet files, and ``run_folder`` copies them to the destination.

    documents ── run ──> dataset/data/train-00003-of-00012.parquet     one file per shard
                              └── run_folder ──> FOLDER/data/train-00003-of-00012.parquet
                                                 FOLDER/README.md      written last

The recipe ``publish`` also gives ``run`` a schema, and writes a full dataset card. See
``tokenmill.data.publishing``.

Source of the layout: huggingface.co/docs/hub, pages datasets-manual-configuration and
datasets-file-names-and-splits.
"""

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import yaml

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.config.values import added
from tokenmill.data.batches import Batch
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.document import ByteSink
from tokenmill.data.flat_tables.batches import restore_batches
from tokenmill.data.flat_tables.parquet import convert_to_arrow, join_parquet
from tokenmill.data.formats.tables import COLUMNS, TableSink
from tokenmill.data.publishing.destination import Destination, check_upload
from tokenmill.data.publishing.layout import build_glob, find_splits, place_files
from tokenmill.data.publishing.reading import read_published, restore_infinities
from tokenmill.data.publishing.survey import Survey
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.writers import PortWriter, WriterConfig
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import checker
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.published import FILE_LIST
from tokenmill.run_folder.republishing import check_moved_destination, list_former_outputs

_TYPED_WORKLOAD = Workload(max_shard_bytes=500_000_000, memory_bytes=2_000_000_000)


@dataclass(frozen=True, kw_only=True)
class DatasetExportConfig:
    """Options of the Parquet export."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    split: str = "train"
    """Name of the split: letters, digits, ``_`` and ``.``."""
    level: int = 3
    """zstd level of the Parquet files."""
    group_bytes: int = 32_000_000
    """Size of a Parquet row group, in bytes of text."""
    schema_input: str = added("")
    """Name of the input that holds the schema from ``publishing.jobs.run_schema``.

    If empty, the metadata is written as one column of JSON.
    """

    def __post_init__(self) -> None:
        if not re.fullmatch(r"\w+(\.\w+)*", self.split):
            raise ConfigError(
                "invalid split name", where="split", expected="letters, digits, _ and .", got=self.split
            )


@dataclass(frozen=True, kw_only=True)
class FolderConfig:
    """Destination of a dataset."""

    folder: str
    """Path or URL of the destination folder, which may be ``hf://datasets/NAME/REPOSITORY``."""
    input: str = "dataset"
    """Name of the input with the files of the dataset."""
    licence: str = ""
    """Identifier of the licence to state in the dataset card."""
    private: bool = added(True)
    """Whether the Hub repository is private. An existing one with the other visibility is refused."""
    allow_uncleaned: bool = added(False)
    """Publish documents from before their run's PII removal, removal of secrets or decontamination."""


@role("dataset")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, *filter(None, [config.schema_input])), gives=("dataset",)
    )
)
# A workload changes the sharding. Without a schema there is none, so that stored runs keep their shards.
@workload(lambda config: _TYPED_WORKLOAD if config.schema_input else None)
def run(config: DatasetExportConfig, task: Task) -> None:
    """Write the shard's documents as one Parquet file, named as ``datasets`` expects.

    Raises:
        InputError: an input file is missing.
        FormatError: a document cannot be written, or too much of the input cannot be read.
    """
    name = f"data/{config.split}-{task.shard.index:05d}-of-{task.num_shards:05d}"
    if config.schema_input:
        _write_typed(f"dataset/{name}.parquet", config, task)
        return
    account = account_of(task)
    writer = WriterConfig(format="parquet", level=config.level, group_bytes=config.group_bytes)
    with PortWriter(task, "dataset", writer, name=name) as file:
        for document in read_documents(pieces_of(task, config.reader.input), config.reader, account):
            file.write(document)
    report_reading(task, account)


def _write_typed(name: str, config: DatasetExportConfig, task: Task) -> None:
    """Write a Parquet file with the typed columns that the schema job found.

    A shard without documents gets no file.
    """
    survey = Survey()
    survey.merge(storage.read_json(pieces_of(task, config.schema_input)[0].url))
    remaining_batches = read_published(
        task, config.reader, keeps_rows=survey.keeps_rows, keeps_columns=survey.keeps_columns
    )
    first_batch = next(remaining_batches, None)
    if first_batch is None:
        return
    batches = itertools.chain([first_batch], remaining_batches)
    with task.output(name) as file:
        if survey.keeps_columns:
            plan = survey.table.make_plan()
            parts = (convert_to_arrow(restore_batches(batch), plan) for batch in batches)
            join_parquet(parts, plan, file, level=config.level, group_bytes=config.group_bytes)
        else:
            _write_metadata_as_columns(batches, survey, file, config)


def _write_metadata_as_columns(
    batches: Iterator[Batch], survey: Survey, file: ByteSink, config: DatasetExportConfig
) -> None:
    """Write the documents as Parquet, with a typed column for each key of their metadata."""
    sink = TableSink(file, "parquet", level=config.level, group_bytes=config.group_bytes, types=survey.types)
    try:
        for batch in batches:
            if survey.keeps_rows:
                restore_infinities(batch)
            for document in batch:
                sink.write(document)
        sink.close()
    except BaseException:
        sink.abandon()
        raise


@role("publication")
@checker(check_upload)
@ports(lambda config: Ports(needs=(config.input,), gives=("folder",)))
def run_folder(config: FolderConfig, task: Task) -> None:
    """Copy the files of a dataset to the destination folder and write its dataset card.

    The job runs as one shard (``mode: whole``).

    A folder is complete once its README.md exists. Files already copied are skipped.

    Raises:
        InputError: the job has no such input.
        StorageError: a file could not be written, or differs from what was written.
    """
    files = {piece.name[piece.name.index("data/") :]: piece for piece in pieces_of(task, config.input)}
    check_moved_destination(task.job_url, config.folder)
    destination = Destination(config.folder)
    existing_files = destination.prepare(private=config.private)
    files = place_files(files, existing_files)
    # Collect the sizes for the dataset card, and the checksums for the job's list of published files.
    counts: dict[str, tuple[int, int]] = {}  # split -> number of rows and uncompressed bytes
    copied = []
    for path, piece in files.items():
        digest = storage.sha256_of(piece.url)
        num_rows, num_bytes = _size_of(piece)
        split = path.rpartition("/")[2].rsplit("-", 3)[0]  # "data/train-00003-of-00012.parquet" -> "train"
        split_rows, split_bytes = counts.get(split, (0, 0))
        counts[split] = split_rows + num_rows, split_bytes + num_bytes
        copied.append({"path": path, "bytes": piece.num_bytes, "rows": num_rows, "sha256": digest})
        task.counters.add("documents", num_rows)
    stale_paths = []
    # After documents were removed, a split may have fewer files than when it was last published.
    if list_former_outputs(JobFolder(task.job_url)):
        stale_paths = [
            path
            for path, split in find_splits(existing_files).items()
            if split in counts and path not in files
        ]
    destination.write(files, card(counts, config.licence, list(files)), task, stale_paths)
    with task.output(FILE_LIST) as file:
        file.write(storage.dump_json({"folder": config.folder, "files": copied}))


def _size_of(piece: Piece) -> tuple[int, int]:
    """Return the number of rows of a Parquet file and their uncompressed size in bytes."""
    parquet = optional("pyarrow.parquet", "describing a dataset")
    with storage.open_input(piece.url) as file:
        metadata = parquet.ParquetFile(file).metadata
        groups = [metadata.row_group(index) for index in range(metadata.num_row_groups)]
        return metadata.num_rows, sum(group.total_byte_size for group in groups)


def card(counts: dict[str, tuple[int, int]], licence: str = "", paths: Sequence[str] = ()) -> bytes:
    """Build the README.md of a dataset, with the YAML front matter that ``datasets`` reads.

    Args:
        counts: the number of rows and bytes of each split.
        licence: the licence's identifier. It is left out if empty.
        paths: the data files, needed if they are in subfolders.
    """
    splits = sorted(counts)
    total = sum(num_bytes for _, num_bytes in counts.values())
    header: dict[str, Any] = {"license": licence} if licence else {}
    header |= {
        "configs": [
            {
                "config_name": "default",
                "data_files": [{"split": split, "path": build_glob(split, paths)} for split in splits],
            }
        ],
        "dataset_info": {
            "features": [{"name": name, "dtype": "string"} for name in COLUMNS],
            "splits": [
                {"name": split, "num_bytes": counts[split][1], "num_examples": counts[split][0]}
                for split in splits
            ],
            "dataset_size": total,
        },
    }
    rows = "".join(f"| {split} | {counts[split][0]:,} |\n" for split in splits)
    text = (
        f"---\n{yaml.safe_dump(header, sort_keys=False)}---\n\n| split | documents |\n|---|---|\n{rows}\n"
        "`metadata` is a JSON object.\n"
    )
    return text.encode()

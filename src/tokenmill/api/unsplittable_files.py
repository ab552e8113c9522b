"""Warn in a plan about large input files that cannot be split among tasks.

One task must read such a file alone, which can delay the whole job. ``plan_view`` shows these warnings.
"""

from collections.abc import Sequence

from tokenmill import storage
from tokenmill.api.planned_files import find_readers
from tokenmill.base.extras import optional
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.sizes import target_bytes
from tokenmill.run_folder.listing.file_formats import COMPRESSIONS, FileFormat, is_splittable
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.locations import files_of_paths
from tokenmill.run_folder.reporting import units

MIN_LARGE_BYTES = 32_000_000
"""One task reads a smaller file within seconds, so splitting it would gain little."""
_MIN_SHARE = 0.01
"""A file below this share of its input is not reported, since a hundred other tasks still have work."""
_ALWAYS_LARGE_BYTES = 2_000_000_000
"""From this size on, a file is reported even if it is below ``_MIN_SHARE`` of its input."""
_COMPRESSION_RATIO = 3
_MAX_OPENED_FILES = 3
_AS_JSON_LINES = "split it into smaller files, or save it as uncompressed .jsonl or as Parquet"


def describe_unsplittable_files(recipe: Recipe, jobs: Sequence[Job], run_url: str) -> list[str]:
    """Return a warning for each input with a file that is much larger than a shard and cannot be split."""
    warnings: dict[str, str] = {}
    for name, (job, _) in find_readers(recipe, jobs):
        if name in warnings or job.layout != "array" or job.sharding.mode != "pieces":
            continue
        large_files = _list_large_files(job, files_of_paths(recipe.inputs[name], name, run_url))
        for position, file in enumerate(large_files):
            if obstacle := _find_obstacle(file, may_open=position < _MAX_OPENED_FILES):
                size = units.size(file.num_bytes)
                warnings[name] = f"one task of {job.name} must read all of {file.name} ({size}), {obstacle}"
                break
    return list(warnings.values())


def _list_large_files(job: Job, files: Sequence[InputFile]) -> list[InputFile]:
    """Return the files that would delay a job if each were one shard, the largest first."""
    sizes = {file: _estimate_unpacked_bytes(file) for file in files}
    total_bytes = sum(sizes.values())
    delaying_bytes = min(_MIN_SHARE * total_bytes, _ALWAYS_LARGE_BYTES)
    min_bytes = max(MIN_LARGE_BYTES, 1.5 * target_bytes(job, total_bytes), delaying_bytes)
    large_files = [file for file in files if sizes[file] >= min_bytes]
    return sorted(large_files, key=sizes.__getitem__, reverse=True)


def _estimate_unpacked_bytes(file: InputFile) -> int:
    is_packed = file.name.lower().rpartition(".")[2] in COMPRESSIONS
    return file.num_bytes * (_COMPRESSION_RATIO if is_packed else 1)


def _find_obstacle(file: InputFile, *, may_open: bool) -> str:
    """Return the reason why tasks cannot share a file, with the remedy.

    Returns an empty string if they can, or if the file is a single document.
    """
    file_format = find_type(file.url).record
    if file_format is None:
        return ""
    if not is_splittable(file.name):
        return _describe_unsplittable(file_format)
    if not storage.is_local(file.url) and file_format.is_split_only_locally:
        return "since this format can be split only as a local file; download it with `tokenmill fetch`"
    try:
        return _inspect_file(file, file_format.name) if may_open else ""
    except (TokenmillError, OSError, ValueError):  # the job that reads the file reports it in full
        return ""


def _describe_unsplittable(file_format: FileFormat) -> str:
    """Return the reason and the remedy for a format that cannot be split. Empty for a single document."""
    if file_format.holds == "rows" or file_format.name == "text":
        return f"since this kind of file cannot be split; {_AS_JSON_LINES}"
    if file_format.holds == "records" or file_format.splittable:
        return "since a file with this compression cannot be split; decompress it"
    return ""


def _inspect_file(file: InputFile, format_name: str) -> str:
    """Open a file whose format is normally splittable, and return the reason if this one is not."""
    if format_name == "parquet":
        parquet = optional("pyarrow.parquet", "reading Parquet files")
        with storage.open_input(file.url) as opened:
            if parquet.read_metadata(opened).num_row_groups == 1:
                return "since it has only one row group; write it with a smaller row_group_size"
    if format_name == "jsonl" and file.name.lower().endswith(".zst"):
        from tokenmill.data.document import is_documents_file  # deferred: few plans have such files

        with storage.open_input(file.url) as opened:
            if not is_documents_file(opened):
                return f"since only the zstd files of tokenmill can be split; {_AS_JSON_LINES}"
    return ""

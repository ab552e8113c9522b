"""Small shared definitions of ``storage``: file descriptions, a run's file names, and S3 URL parsing."""

from dataclasses import dataclass, field

# The names of files and folders in a run folder. Other modules import them rather than spelling them out.
# They are in this layer because ``sharing`` chooses a file's mode by its name.
OBJECTS = "objects"
OBJECT_COMPLETE = ".complete"
"""The marker file that is written last into the folder of a stored model or other object.

It is needed because an object store cannot rename a finished folder into place.
"""
OBJECT_EXPORTED = ".exported"
"""The marker of a stored model that is the base of an exported adapter. ``gc`` keeps such a model."""
PICKLES = "pickles"
RUN_JSON = "run.json"
COMMAND_JSON = "command.json"
RECORD_JSON = "run_record.json"
JOB_YAML = "job.yaml"
MANIFEST_JSON = "manifest.json"


@dataclass(frozen=True, kw_only=True)
class FileInfo:
    """A stored file."""

    url: str
    """Absolute path or URL."""
    num_bytes: int
    version: str = field(default="", compare=False)
    """A string that changes with the file, such as its size and ETag (see ``versions``). May be empty."""
    has_ranges: bool = field(default=True, compare=False)
    """Whether the file's server supports range requests."""


@dataclass(frozen=True, kw_only=True)
class Upload:
    """A multipart upload that is neither completed nor aborted."""

    url: str
    """The URL of the object that the upload would create."""
    upload_id: str
    started: float
    """The Unix start time by the store's clock, or the current time if the store reports none."""


def bucket_and_key(url: str) -> tuple[str, str]:
    """Split a URL such as ``s3://bucket/run/job.yaml`` into its bucket and key."""
    bucket, _, key = url.partition("://")[2].partition("/")
    return bucket, key


@dataclass(frozen=True, kw_only=True)
class FileRange:
    """A range of bytes read from a file, with the file's total size and version."""

    data: bytes
    num_bytes: int
    """Size of the whole file."""
    version: str = ""
    """Changes with the file's content; empty if the store has no such value."""

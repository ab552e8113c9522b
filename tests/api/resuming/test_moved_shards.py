"""The comparison of token shards before a changed training job continues."""

from tokenmill.api.resuming.obstacles import _is_same_file
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.input_files import InputFile


def test_shard_that_was_overwritten_at_the_same_size_does_not_count_as_moved(tmp_path):
    path = tmp_path / "0.tokens"
    path.write_bytes(b"new!")
    fields = {"url": str(path), "name": path.name, "num_bytes": 4}
    planned = Piece(**fields, file_index=0, start=0, end=4, version="4 100")
    assert _is_same_file(planned, InputFile(**fields, version="4 100"))
    assert not _is_same_file(planned, InputFile(**fields, version="4 200"))

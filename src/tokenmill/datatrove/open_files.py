"""Complete the files that the steps of a rank leave open, as the exit of datatrove's own process would."""

import bz2
import contextlib
import gc
import gzip
import io
import lzma
from collections.abc import Iterator
from typing import Any


@contextlib.contextmanager
def complete_open_files() -> Iterator[None]:
    """After a block that succeeds, flush all plain files, and close its compressed and remote ones.

    Those are valid only once they are closed. A plain file stays open, since a module may keep it for the
    next rank.
    """
    from fsspec.spec import AbstractBufferedFile  # deferred: datatrove brings it

    compressed = (gzip.GzipFile, bz2.BZ2File, lzma.LZMAFile)
    plain = (io.BufferedWriter, io.BufferedRandom)
    earlier = _find_files((*compressed, AbstractBufferedFile))
    yield
    # Each layer writes into the next one.
    files = _find_files((io.TextIOWrapper, *compressed, AbstractBufferedFile, *plain))
    for file in files:
        with contextlib.suppress(ValueError, BrokenPipeError):  # it is closed, or its reader has ended
            if isinstance(file, (io.TextIOWrapper, *plain)):
                file.flush()
            elif file not in earlier and file.writable():
                file.close()


def _find_files(classes: tuple[type, ...]) -> list[Any]:
    """Return this process's instances of some classes, in the order of the classes."""
    objects = gc.get_objects()
    types = set(map(type, objects))
    order = {cls: index for index, base in enumerate(classes) for cls in types if base in cls.__mro__}
    return sorted((item for item in objects if type(item) in order), key=lambda item: order[type(item)])

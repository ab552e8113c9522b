"""Loads an encoder from a Hugging Face folder, or from the archive that ``trained.encoder_files`` writes."""

import contextlib
import shutil
import tarfile
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tokenmill import storage
from tokenmill.errors import FormatError, InputError, MissingExtraError
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.storage.model_files import choose_weights, read_weight_map

if TYPE_CHECKING:
    from tokenmill.data.encoders import SequenceClassifier


PACKAGES = ("transformers", "torch")
"""The optional packages that an encoder model needs."""
_SMALL_FILES = (".json", ".txt", ".model", "README.md")


def urls_of(model_path: str) -> list[str]:
    """Return the URLs of the files in a model's folder, or of its single archive."""
    return [file.url for file in storage.list_files(storage.absolute(model_path))] or [model_path]


@contextlib.contextmanager
def folder_of(urls: Iterable[str]) -> Iterator[Path]:
    """Yield a temporary folder that holds a model, given its files' URLs or its archive.

    Raises:
        InputError: config or weights are missing.
        FormatError: the archive is damaged.
    """
    files = sorted(set(urls))
    with tempfile.TemporaryDirectory(prefix="tokenmill-encoder-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        if len(files) == 1 and files[0].endswith(".tar"):
            _unpack(files[0], folder)
        else:
            for url in _select_needed_files(files):
                _link_or_copy(url, folder / url.rpartition("/")[2])
        yield folder


def _select_needed_files(urls: list[str]) -> list[str]:
    """Select the files needed to load a model: config, tokenizer, card and one format of weights.

    They are taken from the folder of the topmost config.json.
    """
    model_folder = min((url for url in urls if url.endswith("/config.json")), key=len, default="").rpartition(
        "/"
    )[0]
    in_folder = [url for url in urls if url.rpartition("/")[0] == model_folder]
    names = [url.rpartition("/")[2] for url in in_folder]
    chosen = choose_weights(
        names, lambda name: read_weight_map(storage.read_json(f"{model_folder}/{name}"), model_folder)
    )
    weights = [
        f"{model_folder}/{name}"
        for name in chosen
        if name.endswith(".safetensors") or name.startswith("pytorch_model")
    ]
    if not model_folder or not weights:
        raise InputError(
            "the path is not a model folder",
            where=model_folder or "".join(urls[:1]),
            expected="config.json, and model.safetensors or pytorch_model.bin",
            got=", ".join(url.rpartition("/")[2] for url in urls[:8]),
            fix="pass the whole folder, or OWNER/NAME on the Hub; for a fastText model, use the block "
            "`classifier`",
        )
    return weights + [url for url in in_folder if url.endswith(_SMALL_FILES)]


def _link_or_copy(url: str, path: Path) -> None:
    """Make a file available at ``path``: as a symlink if it is local or cached, otherwise as a copy."""
    if storage.is_local(local := storage.cached_copy(url) or url):
        path.symlink_to(storage.local_path(local).absolute())
        return
    with storage.open_input(url) as source, path.open("wb") as target:
        shutil.copyfileobj(source, target, 1 << 24)


def _unpack(url: str, folder: Path) -> None:
    try:
        with storage.open_input(url) as file, tarfile.open(fileobj=file, mode="r:") as archive:
            _extract(archive, folder)
    except tarfile.TarError as error:
        raise FormatError("the archive of a model is damaged", where=url, got=str(error)) from error


def _extract(archive: tarfile.TarFile, folder: Path) -> None:
    """Write the regular files of an archive under their base names."""
    for member in archive:
        source = archive.extractfile(member) if member.isfile() else None
        if source:
            with (folder / Path(member.name).name).open("wb") as target:
                shutil.copyfileobj(source, target, 1 << 24)


def load_encoder(
    folder: Path, resources: Resources, *, where: str, new_head: bool = False, **options: Any
) -> "SequenceClassifier":
    """Load the encoder in a folder, on the GPU if the job has one.

    ``options`` are passed to ``EncoderOptions``.

    Raises:
        MissingExtraError: torch or transformers is not installed.
    """
    try:
        from tokenmill.data import encoders
    except ModuleNotFoundError as error:
        raise MissingExtraError.of(str(error.name), "encoders", "encoder classifiers") from error
    if resources.gpus:
        encoders.require_given_gpu(where)
    device = "auto" if resources.gpus else "cpu"
    encoder_options = encoders.EncoderOptions(device=device, num_threads=resources.cpus, **options)
    return encoders.SequenceClassifier(folder, encoder_options, where=where, new_head=new_head)

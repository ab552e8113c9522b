"""Read tensors from the weight files of a Hugging Face model folder.

The weights may be ``*.safetensors`` or PyTorch's ``*.bin`` files, either a single file or several with an
index. Files in an object store or on the Hub are downloaded when they are first needed. ``convert.HfModel``
reads its weights through ``WeightFiles``, and the GGUF reader uses ``LocalCopies`` too.
"""

import pickle
import shutil
import tempfile
import weakref
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol

import safetensors
import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.errors import FormatError, InputError
from tokenmill.executors.references.model_names import download_hub_file
from tokenmill.storage.git_lfs import refuse_pointer_file
from tokenmill.storage.model_files import LAYOUTS, MTP_FILE, read_weight_map

_FETCH_AGAIN = (
    "copy the file again, or if its download was interrupted: hf download OWNER/NAME --force-download"
)
INDEX_NAME, ONE_FILE = LAYOUTS[0]
_MAX_MAPPED_BYTES = 64 << 20
"""Number of bytes read after which a file is memory-mapped again.

All pages that were read through one mapping stay resident as long as any tensor uses that mapping.
"""
_NUM_RECENT = 3
"""Number of recent tensors that ``locate`` searches.

The stacked gate, up and down projections of experts are read in turn.
"""


class WeightSource(Protocol):
    """A source of stored tensors, which lists their ``names`` and reads each by name."""

    names: list[str]

    def read(self, name: str) -> Tensor:
        """Return the tensor ``name``, as it is stored."""


class RenamedWeights:
    """A view of some tensors of ``weights``. ``stored_names`` maps each new name to the stored one."""

    def __init__(self, weights: WeightSource, stored_names: Mapping[str, str]) -> None:
        self._weights = weights
        self._stored_names = stored_names
        self.names = list(stored_names)

    def read(self, name: str) -> Tensor:
        """Return a tensor by its name in the view."""
        return self._weights.read(self._stored_names[name])


class WeightFiles:
    """The tensors in the weight files of a Hugging Face folder, listed in ``names``.

    ``declares_mtp`` says that the folder's config declares MTP blocks, which may be in a file of their own.

    Raises:
        InputError: the folder has no weight files.
        FormatError: a file is damaged.
    """

    def __init__(self, folder_url: str, *, declares_mtp: bool = False) -> None:
        self._folder = folder_url
        self._copies = LocalCopies()
        # The URL and the tensors of the most recently loaded ``*.bin`` file.
        self._opened: tuple[str, Mapping[str, Tensor]] = ("", {})
        # The URL and the handle of the memory-mapped safetensors file.
        self._mapped: tuple[str, Any] = ("", None)
        self._mapped_bytes: dict[str, int] = {}  # the size of each tensor that was read through that mapping
        self._recent: deque[tuple[str, weakref.ref[Tensor]]] = deque(maxlen=_NUM_RECENT)
        self._files = self._find_files()
        mtp_url = storage.join(folder_url, MTP_FILE)
        if declares_mtp and storage.exists(mtp_url):
            self._files |= {name: mtp_url for name in self._names_in(mtp_url) if name not in self._files}
        self.names = list(self._files)
        self.urls = sorted(set(self._files.values()))

    def _find_files(self) -> dict[str, str]:
        """Return the URL of the file that holds each tensor, by the tensor's name."""
        for index_name, single_file_name in LAYOUTS:
            url = storage.join(self._folder, index_name)
            if storage.exists(url):
                weight_map = read_weight_map(storage.read_json(url), url)
                return {name: storage.join(self._folder, file) for name, file in weight_map.items()}
            url = storage.join(self._folder, single_file_name)
            if storage.exists(url):
                return dict.fromkeys(self._names_in(url), url)
        raise InputError(
            "the model folder has no weight files",
            where=self._folder,
            expected=" or ".join(single for _, single in LAYOUTS),
            fix="copy the whole folder of the model there",
        )

    def _names_in(self, url: str) -> list[str]:
        if url.endswith(".bin"):
            return list(self._open_pytorch(url))
        with self._open_safetensors(url) as file:
            return list(file.keys())

    def read(self, name: str) -> Tensor:
        """Return the tensor ``name``, as it is stored.

        Raises:
            InputError: the tensor's file is missing.
            FormatError: the tensor's file is damaged.
        """
        url = self._files[name]
        if url.endswith(".bin"):
            return self._open_pytorch(url)[name]
        # Map the file again after many bytes, and also when a tensor is read a second time, because two reads
        # of one tensor must not share their memory.
        needs_remap = name in self._mapped_bytes or sum(self._mapped_bytes.values()) > _MAX_MAPPED_BYTES
        if self._mapped[0] != url or needs_remap:
            self._mapped = url, self._open_safetensors(url)
            self._mapped_bytes = {}
        value: Tensor = self._mapped[1].get_tensor(name)
        self._mapped_bytes[name] = value.nbytes
        # Copy vectors. A model keeps norm weights unconverted, and they would keep the whole mapping alive.
        if value.ndim < 2:
            return value.clone()
        self._recent.append((name, weakref.ref(value)))
        return value

    def locate(self, view: Tensor) -> dict[str, Any]:
        """Return where a view of a recently read tensor is stored.

        The result has the file, the tensor's name, and the view's start and strides in elements, as a
        checkpoint's index records them. It is empty if ``view`` is not part of such a tensor.
        """
        for name, reference in self._recent:
            stored = reference()
            if stored is None or stored.dtype != view.dtype:
                continue
            start = (view.data_ptr() - stored.data_ptr()) // stored.itemsize
            if 0 <= start < stored.numel():
                return {
                    "file": self._files[name],
                    "tensor": name,
                    "start": start,
                    "strides": list(view.stride()),
                }
        return {}

    def _open_safetensors(self, url: str) -> Any:
        try:
            return safetensors.safe_open(str(self._copies.path_of(url)), framework="pt")
        except safetensors.SafetensorError as error:
            refuse_pointer_file(self._copies.path_of(url), url)
            raise FormatError(
                "a weight file is damaged", where=url, got=str(error), fix=_FETCH_AGAIN
            ) from error

    def _open_pytorch(self, url: str) -> Mapping[str, Tensor]:
        """Return the tensors of a PyTorch ``*.bin`` file. The most recently opened file stays cached."""
        if self._opened[0] != url:
            self._opened = (url, _load_pickle(self._copies.path_of(url), url))
        return self._opened[1]


def _load_pickle(path: Path, url: str) -> Mapping[str, Tensor]:
    """Load a PyTorch ``*.bin`` file with ``weights_only``, which refuses to run code in the pickle."""
    try:
        try:
            tensors = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
        except RuntimeError as error:
            if "mmap" not in str(error):
                raise
            # PyTorch's format before 1.6 cannot be memory-mapped.
            tensors = torch.load(path, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as error:
        refuse_pointer_file(path, url)
        if "not in the zipfile format" in str(error):  # torch 2.16 no longer reads the old format safely
            raise FormatError(
                "a weight file is in PyTorch's pre-1.6 format, and may contain objects other than tensors",
                where=url,
                got=f"torch {torch.__version__}, which cannot read that format without running its code",
                fix="use a model that is stored as *.safetensors, or import this one with torch 2.13",
            ) from error
        raise FormatError(
            "a weight file contains objects other than tensors, and was not loaded because it could run code",
            where=url,
            got=str(error).partition(" This file")[0][:300],
            fix="use a model that is stored as *.safetensors",
        ) from error
    except (RuntimeError, EOFError) as error:
        raise FormatError(
            "a weight file is damaged", where=url, got=str(error)[:300], fix=_FETCH_AGAIN
        ) from error
    if not isinstance(tensors, Mapping) or not all(isinstance(value, Tensor) for value in tensors.values()):
        raise FormatError(
            "a weight file does not hold a dict of tensors", where=url, got=type(tensors).__name__
        )
    return tensors


class LocalCopies:
    """Local copies of a model's files, each downloaded at most once.

    Files from the Hub go into the Hub's cache. Other remote files go into a temporary folder, which is
    deleted with this object.
    """

    def __init__(self) -> None:
        self._folder: Path | None = None
        self._paths: dict[str, Path] = {}

    def path_of(self, url: str) -> Path:
        """Return the local path of a file, downloading it first if it is remote.

        Raises:
            InputError: there is no such file.
            MissingExtraError: the package for this kind of URL is not installed.
        """
        if storage.is_local(url):
            path = storage.local_path(url)
            if not path.is_file():
                raise InputError(
                    "a model file is missing",
                    where=url,
                    expected="a file",
                    fix="copy the whole folder of the model there",
                )
            return path
        if url not in self._paths:
            self._paths[url] = Path(download_hub_file(url)) if storage.is_hub(url) else self._download(url)
        return self._paths[url]

    def _download(self, url: str) -> Path:
        if self._folder is None:
            self._folder = Path(tempfile.mkdtemp(prefix="tokenmill-model-"))
            weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)
        path = self._folder / f"{len(self._paths)}-{url.rpartition('/')[2]}"
        with storage.open_input(url) as source, path.open("wb") as target:
            shutil.copyfileobj(source, target, 1 << 24)
        return path

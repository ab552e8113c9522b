"""Pin the stored weights of a loaded model, so that another process can load exactly the same ones.

The Python API (``api.model``) records a digest when it loads a model. Later, the name that the user gave may
refer to other weights: its run was trained again or has saved a newer checkpoint, its folder was overwritten,
or its repository on the Hub has a new commit. ``PinnedModel.find_name`` looks for a name that still matches
the digest.
"""

import contextlib
import hashlib
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.errors import IdentityError, TokenmillError
from tokenmill.executors.references.adapter_names import find_base
from tokenmill.executors.references.model_digests import stamp_model
from tokenmill.executors.references.model_names import describe_commit
from tokenmill.inference.loading import LoadedModel
from tokenmill.inference.resolving import ResolvedModel, resolve_model
from tokenmill.run_folder.files.paths import has_manifest, parse_job_path
from tokenmill.run_folder.listing.options import split_options


@dataclass(frozen=True, kw_only=True)
class PinnedModel:
    """The checkpoint that a model name resolved to, and the checkpoint's digest at that time."""

    source: ResolvedModel
    exact_name: str
    digest: str

    def find_name(self) -> str:
        """Return a model name that currently resolves to the weights with the recorded digest.

        The name that the user gave is preferred, unless the job that wrote the weights is unfinished.

        Raises:
            IdentityError: the weights have been replaced or removed.
        """
        source = self.source
        names = [self.exact_name, source.url]
        writer = parse_job_path(source.url)
        # An unfinished job may save a newer checkpoint at any moment, which the user's name would then mean.
        if writer is None or has_manifest(writer.job_url):
            names.insert(0, source.place)
        for name in dict.fromkeys(names):
            with contextlib.suppress(TokenmillError, OSError):  # the name no longer resolves
                model = resolve_model(name + source.typed_options, is_dry_run=True)
                if _compute_digest(model) == self.digest:
                    return name + source.typed_options
        subject = "the adapter or its base model has" if source.is_adapter else "its files have"
        raise IdentityError(
            "the weights of the loaded model no longer exist in storage",
            where=source.place,
            expected=f"the weights that were loaded from {source.url}",
            got=f"{subject} been replaced or removed since",
            fix=f"restore the earlier files; or pass the name {source.place!r}, to use its current weights",
        )


def pin_model(place: str, url: str) -> PinnedModel:
    """Record the weights that were just loaded from ``url``, which the user named ``place``."""
    location = split_options(place)[0]
    source = ResolvedModel(place=location, url=url, typed_options=place.removeprefix(location))
    return PinnedModel(source=source, exact_name=source.exact_name, digest=_compute_digest(source))


def fingerprint_model(model: LoadedModel, *server_options: object) -> str:
    """Return a digest of everything that decides a served model's answers, for ``/v1/models``.

    It is the same after a restart with the same files and options. It is empty for a model without files.
    """
    weights = _compute_digest(ResolvedModel(place=model.url, url=model.url)) if model.url else ""
    if not weights:
        return ""
    tokenizer = model.tokenizer
    engine = model.engine.config
    parts = (
        weights,
        (tokenizer.sha256, tokenizer.special.chat_template, tokenizer.prompt_defaults),
        (engine.dtype, engine.weights, engine.cache_dtype, engine.seq_len),
        server_options,
    )
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:16]


def _compute_digest(model: ResolvedModel) -> str:
    """Return the commit of a Hub model, or the digest of the files of any other model.

    The digest of an adapter includes that of its base model.
    """
    commit = describe_commit(model.url)
    digest = commit if storage.is_hub(commit) else stamp_model(model.url)
    if not model.is_adapter:
        return digest
    base = resolve_model(find_base(model.url, model.place).model + model.typed_options, is_dry_run=True)
    return f"{digest} {_compute_digest(base)}"

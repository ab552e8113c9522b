"""The jobs of the passes over a corpus that does not exist yet; ``--plan`` measures one that does."""

from dataclasses import dataclass
from typing import NamedTuple

from tokenmill.api.removal import decoding
from tokenmill.api.training_summary import steps
from tokenmill.data.removal import earlier, scan, staging
from tokenmill.operations.passes.steps import StepLoad, plan_jobs
from tokenmill.operations.verify import run_checksums
from tokenmill.run_folder.jobs.job import Recipe

_RECORD_BYTES = 30_000
"""Of the commit record, the attempt's record and the log of one shard, with their samples."""


class Files(NamedTuple):
    """Some files of a run."""

    number: int = 0
    num_bytes: float = 0


_NONE = Files()


@dataclass(frozen=True, kw_only=True)
class CorpusSize:
    """The files that a run stores; released ones are left out."""

    outputs: Files
    """All of them."""
    documents: Files
    """Of all jobs, kept and dropped."""
    tokenized: Files
    """Those documents that became tokens; none if they are released, so that a takedown decodes tokens."""
    tokens: Files
    """Merged or not."""
    merged: Files = _NONE
    signatures: Files = _NONE
    earlier_signatures: Files = _NONE
    num_documents: float
    """That a training has read."""
    num_jobs: int
    num_shards: int
    """Of all jobs together."""


def plan_passes(size: CorpusSize) -> list[Recipe]:
    """Return a takedown with a hit in every file, a verification and a summary, for ``preview_recipe``."""
    changed = Files(
        size.documents.number + size.tokens.number, size.documents.num_bytes + size.tokens.num_bytes
    )
    rows = size.num_documents * steps.ROW_BYTES
    metadata = StepLoad(steps.run_metadata, *size.tokenized)
    loads = {
        "remove": [
            StepLoad(earlier.run_bands, *size.earlier_signatures),
            StepLoad(earlier.run_duplicates, *(size.signatures if size.earlier_signatures.number else _NONE)),
            StepLoad(scan.run_rules, *size.documents),
            StepLoad(decoding.run_decode, *(_NONE if size.tokenized.number else size.tokens)),
            StepLoad(scan.run_keys, size.documents.number, size.documents.num_bytes * scan.KEYS_SHARE),
            StepLoad(scan.run_copies, *size.documents),
            StepLoad(scan.run_names, *size.merged),
            StepLoad(decoding.run_tokens, *size.tokens),
            StepLoad(scan.run_excerpts, size.num_shards, size.num_shards * _RECORD_BYTES),
            StepLoad(scan.run_check, *changed),
            StepLoad(staging.run_rewrite, *changed),
            StepLoad(staging.run_records, size.num_jobs, size.num_shards * _RECORD_BYTES),
        ],
        "verify": [StepLoad(run_checksums, *size.outputs)],
        "training-summary": [
            StepLoad(steps.run_count, size.merged.number or size.tokens.number, rows),
            StepLoad(steps.run_trace, size.merged.number, rows),
            metadata,
            StepLoad(steps.run_domains, steps.count_domain_parts(metadata.num_bytes), metadata.stored_bytes),
        ],
    }
    return [Recipe(name=name, inputs={}, jobs=plan_jobs(own)) for name, own in loads.items()]

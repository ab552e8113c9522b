"""The jobs that import external models as checkpoints and export checkpoints for other programs.

    Hugging Face folder or GGUF file ──► run_import ──► checkpoint, tokenizer
    checkpoint, tokenizer ──► run_export ──► Hugging Face folder or GGUF file

This module only declares the jobs, so that ``tokenmill plan`` can load it without torch. ``importing`` and
``exporting`` do the work. The tokenizer includes the files that name its special tokens and its chat template
(see ``tokens.special``).

An imported model can be the ``checkpoint`` input of any training, evaluation or inference job.
"""

from tokenmill.executors.planning.estimate import EstimateRequest, Findings, checker
from tokenmill.executors.references.queued_models import refuse_replaced_models
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.training.checkpointing.pretrained_config import (
    ModelExportConfig,
    ModelImportConfig,
)


@role("import", model_from="model", tokenizer_from="model")
@ports(lambda _: Ports(needs=("model",), gives=("checkpoint", "tokenizer"), packages=("torch",)))
@Preloads(("tokenmill.training.checkpointing.importing", "tokenizers"))
def run_import(config: ModelImportConfig, task: Task) -> None:
    """Import a Hugging Face folder or one ``*.gguf`` file, given as the input ``model``.

    The outputs are ``checkpoint/`` and, if the model has a tokenizer, ``tokenizer/``.

    Raises:
        InputError: the input is not a model, or a file is missing.
        FormatError: the model is damaged or of an unknown family.
    """
    from tokenmill.training.checkpointing.importing import import_input  # plans need no torch

    refuse_replaced_models(task)
    import_input(config, task)


def _check_export(config: ModelExportConfig, request: EstimateRequest) -> Findings:
    from tokenmill.training.checkpointing.exportable import check_export  # it imports torch

    return check_export(config, request)


@role("export")
@checker(_check_export)
@ports(lambda _: Ports(needs=("checkpoint",), takes=("tokenizer",), gives=("model",), packages=("torch",)))
@Preloads(("tokenmill.training.checkpointing.exporting",))
def run_export(config: ModelExportConfig, task: Task) -> None:
    """Export a checkpoint as a Hugging Face folder or a GGUF file.

    The inputs are ``checkpoint`` and usually ``tokenizer``. For a folder, the output ``model/`` has the
    weights, the configs, the tokenizer with its chat template, and a model card. Otherwise it has
    ``model.gguf``, with a model card if ``gguf_card`` is set. An export for Ollama adds a ``Modelfile``, and
    always has a card.

    Raises:
        InputError: there is no checkpoint.
        FormatError: the checkpoint is damaged, or no model family supports its options.
    """
    from tokenmill.training.checkpointing.exporting import export_input  # plans need no torch

    export_input(config, task)

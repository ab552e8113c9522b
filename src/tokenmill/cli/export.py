"""``tokenmill export``: write a model in the format of Hugging Face, PEFT, GGUF or Ollama.

This module declares the options. The export itself is done by ``api.export_steps``.
"""

from dataclasses import dataclass
from typing import Annotated

import typer

from tokenmill.api.export_steps import ExportOptions, export_to
from tokenmill.api.options import AllowModulesOption, Output
from tokenmill.cli.command import command
from tokenmill.cli.generate import ModelArgument


@dataclass(frozen=True, kw_only=True)
class _Permissions:
    """Options that control what an export may publish or import."""

    public: Annotated[bool, typer.Option("--public", help="Let everyone read the repository on the Hub.")] = (
        False
    )
    trained_prompt: Annotated[
        bool | None,
        typer.Option(
            "--trained-prompt/--no-trained-prompt",
            help="Make the system prompt and template options from training the defaults of the chat "
            "template. This is on by default, except when --public would publish their text.",
        ),
    ] = None
    allow_modules: AllowModulesOption = None


_NO_PERMISSIONS = _Permissions()
_FormatOption = Annotated[
    str,
    typer.Option(
        "--format",
        metavar="NAME",
        help="Choose folder (Hugging Face), adapter (PEFT), gguf or ollama. The default is gguf for a "
        "name that ends in .gguf, and otherwise folder.",
    ),
]
_DtypeOption = Annotated[
    str,
    typer.Option(
        "--dtype",
        "--quantization",
        metavar="NAME",
        help="Store the weights as auto (no rounding), float32, bfloat16 or nf4. GGUF also has q8_0, "
        "q5_0, q4_1 and q4_0. With llama-quantize installed, it has q6_k, q5_k_m, q4_k_m and "
        "q3_k_m too.",
    ),
]


@command
def export(
    model: ModelArgument,
    folder: Annotated[
        str,
        typer.Argument(
            metavar="OUTPUT", help="A new or empty folder, a new file NAME.gguf, or hf://OWNER/NAME."
        ),
    ],
    kind: _FormatOption = "",
    dtype: _DtypeOption = "auto",
    tokenizer: Annotated[
        str,
        typer.Option("--tokenizer", metavar="FILE", help="Use this tokenizer instead of the model's own."),
    ] = "",
    *,
    permissions: _Permissions = _NO_PERMISSIONS,
    output: Output,
) -> None:
    """Export a model as a Hugging Face folder, a LoRA adapter, a GGUF file or an Ollama model.

    To upload the model to the Hub, give hf://OWNER/NAME as the destination.
    """
    options = ExportOptions(
        format=kind,
        dtype=dtype,
        tokenizer=tokenizer,
        public=permissions.public,
        trained_prompt=permissions.trained_prompt,
        allow_modules=tuple(permissions.allow_modules or ()),
    )
    export_to(folder, model, options, output)

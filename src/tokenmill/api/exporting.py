"""The public function ``tokenmill.export``, the Python form of the command ``tokenmill export``.

It saves a model or tokenizer that is a Python object to temporary files, and then calls ``export_steps``.
"""

from collections.abc import Sequence
from typing import Any, TypedDict, Unpack

from tokenmill.api.arguments import PathLike, called_from_python, check_keywords, path_text
from tokenmill.api.export_steps import OTHER_FORMAT_NAMES, Export, ExportOptions, export_to
from tokenmill.api.objects.arguments import store_model, store_tokenizer
from tokenmill.api.objects.models import is_model
from tokenmill.api.objects.store import open_store
from tokenmill.api.options import output_of_function
from tokenmill.config.values import build
from tokenmill.errors import ConfigError

_WHERE = "tokenmill.export"


class ExportKeywords(TypedDict, total=False):
    """The options of ``export``."""

    format: str
    dtype: str
    tokenizer: Any
    public: bool
    trained_prompt: bool | None
    allow_modules: str | Sequence[str]


def export(model: Any, output: PathLike, *, quiet: bool = False, **options: Unpack[ExportKeywords]) -> Export:
    """Export a model as a Hugging Face folder, a LoRA adapter, a GGUF file or an Ollama model.

    Args:
        model: anything that ``load_model`` takes or returns.
        output: a new or empty folder, a new file ``NAME.gguf``, or ``hf://OWNER/NAME``.
        quiet: show only warnings.
        options: the flags of ``tokenmill export``, such as ``format="adapter"`` or ``dtype="q8_0"``. For a
            model that was loaded with ``trained_prompt=False``, that is also the default here.

    Raises:
        ConfigError: an option is invalid.
        InputError: the model or its tokenizer does not exist.
        IdentityError: the destination is not empty.
    """
    check_keywords(options, ExportKeywords, _WHERE)
    folder = path_text(output, "output")
    kind = str(options.get("format"))
    if is_model(model) and OTHER_FORMAT_NAMES.get(kind, kind) == "adapter":
        fix = "model.save_pretrained(FOLDER) writes the adapter of a PEFT model"
        raise ConfigError(
            "a model in memory cannot be exported as an adapter", where=_WHERE, got="format adapter", fix=fix
        )
    values: dict[str, Any] = {**options, "is_in_memory": is_model(model)}
    if options.get("trained_prompt") is None and not getattr(model, "trained_prompt", True):
        values["trained_prompt"] = False
    if isinstance(options.get("allow_modules"), str):
        values["allow_modules"] = [options["allow_modules"]]
    with called_from_python(_WHERE), open_store() as store:
        tokenizer = options.get("tokenizer")
        values["tokenizer"] = "" if is_model(model) else store_tokenizer(tokenizer, store)
        export_options = build(ExportOptions, values, _WHERE)
        model_location = store_model(model, "model", store, tokenizer)
        return export_to(folder, model_location, export_options, output_of_function(quiet=quiet))

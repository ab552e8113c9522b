"""Carry the processor configs and licence files of a multimodal model from its import to its export.

An import packs these small files into one *companion* of the tokenizer, which is a file that every job passes
on together with ``tokenizer.json``. An export can therefore restore them after any number of training runs,
even if the published folder is gone.
"""

import json
import re
from collections.abc import Mapping

from tokenmill import storage
from tokenmill.errors import FormatError
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.modelfile import render_turns
from tokenmill.tokens.chat.prelude import add_prelude
from tokenmill.tokens.special import MULTIMODAL_NAME, TEMPLATE_NAME, dump_config, parse_companion
from tokenmill.tokens.tokenizer import Tokenizer

_OLD_TEMPLATE_NAME = "chat_template.json"
"""A transformers processor reads its chat template from this file or from ``TEMPLATE_NAME``.

It never reads the template in the tokenizer's config.
"""
CARRIED_NAMES = (
    r"(\w*processor|audio_tokenizer)_config\.json|chat_template\.json"
    r"|(LICEN[CS]E|NOTICE|USE_POLICY)[\w-]*(\.md|\.txt)?"
)
"""Pattern of the files that are carried over: a processor's configs, and the model's terms of use.

Other files may be a user's private notes or data, which must not reach the Hub.
"""
_LOST_ENCODERS = (
    "The export is a text model, without the image or audio encoders of the published model. To keep them, "
    "start a new run from the published model, or export a LoRA run with --format adapter."
)
_LOST_PROCESSOR = (
    "The export has no processor. For images, video or audio, copy preprocessor_config.json, "
    "processor_config.json and video_preprocessor_config.json from the published model, if it has them."
)
_OTHER_TEMPLATE = (
    "The processor keeps its own chat template, which builds different prompts than the tokenizer's. To "
    "build the prompts that were used in training, use the tokenizer's apply_chat_template."
)


def keeps_encoders(sizes: TransformerConfig) -> bool:
    """Return whether a model that transformers runs has an image or audio encoder."""
    return sizes.transformers is not None and bool(sizes.transformers.encoders)


def pack_small_files(tokenizer: Tokenizer, folder: str) -> Tokenizer:
    """Return a tokenizer that carries the processor configs and licences from a model's folder."""
    names = sorted(name for name in storage.list_names(folder) if re.fullmatch(CARRIED_NAMES, name))
    urls = {name: storage.join(folder, name) for name in names}
    # Latin-1 keeps every byte, whatever the encoding of a file is.
    texts = {name: storage.read_bytes(url).decode("latin-1") for name, url in urls.items() if _is_file(url)}
    files = {**tokenizer.companions(), MULTIMODAL_NAME: storage.dump_json(texts)}
    return Tokenizer(tokenizer.data, files=files, is_lazy=True)


def _is_file(url: str) -> bool:
    return [file.url for file in storage.list_files(url)] == [url]


def is_multimodal(tokenizer: Tokenizer | None) -> bool:
    """Return whether a tokenizer was imported with a multimodal model."""
    return tokenizer is not None and MULTIMODAL_NAME in tokenizer.companions()


def build_processor_files(tokenizer: Tokenizer, defaults: PromptDefaults) -> dict[str, bytes]:
    """Return the processor configs and licence files for an export, by file name.

    The chat template with the prompt defaults is included, in a file where a transformers processor finds it.
    """
    files = _unpack(tokenizer)
    processor_templates = _find_templates(files)
    files |= {name: dump_config(json.loads(files[name]), defaults) for name in processor_templates}
    template = tokenizer.special.chat_template
    if processor_templates or not template:
        return files
    if tokenizer.special.tool_template:  # `TEMPLATE_NAME` would override both templates of the tokenizer
        return files | {_OLD_TEMPLATE_NAME: dump_config({"chat_template": template}, defaults)}
    return files | {TEMPLATE_NAME: add_prelude(template, defaults).encode()}


def list_processor_templates(tokenizer: Tokenizer) -> list[str]:
    """Return the chat templates in the processor configs that a tokenizer carries."""
    return list(_find_templates(_unpack(tokenizer)).values())


def list_losses(tokenizer: Tokenizer | None, *, has_encoders: bool) -> tuple[str, ...]:
    """Return warnings about the encoders or the processor of a multimodal model's export.

    The export may lack either of them, or its processor may have another chat template than the tokenizer.
    """
    if not has_encoders:
        return (_LOST_ENCODERS,) if is_multimodal(tokenizer) else ()
    files = _unpack(tokenizer) if tokenizer else {}
    if tokenizer is None or not any("processor" in name for name in files):
        return (_LOST_PROCESSOR,)
    if not tokenizer.special.chat_template:
        return ()
    for template in list_processor_templates(tokenizer):
        companions = {**tokenizer.companions(), TEMPLATE_NAME: template.encode()}
        with_processor_template = Tokenizer(tokenizer.data, files=companions, is_lazy=True)
        if render_turns(with_processor_template, {}, ["Hello."], "") != render_turns(
            tokenizer, {}, ["Hello."], ""
        ):
            return (_OTHER_TEMPLATE,)
    return ()


def _unpack(tokenizer: Tokenizer) -> dict[str, bytes]:
    """Return the contents of the files that ``pack_small_files`` has packed into a tokenizer, by name."""
    texts = json.loads(tokenizer.companions().get(MULTIMODAL_NAME, b"{}"))
    for name, text in texts.items():
        # Validate the names, because they become paths, and the packed file may have come with a downloaded
        # folder.
        if not re.fullmatch(CARRIED_NAMES, name) or not isinstance(text, str):
            raise FormatError(
                "the file with the model's processor configs and licences is damaged",
                where=MULTIMODAL_NAME,
                expected="the names of configs and licences, with their texts",
                got=name,
                fix="remove this file from the tokenizer's folder",
            )
    return {name: text.encode("latin-1", "replace") for name, text in texts.items()}


def _find_templates(files: Mapping[str, bytes]) -> dict[str, str]:
    """Return the chat templates in processor configs, by file name. Older processors store them there."""
    names = [name for name, data in files.items() if name.endswith(".json") and b'"chat_template"' in data]
    found = {name: parse_companion(name, files[name], "the model").get("chat_template") for name in names}
    return {name: template for name, template in found.items() if template and isinstance(template, str)}

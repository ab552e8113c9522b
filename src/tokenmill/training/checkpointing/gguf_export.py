"""Export a checkpoint as a GGUF file for llama.cpp, with its model card and Ollama's Modelfile.

``exporting`` uses this module for the formats ``gguf`` and ``ollama``. It also detects cases in which
llama.cpp would build another prompt than the chat template does, so that the export can warn about them.
"""

import contextlib
import re
import shlex
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path, PurePath

import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.gguf.k_quants import K_QUANTS, find_quantizer, path_of, quantize
from tokenmill.models.gguf.writer import PACKED, write_gguf
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.tuning import Tuning
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.modelfile import (
    MODELFILE_NAME,
    Modelfile,
    build_modelfile,
    prefers_jinja,
    render_turns,
)
from tokenmill.tokens.chat.prelude import add_prelude
from tokenmill.tokens.gguf_vocabulary import vocabulary
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.model_card import build_card, describe_size

_RESERVED_TITLES = re.compile("phi-?3|modern-bert", re.IGNORECASE)
"""llama.cpp applies other tokenization rules to a model whose ``general.name`` matches this pattern."""
_KEEP_REASONING_OPTIONS = {
    "preserve_thinking": True,
    "clear_thinking": False,
    "truncate_history_thinking": False,
    "drop_thinking": False,
}
"""Chat template options that recent releases of llama.cpp set on their own (``common/jinja/caps.cpp``)."""


def _for_llama_cpp(template: str) -> str:
    """Replace an empty tuple by an empty list in the built-in chat templates ``plain`` and ``chatml``.

    llama-server would refuse to start with the tuple.
    """
    return template.replace("message.tool_calls or () %}", "message.tool_calls or [] %}")


class GgufExport:
    """Exports one checkpoint to the GGUF file at ``url``. Raises InputError if there is no tokenizer."""

    def __init__(self, opened: Checkpoint, tokenizer: Tokenizer | None, url: str, seq_len: int) -> None:
        if tokenizer is None:
            raise InputError(
                "a GGUF export needs the model's tokenizer",
                where="inputs.tokenizer",
                expected="tokenizer.json",
            )
        self.folder, _, self.name = url.rpartition("/")
        self._url = url
        self._state = opened.state
        self._tuning = Tuning.from_extra(opened.state.extra)
        self._tokenizer = tokenizer
        self._seq_len = seq_len

    def write(self, read: Callable[[str], Tensor], dtype: str, defaults: PromptDefaults | None) -> None:
        """Write the GGUF file.

        Args:
            read: returns a weight by its name.
            dtype: the dtype or quantization of the weights.
            defaults: the prompt defaults to write into the chat templates. None writes none.
        """
        sizes = TransformerConfig(**self._state.model)
        metadata = vocabulary(self._tokenizer, sizes.vocab_size, where="inputs.tokenizer")
        special = self._tokenizer.special
        for suffix, template in (("", special.chat_template), (".tool_use", special.tool_template)):
            if template and defaults is not None:
                metadata[f"tokenizer.chat_template{suffix}"] = add_prelude(_for_llama_cpp(template), defaults)
        title = self._choose_title()
        if not _RESERVED_TITLES.search(title):
            metadata["general.name"] = title
        # For a K-quant, write a float32 file first, which llama.cpp's quantizer then converts.
        written_dtype: torch.dtype | str
        if dtype in K_QUANTS:
            written_dtype = torch.float32
        elif dtype in PACKED:
            written_dtype = dtype
        else:
            written_dtype = getattr(torch, dtype)
        with contextlib.ExitStack() as stack:
            file = stack.enter_context(tempfile.TemporaryFile())
            write_gguf(
                Path(path_of(file)),
                sizes,
                read,
                seq_len=self._seq_len,
                dtype=written_dtype,
                vocabulary=metadata,
            )
            if dtype in K_QUANTS:
                float32_file = file
                float32_file.seek(0)
                file = stack.enter_context(tempfile.TemporaryFile())
                quantize(find_quantizer(dtype, "--"), float32_file, file, dtype)
                float32_file.close()
            # Copy the finished temporary file to its destination.
            file.seek(0)
            storage.remove(self._url)
            with storage.create(self._url) as target:
                shutil.copyfileobj(file, target, 1 << 24)

    def build_modelfile(self, defaults: PromptDefaults, *, are_in_template: bool) -> Modelfile:
        """Return Ollama's Modelfile, with the fine-tuning's system prompt and chat template options.

        ``are_in_template`` says whether the GGUF file's chat template holds these defaults too.

        Raises:
            FormatError: Ollama cannot follow the chat template.
        """
        template = add_prelude(self._tokenizer.special.chat_template, defaults)
        # Ollama 0.30 and later run some chat templates themselves, and then ignore the Modelfile's template.
        is_fallback = are_in_template and prefers_jinja(template)
        return build_modelfile(
            self._tokenizer, self.name, defaults.system_prompt, defaults.options, is_fallback=is_fallback
        )

    def compare_reasoning(self, defaults: PromptDefaults) -> tuple[str, ...]:
        """Return a warning if llama.cpp would keep earlier reasoning that the chat template drops."""
        if not any(name in self._tokenizer.special.chat_template for name in _KEEP_REASONING_OPTIONS):
            return ()
        turns = ["Hello.", "<think>Hm.</think>Hi.", "Why?"]
        template_prompt, llama_cpp_prompt = (
            render_turns(self._tokenizer, {**defaults.options, **overrides}, turns, defaults.system_prompt)
            for overrides in ({}, _KEEP_REASONING_OPTIONS)
        )
        warning = (
            "Recent releases of llama.cpp keep the reasoning of earlier answers in the prompt, unlike the "
            "chat template. To turn that off: llama-server --no-reasoning-preserve"
        )
        return () if template_prompt == llama_cpp_prompt else (warning,)

    def compare_begin(self, defaults: PromptDefaults) -> tuple[str, ...]:
        """Return a warning if llama.cpp adds a BOS token that the chat template does not write."""
        bos_text = self._tokenizer.decode(self._tokenizer.special.begin)
        if not bos_text or not self._tokenizer.special.chat_template:
            return ()
        prompt = render_turns(self._tokenizer, defaults.options, ["Hello."], defaults.system_prompt)
        if not prompt or prompt.startswith(bos_text):
            return ()
        return (f"llama.cpp begins every prompt with {bos_text!r}, unlike the chat template.",)

    def build_card(self, dtype: str, prompt_paragraph: str, *, is_ollama: bool) -> bytes:
        """Return the model card of the GGUF file. ``prompt_paragraph`` comes from ``describe_prompt``."""
        summary = f"{describe_size(self._state, self._seq_len)} It is a GGUF file in {dtype}."
        commands = f"llama-cli -m {shlex.quote(self.name)}"
        if is_ollama:
            commands = f"ollama create my-model -f {MODELFILE_NAME}\nollama run my-model"
        metadata = {"pipeline_tag": "text-generation", "tags": ["gguf"]}
        return build_card(summary, f"```sh\n{commands}\n```{prompt_paragraph}", metadata, self._tuning)

    def _choose_title(self) -> str:
        """Return the model's title: the file name without its extension, if the user chose one.

        Otherwise it is the base model's name and the method of the last fine-tuning, if they are known.
        """
        stem = self.name.removesuffix(".gguf")
        base = PurePath(self._tuning.base_name).name
        if stem != "model" or not base:
            return stem
        stages = self._tuning.stages
        return f"{base} {stages[-1].method}".strip() if stages else base

"""Apply the system prompt and template options that a model was fine-tuned with to its chats.

    checkpoint, adapter:  the record ``Tuning``      ─┐
                                                      ├─ read_defaults ─► PromptChoice.choose ─► chats
    Hugging Face, GGUF:   lines of the chat template ─┘

Commands such as ``chat`` and ``generate``, and jobs that prompt a model, use this module. A chat that sets no
system prompt or template options gets those of the fine-tuning, the *trained prompt*. Values from the user
replace the trained prompt, and ``--no-trained-prompt`` turns it off.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from tokenmill.models.stored import load_own_tokenizer
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.tokens.chat.defaults import TOOLS_WARNING, PromptDefaults
from tokenmill.tokens.chat.messages import Chat, template_options
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.special import TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer

if TYPE_CHECKING:
    from tokenmill.inference.resolving import ResolvedModel


def read_defaults(tuning: Tuning, tokenizer: Tokenizer | None = None) -> PromptDefaults:
    """Return the system prompt, the template options and the columns that a model was trained with.

    A checkpoint has them in its ``Tuning`` record. An exported model has them in its tokenizer's chat
    template.
    """
    # The record is empty, apart from the sources of a merge, so the chat template is the only source.
    if tokenizer is not None and tuning == Tuning(merge_of=tuning.merge_of):
        return tokenizer.special.prompt_defaults
    return PromptDefaults(
        system_prompt=tuning.system_prompt or "",
        options=template_options(tuning.chat_template_kwargs),
        expects_tools=tuning.has_tools,
        columns=tuning.columns or {},
    )


def read_model_defaults(model: "ResolvedModel") -> PromptDefaults:
    """Return the prompt defaults that a resolved model, in any format, was trained with."""
    tokenizer = None
    if not model.is_adapter:
        tokenizer = load_own_tokenizer(model.stored)
    elif TOKENIZER_NAME in model.files:  # an adapter that PEFT has saved again lacks the Tuning record
        files = [InputFile(name=name, url=url, num_bytes=0) for name, url in model.files.items()]
        tokenizer = load_tokenizer(files, where=model.place, is_lazy=True)
    return read_defaults(model.tuning, tokenizer)


def read_job_defaults(state: State | None) -> PromptDefaults:
    """Return the prompt defaults that a job's loaded checkpoint was trained with."""
    return read_defaults(Tuning.from_extra(state.extra)) if state else PromptDefaults()


@dataclass(frozen=True, kw_only=True)
class PromptChoice:
    """The user's choice of system prompt and chat template options for a model.

    A field that is None takes the value that the model was trained with.
    """

    system_prompt: str | None = None
    options: Mapping[str, Any] | None = None
    trained_prompt: bool = True
    """Whether to use the system prompt and template options that the model was trained with."""
    opt_out: str = "--no-trained-prompt"
    """The flag or option that turns ``trained_prompt`` off, as it is shown in messages."""

    @classmethod
    def from_flags(
        cls, system: str | None, chat_template_kwargs: str, *, no_trained_prompt: bool
    ) -> "PromptChoice":
        """Build the choice from ``--system``, ``--chat-template-kwargs`` and ``--no-trained-prompt``.

        Raises:
            ChatError: the template options are invalid.
        """
        options = template_options(chat_template_kwargs) if chat_template_kwargs else None
        return cls(system_prompt=system, options=options, trained_prompt=not no_trained_prompt)

    def select_trained(self, trained: PromptDefaults) -> PromptDefaults:
        """Return the part of the trained prompt that the user has neither replaced nor turned off."""
        if not self.trained_prompt:
            return PromptDefaults()
        return PromptDefaults(
            system_prompt=trained.system_prompt if self.system_prompt is None else "",
            options=trained.options if self.options is None else {},
        )

    def choose(self, trained: PromptDefaults) -> PromptDefaults:
        """Return the defaults for chats: the user's values where given, and otherwise the trained ones.

        >>> trained = PromptDefaults(system_prompt="Route it.", options={"think": False})
        >>> print(PromptChoice(system_prompt="Be brief.").choose(trained).describe())
        the system prompt "Be brief." and the template options {"think": false}
        """
        chosen = self.select_trained(trained)
        return replace(
            chosen,
            system_prompt=self.system_prompt or chosen.system_prompt,
            options=self.options or chosen.options,
        )

    def list_notes(self, trained: PromptDefaults) -> list[str]:
        """Return notes for the user: the trained prompt in use, and a warning if tools are expected."""
        notes = [TOOLS_WARNING] if trained.expects_tools else []
        if used := self.select_trained(trained):
            notes.append(f"using {used.describe()} from fine-tuning ({self.opt_out} turns this off)")
        return notes


def describe_unused(
    models: Mapping[str, PromptDefaults], choice: PromptChoice, chats: str, fix: str
) -> list[str]:
    """Return a warning for each trained prompt that is not applied to some chats.

    Each warning names the models that were trained with the prompt. ``chats`` describes those chats in words.
    """
    names_by_prompt: dict[str, list[str]] = {}
    for name, trained in models.items():
        if unused := choice.select_trained(trained):
            names_by_prompt.setdefault(unused.describe(), []).append(name)
    return [
        f"{', '.join(model_names)}: The model was trained with {prompt}. That is not added to {chats}, so "
        f"the answers may be worse. To add it: {fix}"
        for prompt, model_names in names_by_prompt.items()
    ]


def warn_of_missing_tools(task: Task, state: State | None, chats: Iterable[Chat]) -> None:
    """Warn if a chat has no tools, although every chat that the model was trained on had tools."""
    if read_job_defaults(state).expects_tools and task.rank == 0 and not all(chat.tools for chat in chats):
        task.warn(TOOLS_WARNING)

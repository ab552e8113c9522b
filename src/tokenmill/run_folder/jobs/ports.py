"""Decorators with which a job's entry function declares its inputs, outputs and role.

For example::

    @role("sft", model_from="checkpoint")
    @ports(lambda config: Ports(needs=("checkpoint", "examples"), gives=("checkpoint",)))
    def run(config: SftConfig, task: Task) -> None: ...

The *ports* are the names of the inputs and outputs. With them, a typo in a recipe is found before anything
runs. The *role* says what the job does. With it, ``plan`` knows which model or tokenizer a job will write. An
entry without declarations is not checked.
"""

import difflib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar, cast, get_args

from tokenmill.config.values import Place, build, load_entry, nearest, unknown
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.run_folder.jobs.kinds import ROLE_FACTS, JobKind, PortContent, read_kind

MODEL_INPUTS = ("checkpoint", "reference", "teacher", "reward_model", "model")
"""Inputs of a job that hold a model."""
TOKENIZER_INPUTS = ("tokenizer", "reward_tokenizer")
NAMED_INPUTS = (*MODEL_INPUTS, *TOKENIZER_INPUTS, "adapter")
"""Inputs of a job that may be given by their name on the Hub."""
RESUME_INPUT = "resume_from"
"""The input, allowed for any training job, with a checkpoint of the same run to continue from."""
TASKS_OPTION = "task_metrics"
"""The fine-tuning option that lists the evaluation tasks to measure. It is derived from other options."""

ONLY = ""
"""A placeholder in ``Ports.needs`` for one required input that may have any undeclared name."""
Describe = Callable[[Any], "Ports"]
Function = TypeVar("Function", bound=Callable[..., None])
ROLES: Mapping[str, str] = {
    "tokenizer": "trains a tokenizer",
    "tokenizer_import": "copies an existing tokenizer",
    "tokens": "tokenizes documents into token shards",
    "text_index": "indexes documents for a training job that tokenizes them itself",
    "tokens_merge": "rewrites token shards with the same tokenizer",
    "tokens_import": "converts tokens of another format into token shards",
    "size": "chooses the model size and the batch size for pretraining",
    "pretraining": "trains a model on tokens",
    "import": "converts an external model into a checkpoint",
    "encoder_import": "converts an external encoder for the block `encoder`",
    "new_tokens": "adds tokens to a model and its tokenizer",
    "examples": "tokenizes conversations, preferences or prompts",
    "sft": "fine-tunes a model on conversations",
    "reference": "adds the log-probabilities of a reference model to preferences",
    "dpo": "tunes a model on preferences",
    "reinforcement": "tunes a model on its own answers",
    "conversion": "changes the weights of a model without training, as quantization does",
    "evaluation": "runs benchmarks on a model",
    "leaderboard": "puts the results of evaluations side by side",
    "generation": "writes text with a model",
    "export": "converts a checkpoint into an external format",
}
"""Each role, and what a job with it does. ``docs/reference/custom-jobs.md`` lists what a role promises."""


@dataclass(frozen=True, kw_only=True)
class Ports:
    """The names of an entry's inputs and outputs, and the packages that it needs."""

    needs: tuple[str, ...] = ()
    """Required inputs; one may be ``ONLY``."""
    takes: tuple[str, ...] = ()
    """Optional inputs."""
    gives: tuple[str, ...] = ()
    """Output ports."""
    reasons: Mapping[str, str] = field(default_factory=dict)
    """For inputs that only some configs need, the reason to show if the input is missing, by name."""
    packages: tuple[str, ...] = ()
    """Optional packages that the entry requires."""
    writes_outside: bool = False
    """Whether the job writes outside the run folder.

    If so, ``repeat`` runs the job only on request. For custom code, each shard also has only one attempt at a
    time, and the attempt's child processes are killed before a retry.
    """
    contents: Mapping[str, PortContent] = field(default_factory=dict)
    """The type of data in output ports for which the role does not say it. ``remove`` and ``gc`` use it."""

    def __post_init__(self) -> None:
        for port, content in self.contents.items():
            if port not in self.gives:
                raise unknown("port", port, self.gives, "contents in @ports")
            if content not in get_args(PortContent):
                raise unknown("content", content, get_args(PortContent), "contents in @ports")

    def check_inputs(self, given: Sequence[str], place: Place) -> None:
        """Check the input names that a recipe gives to a job against the declared ones.

        ``place`` is the job's location in the recipe, for error messages.

        Raises:
            ConfigError: nothing reads an input, or one is missing.
        """
        known = list(dict.fromkeys(name for name in (*self.needs, *self.takes) if name != ONLY))
        undeclared = [name for name in given if name not in known]
        missing = [name for name in known if name in self.needs and name not in given]
        needs_unnamed_input = ONLY in self.needs
        max_undeclared = 1 if needs_unnamed_input else 0
        if len(undeclared) > max_undeclared:
            # A name close to a known one is probably a typo. Otherwise the last is reported, because
            # ``ONLY`` takes the first.
            typos = [name for name in undeclared if difflib.get_close_matches(name, missing or known, n=1)]
            raise self._unread_error((typos or undeclared)[-1], known, missing, place)
        if missing or (needs_unnamed_input and not undeclared):
            first_missing = missing[0] if missing else ONLY
            default_fix = (
                "add it to the job's inputs; the job's entry and config decide which inputs it reads"
            )
            raise ConfigError(
                f"the job lacks the input {first_missing!r}" if missing else "the job has no input to read",
                where=str(place.at("inputs") if given else place),
                expected=", ".join(missing) or "inputs: {NAME: a job's port or an input of the recipe}",
                got=", ".join(given) or "none",
                fix=self.reasons.get(first_missing, default_fix),
            )

    def _unread_error(
        self, name: str, known: Sequence[str], missing: Sequence[str], place: Place
    ) -> ConfigError:
        """Return the error for an input that the job does not read, with a suggestion if there is one."""
        unnamed_input = " and one more of any name" if ONLY in self.needs else ""
        hint = nearest(name, missing or known)
        if not hint and len(missing) == 1:
            hint = f"rename it to {missing[0]!r}"
        return ConfigError(
            f"the job does not read the input {name!r}",
            where=str(place.at("inputs", name)),
            expected=(", ".join(known) or "none") + unnamed_input,
            fix=hint or "remove the input, or name it in the job's config; to wait for a job, use `after`",
        )


def check_port(port: str, known: Iterable[str], place: Place) -> None:
    """Raise ``ConfigError`` if a port is not among the known output ports of a job."""
    names = [name for name in known if name]
    if port and port not in names:
        raise unknown("port", port, names, place)


def ports(describe: Describe) -> Callable[[Function], Function]:
    """Return a decorator that declares an entry's ports as a function of its config."""

    def mark(function: Function) -> Function:
        function.__dict__["ports"] = describe
        return function

    return mark


def ports_of(function: Callable[..., None], config: Any) -> Ports | None:
    """Return the ports that an entry declares for a config, or None if it declares none."""
    describe: Describe | None = getattr(function, "ports", None)
    return describe(config) if describe is not None else None


@dataclass(frozen=True, kw_only=True)
class EntryRole:
    """The declared role of an entry function, such as "sft", and the inputs that it passes on.

    Unlike the entry's ports, it does not depend on the config.
    """

    name: str = ""
    """A key of ``ROLES`` or ``ROLE_FACTS``; empty for an entry that declares no role."""
    model_from: str = ""
    """The input whose model the job passes on, with the same sizes and the same tokenizer."""
    tokenizer_from: str = ""
    """The input whose tokenizer the job passes on in its port ``tokenizer``."""
    config_at: str = ""
    """The config field that holds the role's options. If empty, they are at the top of the config."""
    partner_at: str = ""
    """The config field that names the job with which this job runs together."""

    @property
    def options_key(self) -> str:
        """The dotted key of the role's options in a job, for ``--set`` suggestions in error messages."""
        return f"config.{self.config_at}" if self.config_at else "config"


def role(
    name: str, *, model_from: str = "", tokenizer_from: str = "", config_at: str = "", partner_at: str = ""
) -> Callable[[Function], Function]:
    """Return a decorator that declares the role of an entry; the arguments are those of ``EntryRole``.

    Raises:
        ConfigError: the name is not in ``ROLES``.
    """
    given = cast("object", name)
    if callable(given):  # the decorator was used as a bare @role
        raise ConfigError(
            "@role needs the name of a role", where=entry_name(given), fix='write @role("NAME")'
        )

    def mark(function: Function) -> Function:
        if name not in (ROLE_FACTS if is_built_in(entry_name(function)) else ROLES):
            raise unknown("role", name, ROLES, f"@role of {entry_name(function)}")
        function.__dict__["role"] = EntryRole(
            name=name,
            model_from=model_from,
            tokenizer_from=tokenizer_from,
            config_at=config_at,
            partner_at=partner_at,
        )
        return function

    return mark


def role_of(function: Callable[..., None]) -> EntryRole:
    """Return the role of an entry; its name is empty if the entry declares none."""
    declared: EntryRole = getattr(function, "role", EntryRole())
    return declared


def role_of_entry(entry: str) -> EntryRole:
    """Return the role of the entry with this dotted name.

    An entry that cannot be imported has no role. The error is left to the code that loads the job, which can
    say where in the recipe it is.
    """
    try:
        function, _ = load_entry(entry)
    except (ConfigError, MissingExtraError):
        return EntryRole()
    return role_of(function)


def writes_outside(entry: str, config: Mapping[str, Any]) -> bool:
    """Return whether a job's entry declares ``Ports.writes_outside`` for this config.

    Returns False if the entry or the config cannot be loaded. The code that loads the job reports that error.
    """
    try:
        function, config_type = load_entry(entry)
        if not hasattr(function, "ports"):
            return False
        declared = ports_of(function, build(config_type, config, where=entry))
    except (ConfigError, MissingExtraError):
        return False
    return declared is not None and declared.writes_outside


def entry_name(function: Callable[..., None]) -> str:
    """Return the dotted name by which a recipe names an entry."""
    return f"{function.__module__}.{function.__name__}"


def is_built_in(entry: str) -> bool:
    """Return whether an entry is tokenmill's own, and so may be imported without the user's trust."""
    return entry.startswith("tokenmill.")


def declare_kind(entry: str, config: Mapping[str, Any], declared: Ports | None) -> JobKind:
    """Build a job's kind from its entry's role and its ``declared`` ports. This imports the entry."""
    entry_role = role_of_entry(entry)
    if entry_role.name:
        kind = JobKind(
            role=entry_role.name,
            is_built_in=is_built_in(entry),
            config_at=entry_role.config_at,
            partner_at=entry_role.partner_at,
            division=getattr(load_entry(entry)[0], "division", None),
        )
    else:
        kind = read_kind(None, entry, config)
    if declared is None:
        return kind
    contents = {port: kind.find_content(port) for port in declared.gives if port}
    return replace(kind, contents={**contents, **declared.contents}, writes_outside=declared.writes_outside)

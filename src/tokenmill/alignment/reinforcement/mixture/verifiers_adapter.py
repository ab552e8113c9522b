"""The ``verifiers`` kind of environment in a reinforcement-learning mixture.

The verifiers library runs its own agent loop (the *harness*) in a *runtime*, such as a subprocess or a
container, against the policy's chat endpoint. The job in ``mixture.tasks`` calls this adapter to list the
tasks, and the training job calls it to play episodes.

By default, verifiers starts a sandbox in its vendor's cloud, opens a public tunnel to it, gives the model a
shell, and calls a hosted judge. This adapter allows none of that unless ``options`` asks for it explicitly.
"""

import contextlib
import copy
import functools
import json
import logging
import re
import shutil
import urllib.request
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from tokenmill.alignment.reinforcement.mixture.members import (
    KEY_COLUMN,
    NUMBER_COLUMN,
    LibraryAdapter,
    hash_task,
)
from tokenmill.alignment.reinforcement.multi_turn.agents import KEY_HEADER, AgentEndpoint, AgentFunction
from tokenmill.base.extras import optional
from tokenmill.base.installer import install_hint
from tokenmill.config.values import check_range, plain
from tokenmill.errors import ConfigError, TokenmillError, TrainingError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import NUM_SMOKE_TASKS, lower_limit
from tokenmill.run_folder.secrets.streams import clean_text

_ENDLESS_TASKS = 2000
"""Number of tasks taken from an unbounded taskset if ``num_tasks`` is 0."""
_NO_VARIABLE = "TOKENMILL_HAS_NO_KEY_HERE"
"""Name of an environment variable that is meant to be unset.

verifiers reads an API key only from a variable, and by default would send the key of its vendor's service.
"""
_log = logging.getLogger("tokenmill.alignment")
_loaded: dict[str, tuple[Any, list[Any]]] = {}


@dataclass(frozen=True, kw_only=True)
class VerifiersAdapter(LibraryAdapter):
    """A taskset and its environment from the verifiers library.

    Each of the environment's rewards becomes one term of the episode's reward.
    """

    kind: Literal["verifiers"] = "verifiers"
    taskset: str
    """ID of an installed taskset, in the form that ``vf-eval`` accepts."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """The ``env`` section of a verifiers config.

    For example, ``{taskset: {split: train}, agent: {max_turns: 4}}``.
    """
    num_tasks: int = 0
    """Number of tasks to use, from the start of the taskset.

    0 uses all tasks, or 2,000 if the taskset is unbounded.
    """
    max_concurrent_episodes: int = 16
    """Maximum number of episodes in progress on one rank. Each episode runs in its own process."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "num_tasks", at_least=0, finite=True)

    def _default_name(self) -> str:
        return self.taskset.rpartition("/")[2].partition("@")[0]

    def check(self) -> None:
        """Raise a TokenmillError if verifiers is missing, or if the options are invalid or unsafe."""
        self._build_config()

    def _resolve(self, options: Mapping[str, Any]) -> Any:
        """Let verifiers turn ``options`` into its config object, with its own defaults filled in."""
        try:
            values = copy.deepcopy(dict(options))
            values["taskset"] = {**values.get("taskset", {}), "id": self.taskset}
            return _import("utils.loaders").resolve_env_config(values)
        except TokenmillError:
            raise
        except ModuleNotFoundError as error:
            fix = "install its package; for a local module, add its folder to PYTHONPATH"
            raise self._refuse_options(error, fix) from error
        except Exception as error:  # a taskset's import runs its author's code
            raise self._refuse_options(error) from error

    def _build_config(self) -> Any:
        """Return the verifiers config, with local defaults in place of the hosted ones.

        Episodes leave this machine only for services that ``options`` names explicitly.
        """
        options = plain(self.options)
        # Resolve once to see verifiers' defaults, override the unsafe ones for each role, and resolve again.
        defaults = self._resolve(options)
        for role, agent in _list_roles(defaults).items():
            role_options = options.setdefault(role, {})
            harness = defaults.agent_harnesses()[role]
            if agent.harness is None and harness.id == "bash":
                role_options["harness"] = {"id": "null"}
                _note_null_harness(self.label, role)
            elif (
                not _names_runtime(role_options)
                and _import("utils.loaders").harness_class(harness.id).EXECUTES_CODE
            ):
                raise ConfigError(
                    f"the harness {harness.id} runs the model's commands, so you must choose a runtime",
                    where=f"environment {self.label}, options.{role}.runtime",
                    fix=f"options: {{{role}: {{runtime: {{type: apptainer}}}}}}, or docker; "
                    "the type subprocess provides no isolation",
                )
            if not _names_runtime(role_options) and not _import("runtimes").runtime_is_local(agent.runtime):
                role_options["runtime"] = {**(role_options.get("runtime") or {}), "type": "subprocess"}
        config = self._resolve(options)
        self._find_policy_role(config)
        self._refuse_hosted_defaults(config, options, "options")
        return config

    def _find_policy_role(self, config: Any) -> str:
        """Return the role that the policy plays, which is the only role without its own client.

        Raises ConfigError unless there is exactly one. Otherwise the policy might be trained on its replies
        as a judge.
        """
        roles = [role for role, agent in _list_roles(config).items() if agent.client is None]
        if len(roles) != 1:
            raise ConfigError(
                "the policy must play exactly one role",
                where=f"environment {self.label}",
                expected="one role without a client of its own",
                got=", ".join(roles) or "none",
                fix="give every other role its own model: "
                "options: {ROLE: {model: NAME, client: {type: eval, base_url: URL}}}",
            )
        return roles[0]

    def _refuse_hosted_defaults(self, value: Any, written: Any, place: str) -> None:
        """Raise ConfigError for a hosted model or a remote runtime that the options do not name.

        Args:
            value: a part of the resolved verifiers config, which is searched recursively.
            written: the corresponding part of the options.
            place: the dotted path of that part, for the error message.
        """
        written_keys = written if isinstance(written, Mapping) else {}
        clients = _import("configs.client")
        if isinstance(value, clients.BaseClientConfig):
            if clients.PRIME_INFERENCE_HOST in value.base_url and "base_url" not in written_keys:
                raise self._refuse_service(f"{place}.base_url", value.base_url)
        elif isinstance(value, list | tuple):
            written_items = written if isinstance(written, list | tuple) else ()
            for number, item in enumerate(value):
                written_item = written_items[number] if number < len(written_items) else None
                self._refuse_hosted_defaults(item, written_item, f"{place}.{number}")
        elif isinstance(value, optional("pydantic", "a verifiers environment", "verifiers").BaseModel):
            for name, child in value:
                is_default_runtime = (
                    name == "runtime" and not _names_runtime(written_keys) and hasattr(child, "type")
                )
                if is_default_runtime and not _import("runtimes").runtime_is_local(child):
                    raise self._refuse_service(f"{place}.runtime.type", child.type)
                self._refuse_hosted_defaults(child, written_keys.get(name), f"{place}.{name}")

    def _refuse_service(self, place: str, service: str) -> ConfigError:
        return ConfigError(
            "by default, the environment would send episodes to a hosted service",
            where=f"environment {self.label}, {place}",
            got=service,
            fix="set that option explicitly, either to your own service or to this hosted one",
        )

    def list_tasks(self) -> Iterator[dict[str, Any]]:
        """Yield a row with the prompt and the key of each task in the taskset."""
        environment, tasks = self._load_tasks()
        _check_machine(environment.config)
        for number, task in enumerate(tasks):
            # Without a prompt, the environment opens the conversation.
            messages = [
                {"role": "user", "content": task.data.prompt_text or f"Task {number} of {self.label}"}
            ]
            if task.data.system_prompt:
                messages.insert(0, {"role": "system", "content": task.data.system_prompt})
            yield {"prompt": messages, KEY_COLUMN: _hash(task)}

    def _load_tasks(self) -> tuple[Any, list[Any]]:
        """Return the environment and its tasks, which a process loads only once."""
        identity = json.dumps(plain(self), sort_keys=True)
        if identity not in _loaded:
            environment = _import("utils.loaders").load_environment(self._build_config())
            taskset = environment.taskset
            if self.num_tasks or not taskset.bounded:
                taskset = taskset.take(self.num_tasks or _ENDLESS_TASKS)
            _loaded[identity] = environment, list(taskset)
        return _loaded[identity]

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[AgentFunction]:
        """Start the verifiers environment, and yield the function that plays one episode."""
        environment, tasks = self._load_tasks()
        role = self._find_policy_role(environment.config)
        _check_machine(environment.config)

        async def play(row: dict[str, Any], endpoint: AgentEndpoint) -> dict[str, float]:
            number = row[NUMBER_COLUMN]
            self._check_same_task(row, _hash(tasks[number]) if number < len(tasks) else "")
            # verifiers keeps one client per API key until the batch ends. "Connection: close" stops each of
            # these clients from holding a socket open.
            headers = {KEY_HEADER: endpoint.api_key, "Connection": "close"}
            client = _import("configs.client").EvalClientConfig(
                base_url=endpoint.base_url, api_key_var=_NO_VARIABLE, headers=headers
            )
            context = _import("clients").ModelContext(model=endpoint.model, client=client)
            [slot] = environment.slots(tasks[number])
            return _read_rewards(await environment.run_slot(slot, context), role)

        async with environment.serving():
            yield play

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for few tasks."""
        return replace(self, num_tasks=lower_limit(self.num_tasks, NUM_SMOKE_TASKS))


def _import(module: str) -> Any:
    return optional(f"verifiers.v1.{module}", "a verifiers environment", "verifiers")


def _list_roles(config: Any) -> dict[str, Any]:
    """Return the config of each agent in a verifiers config, by the name of its role."""
    return dict(_import("configs.agent").agent_config_fields(config))


def _names_runtime(options: Mapping[str, Any]) -> bool:
    """Return whether a role's options choose a runtime type.

    verifiers applies runtime options without a ``type`` to its cloud runtime.
    """
    runtime = options.get("runtime")
    return isinstance(runtime, Mapping) and "type" in runtime


@functools.cache
def _note_null_harness(label: str, role: str) -> None:
    """Warn once per environment and role that the default shell harness was turned off."""
    _log.warning(
        "environment %s: the model gets no shell, since no harness is configured. "
        "Set options.%s.harness.id to 'null' to confirm this, or to bash to give it a shell",
        label,
        role,
    )


def _hash(task: Any) -> str:
    """Return a task's key, ignoring its index and title so that duplicates are held out together."""
    if type(task).key is not _import("task").Task.key:  # a subclass's own key may be built from the title
        return hash_task([task.key, task.data.prompt_text])
    return hash_task(task.with_data(idx=None, name=None).key)


def _check_machine(config: Any) -> None:
    """Raise ConfigError if loopback requests would go through a proxy, or if uv is needed but missing.

    verifiers would install a missing uv into the user's home directory.
    """
    if urllib.request.getproxies().keys() & {"http", "all"} and not urllib.request.proxy_bypass("127.0.0.1"):
        raise ConfigError(
            "verifiers would send its requests for the policy to this site's proxy",
            fix="export no_proxy=127.0.0.1,localhost,$no_proxy",
        )
    built_in = _import("utils.loaders").builtin_harness_ids()
    harnesses = config.agent_harnesses()
    needs_uv = any(
        agent.runtime.type == "subprocess" and harnesses[role].id in built_in
        for role, agent in _list_roles(config).items()
    )
    if needs_uv and shutil.which("uv") is None:
        raise ConfigError(
            "verifiers starts its harnesses with uv, which is not on PATH",
            fix=f"activate the virtual environment; if it has no uv: {install_hint('uv')}",
        )


def _read_rewards(episode: Any, role: str) -> dict[str, float]:
    """Return each weighted reward of an episode by name, averaged over the traces of ``role``.

    Raises TrainingError if the episode failed.
    """
    if not episode.ok:
        errors = [*episode.errors, *(error for trace in episode.traces for error in trace.errors)]
        if not errors:
            raise TrainingError("the episode has failed, and verifiers reports no cause")
        # The cause is at the end of a harness's output.
        raise TrainingError(f"{errors[-1].type}: {clean_text(errors[-1].message)[-800:]}")
    traces = episode.by_agent.get(role, [])
    terms: dict[str, float] = {}
    for trace in traces:
        for name, reward in trace.rewards.items():
            if reward is not None:
                term = re.sub(r"[^\w.-]", "_", name)[:60]
                terms[term] = terms.get(term, 0.0) + reward.value / len(traces)
    return terms

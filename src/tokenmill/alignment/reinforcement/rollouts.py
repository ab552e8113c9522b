"""Sample answers for on-policy learning in a separate array job that runs alongside the trainer.

The two jobs communicate only through files, so either may be preempted at any time. ``RolloutQueue`` is the
trainer's side, and ``run`` is the sampling job. A *version* is the step after which a policy was saved::

    TRAINER/progress/rollouts/
      policies/step-000006/     weights after step 6
      requests/000008.json      prompts of step 8, and the version of the policy that answers them
      answers/000008/3.jsonl    a part of the answers; kept, for a trainer that resumes before this step
      end.json                  the trainer is done, or has failed

Step s learns from the policy after step s - 1 - max_staleness, not from whichever policy is newest. The
result therefore does not depend on the speed or the number of the tasks, or on which of them die. With
tokenmill's engine this holds bit for bit. The rounding of vLLM depends on the batches that it happens to
form.
"""

import contextlib
import functools
import math
import shlex
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Self

from tokenmill import storage
from tokenmill.alignment.configs import INPUTS, ModelOptions
from tokenmill.alignment.examples import Example, max_tokens_of
from tokenmill.alignment.loop import write_model
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.planning.estimate import estimate_alignment
from tokenmill.alignment.planning.work import HeldModel, Sampled, Work
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.alignment.reinforcement.rewards import MODEL_INPUT, TOKENIZER_INPUT
from tokenmill.alignment.reinforcement.sampling import SampleRequest, sample_part
from tokenmill.alignment.reinforcement.vllm_sampler import check_vllm, estimate_vllm, sample_with_vllm
from tokenmill.alignment.session import Session, load_dated_tokenizer
from tokenmill.config import values
from tokenmill.errors import ConfigError, GangError, InputError, JobError, TokenmillError
from tokenmill.evaluation.grading.sandbox import check_no_refusals
from tokenmill.evaluation.grading.sandbox_warnings import report_isolations
from tokenmill.executors.planning.estimate import (
    EstimateRequest,
    Findings,
    JobEstimate,
    checker,
    estimator,
    problem_text,
)
from tokenmill.executors.planning.shrinking import SkipSmokeTest
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.gpu.first_step import EngineCheck
from tokenmill.inference.vllm_config import VllmConfig
from tokenmill.inference.vllm_server import VllmServer
from tokenmill.kernels.checking.fast_paths import job_scope, turn_off
from tokenmill.models.checkpoint import tensor_files
from tokenmill.parallel.devices import choose_dtype, dtype_name, log_device, threads
from tokenmill.parallel.gpu_check import choose_task_device
from tokenmill.parallel.parts import divide
from tokenmill.run_folder.files.checkpoint_index import list_steps, step_folder
from tokenmill.run_folder.files.paths import split_job_url
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.tokenizer import Tokenizer

_VERSION = "version"
_FAILED_SECONDS = 120.0
"""Time that the samplers wait for the next attempt of a trainer that has failed."""
_CHECK_SECONDS = 10.0
"""Interval at which a waiting trainer checks whether its samplers have failed."""
_SamplePart = Callable[[SampleRequest, int], list[Example]]
"""A function that samples from a loaded policy.

It takes a request for a step's prompts and the index of a slice (``part``) of those prompts, and returns the
prompts of that slice with their answers.
"""
_LoadPolicy = Callable[[tensor_files.Checkpoint], _SamplePart]


def _pause(waited_seconds: float) -> None:
    """Sleep between two polls, longer as the wait goes on, to spare the shared file system."""
    time.sleep(min(2.0, 0.02 + waited_seconds / 10))


def _check_samplers(trainer_url: str, trainer: str) -> None:
    """Raise JobError if every shard of the trainer's sampling job has failed permanently."""
    run_url = split_job_url(trainer_url).run_url
    with contextlib.suppress(InputError):  # the trainer may have been called outside of a run
        for name, folder in folders_of(run_url).items():
            has_failed = 0 < (folder.num_shards() or 0) <= len(folder.quarantined())
            if has_failed and folder.job.kind.role == "sampler" and folder.job.partner == trainer:
                raise JobError(
                    "the sampling job has failed, so the trainer will get no answers",
                    where=f"job {name}",
                    fix=f"tokenmill explain {shlex.quote(run_url)} {name}",
                )


class _Folder:
    """The paths of the files that the trainer and the sampling job share."""

    def __init__(self, progress_url: str, num_parts: int) -> None:
        self._url = storage.join(progress_url, "rollouts")
        self.num_parts = num_parts
        self.policies = storage.join(self._url, "policies")
        self.end = storage.join(self._url, "end.json")

    def request(self, step: int) -> str:
        return storage.join(self._url, "requests", f"{step:06d}.json")

    def answers(self, step: int, part: int) -> str:
        return storage.join(self._url, "answers", f"{step:06d}", f"{part}.jsonl")

    def requested(self) -> list[int]:
        """Return the steps that the trainer has requested and whose answers it has not read yet."""
        return [
            int(name.partition(".")[0]) for name in storage.list_names(storage.join(self._url, "requests"))
        ]

    def missing(self, step: int) -> list[int]:
        """Return the indices of the slices of a step's prompts that have no answers yet."""
        existing = set(storage.list_names(self.answers(step, 0).rpartition("/")[0]))
        return [part for part in range(self.num_parts) if f"{part}.jsonl" not in existing]


class RolloutQueue:
    """The trainer's side of the exchange with the sampling job, as a context manager.

    All ranks must make the same calls.

    Args:
        config: the training options.
        session: this rank's session.
    """

    def __init__(self, config: OnPolicyConfig, session: Session) -> None:
        self._options = config.rollouts
        self._session = session
        self._folder = _Folder(session.task.progress_url, config.rollouts.num_parts)
        self._is_writer = session.task.rank == 0 and config.rollouts.num_parts > 0

    def __enter__(self) -> Self:
        if self._is_writer:
            storage.remove(self._folder.end)
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        """Signal the sampling job to end, unless the trainer was only interrupted."""
        has_failed = isinstance(error, TokenmillError) and not isinstance(error, GangError)
        if self._is_writer and (error is None or has_failed):
            storage.write_atomic(self._folder.end, storage.dump_json({"has_failed": has_failed}))

    def ask(self, policy: ExampleModel, version: int, requests: Mapping[int, SampleRequest]) -> None:
        """Publish the policy as ``version``, and the requests of the given steps.

        Steps that an earlier attempt already has all answers for are skipped.
        """
        folder = self._folder
        url = step_folder(self._folder.policies, version)
        unanswered = self._session.on_first(lambda: [step for step in requests if folder.missing(step)])
        published = self._session.on_first(lambda: list_steps(folder.policies))
        if unanswered and version not in published:
            with self._session.task.doing("publishing", f"the export of the policy of step {version}"):
                write_model(self._session, policy, url, version)
        if not self._is_writer:
            return
        for step in unanswered:
            storage.publish_once(
                folder.request(step), storage.dump_json({"version": version, **asdict(requests[step])})
            )

    def wait(self, step: int) -> tuple[list[Example], int]:
        """Wait for the answers of a step, and return them with the version of the policy that sampled them.

        Raises:
            JobError: the answers did not arrive in time, or the sampling job has failed.
            TaskStopped: the task was asked to stop.
        """
        session = self._session
        started = time.monotonic()
        checked = started
        while missing := self._poll(step):
            if self._is_writer and time.monotonic() - checked > _CHECK_SECONDS:
                _check_samplers(session.task.job_url, session.task.job.name)
                checked = time.monotonic()
            if time.monotonic() - started > self._options.timeout_seconds:
                raise JobError(
                    "the sampling job has not answered in time",
                    where=f"step {step}",
                    expected=f"{self._options.num_parts} parts within {self._options.timeout_seconds:g} s",
                    got=f"{len(missing)} missing",
                    fix="a job with the entry tokenmill.alignment.reinforcement.rollouts.run must run at "
                    "the same time; or let the trainer sample: --set jobs.JOB.config.rollouts.num_parts=0"
                    + (" and rollouts.sampler=engine" if self._options.sampler == "vllm" else ""),
                )
            _pause(time.monotonic() - started)
        with session.task.doing("reading", f"the reading of the answers of step {step}"):
            return session.on_first(lambda: self._take(step))

    def _poll(self, step: int) -> list[int]:
        """Return the indices of the slices of a step's prompts whose answers are still missing.

        The hang watchdog times each poll, and not the whole wait, since a sampler may be queued.
        """
        session = self._session
        with session.task.pace.doing("polling", f"a check for the answers of step {step}"):
            missing = session.on_first(lambda: self._folder.missing(step))
            if missing and session.stop_requested():
                raise TaskStopped
        return missing

    def _take(self, step: int) -> tuple[list[Example], int]:
        """Read a step's answers, and remove its request and the policies that are no longer needed."""
        folder = self._folder
        options = self._options
        parts = [storage.read_bytes(folder.answers(step, part)) for part in range(options.num_parts)]
        examples = [Example.parse(line) for part in parts for line in part.splitlines()]
        storage.remove(folder.request(step))
        for version in list_steps(folder.policies, complete=False):
            if version < step - options.max_staleness:
                tensor_files.remove(step_folder(folder.policies, version))
        version = min(example.columns[_VERSION] for example in examples)
        without_version = []
        for example in examples:
            columns = {key: example.columns[key] for key in example.columns.keys() - {_VERSION}}
            without_version.append(replace(example, columns=columns))
        return without_version, version


@dataclass(frozen=True, kw_only=True)
class RolloutsConfig:
    """Options of the job that samples answers for an on-policy trainer."""

    trainer: str
    """Name of the training job that this job samples for."""
    definition: Mapping[str, Any]
    """The trainer's definition, ``${jobs.TRAINER}``. It also makes this job rerun when the trainer does."""
    help_after_seconds: float = 20.0
    """A task that is idle for this long also samples the prompts of other tasks, which may be dead.

    Those tasks may also still be waiting in the queue.
    """
    vllm: VllmConfig = values.added(VllmConfig())  # noqa: RUF009 - a field
    """Options of each task's server, if the trainer has ``rollouts.sampler: vllm``."""

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Leave the job out."""
        raise SkipSmokeTest(f"in the test, the job {self.trainer} samples its own answers")


def _read_training(config: RolloutsConfig) -> OnPolicyConfig:
    return values.build(OnPolicyConfig, config.definition.get("config", {}), "definition.config")


def _check(config: RolloutsConfig, request: EstimateRequest) -> Findings:
    training = _read_training(config)
    if training.rollouts.sampler == "vllm":
        return check_vllm(config.vllm, training, request)
    if config.vllm != VllmConfig():
        raise ConfigError(
            "vLLM options are set, but vLLM is not the sampler",
            where=f"jobs.{request.job}.config.vllm",
            fix=f"--set jobs.{config.trainer}.config.rollouts.sampler=vllm",
        )
    return Findings()


@dataclass(frozen=True, kw_only=True)
class _TaskOptions(ModelOptions):
    """The options of one sampling task, for its memory estimate."""

    part: Sampled
    max_new_tokens: int

    def work(self, inputs: Collection[str]) -> Work:
        """Describe a task that holds the whole policy and samples answers to a slice of a step's prompts."""
        return Work(
            models=(HeldModel(label="policy"),), max_new_tokens=self.max_new_tokens, sampled=(self.part,)
        )


def _estimate(config: RolloutsConfig, request: EstimateRequest) -> JobEstimate:
    training = _read_training(config)
    if not training.rollouts.num_parts:
        return JobEstimate(tables=(), values={})
    if training.rollouts.sampler == "vllm":
        return estimate_vllm(config.vllm, training, request)
    part = Sampled(
        math.ceil(training.batch_size / training.num_samples / training.rollouts.num_parts),
        training.num_samples,
    )
    options = _TaskOptions(
        part=part,
        max_new_tokens=training.max_answer_tokens,
        dtype=training.dtype,
        device=training.device,
        triton=training.triton,
        plain=training.plain,
        check_first_step=training.check_first_step,
    )
    estimate = estimate_alignment(options, request)
    if estimate.error is None:
        return estimate
    # Replace the fix: this job takes its options from the trainer, and a task cannot shard the model.
    fix = f"let the trainer sample: --set jobs.{config.trainer}.config.rollouts.num_parts=0"
    estimate.error.fill(estimate.error.fix, fix)
    return replace(estimate, problem=problem_text(estimate.error))


@checker(_check)
@estimator(_estimate, before_queue=True)
@role("sampler", partner_at="trainer")
@ports(
    lambda _: Ports(
        needs=INPUTS,
        takes=(MODEL_INPUT, TOKENIZER_INPUT, "reference", "teacher"),
        gives=("parts",),
        packages=("torch",),
    )
)
def run(config: RolloutsConfig, task: Task) -> None:
    """Generate answers for an on-policy trainer until training ends.

    The job takes the trainer's inputs, and has a fixed number of shards (``mode: count``). The answers are
    stored in the trainer's folder. The output ``parts`` lists the parts that are assigned to each shard.

    Raises:
        JobError: the trainer has failed, or has requested nothing for too long.
        EndpointError: vLLM does not start, or keeps crashing.
        TaskStopped: the task was asked to stop.
    """
    training = _read_training(config)
    with task.output(f"parts/{task.shard_name}.json") as file:
        assigned_parts = range(task.shard.index, training.rollouts.num_parts, task.num_shards)
        file.write(storage.dump_json({"trainer": config.trainer, "parts": list(assigned_parts)}))
    if not training.rollouts.num_parts:
        task.log.info("nothing to do: %s samples its own answers", config.trainer)
        return
    trainer = folders_of(task.run_url, config.trainer)[config.trainer]
    folder = _Folder(trainer.at("progress"), training.rollouts.num_parts)
    tokenizer = load_dated_tokenizer(task) if training.environment else None
    if training.rollouts.sampler == "vllm":
        backend = _open_vllm(config.vllm, training, task, tokenizer)
    else:
        backend = _open_engine(training, task, tokenizer)
    with threads(training.num_threads), report_isolations(task), backend as load:
        _Sampler(config, training, task, folder, load).run()


@contextlib.contextmanager
def _open_engine(training: OnPolicyConfig, task: Task, tokenizer: Tokenizer | None) -> Iterator[_LoadPolicy]:
    device = choose_task_device(training.device, task)
    dtype = choose_dtype(training.dtype, device)
    log_device(task.log, device, dtype, plain=training.plain)
    options = EngineConfig(device=str(device), dtype=dtype_name(dtype))
    num_parts = training.rollouts.num_parts
    check = EngineCheck(task, is_wanted=training.check_first_step)

    def load(source: tensor_files.Checkpoint) -> _SamplePart:
        engine = Engine.from_checkpoint(source, options)
        model = engine.model
        turn_off(check.run(engine, model.layout.model))
        return lambda request, part: sample_part(model, request, part, num_parts, tokenizer=tokenizer)

    with job_scope(plain=training.plain, triton=training.triton):
        yield load


@contextlib.contextmanager
def _open_vllm(
    config: VllmConfig, training: OnPolicyConfig, task: Task, tokenizer: Tokenizer | None
) -> Iterator[_LoadPolicy]:
    seq_len = max_tokens_of([piece.url for piece in task.inputs("examples")]) + training.max_answer_tokens

    def answer(source: tensor_files.Checkpoint, request: SampleRequest, part: int) -> list[Example]:
        numbers = range(*divide(len(request.prompts), training.rollouts.num_parts, part))
        return sample_with_vllm(server, source, request, numbers, tokenizer)

    if training.plain:  # the closest that vLLM has to plain mode: no torch.compile and no CUDA graphs
        config = replace(config, arguments=f"{config.arguments} --enforce-eager")
    with VllmServer(config, task, seq_len) as server:
        yield lambda source: functools.partial(answer, source)


class _Sampler:
    """One task of the sampling job, which polls for requests and answers its share of their prompts."""

    def __init__(
        self,
        config: RolloutsConfig,
        training: OnPolicyConfig,
        task: Task,
        folder: _Folder,
        load: _LoadPolicy,
    ) -> None:
        self._config = config
        self._task = task
        self._folder = folder
        self._load = load
        self._timeout_seconds = training.rollouts.timeout_seconds
        self._environment = training.environment
        self._policies: dict[int, _SamplePart] = {}

    def run(self) -> None:
        task = self._task
        folder = self._folder
        # The times at which this task last answered a part assigned to it, and the requests last changed.
        worked_at = changed_at = time.monotonic()
        steps: list[int] = []
        while not self._is_over(time.monotonic() - changed_at):
            if task.stop_requested():
                raise TaskStopped
            previous_steps = steps
            steps = folder.requested()
            if steps != previous_steps:
                changed_at = time.monotonic()
            missing = [(step, part) for step in steps for part in folder.missing(step)]
            assigned = [(step, part) for step, part in missing if part % task.num_shards == task.shard.index]
            if assigned:
                self._answer(*assigned[0])
                worked_at = time.monotonic()
            elif missing and time.monotonic() - worked_at > self._config.help_after_seconds:
                # Help with another task's part. The shard index spreads the idle tasks over those parts.
                self._answer(*missing[task.shard.index % len(missing)])
            else:
                _pause(time.monotonic() - changed_at)

    def _is_over(self, waited_seconds: float) -> bool:
        """Return whether the trainer has finished, or raise JobError if it has been silent for too long."""
        has_failed = False
        with contextlib.suppress(InputError):  # no file: the trainer is still running
            if not (has_failed := storage.read_json(self._folder.end)["has_failed"]):
                return True
        if waited_seconds > min(self._timeout_seconds, _FAILED_SECONDS if has_failed else math.inf):
            raise JobError(
                "the trainer has failed" if has_failed else "the trainer has stopped requesting answers",
                where=f"job {self._config.trainer}",
                got=f"no request for {waited_seconds:.0f} s",
                fix="see the trainer's log; both jobs must run together; resume with the same command",
            )
        return False

    def _answer(self, step: int, part: int) -> None:
        """Sample and publish the answers to one slice of a step's prompts, loading the policy if needed."""
        folder = self._folder
        try:
            request = storage.read_json(folder.request(step))
            version = request.pop("version")
            if version not in self._policies:
                self._policies.clear()
                source = tensor_files.open_folder(step_folder(folder.policies, version))
                self._policies[version] = self._load(source)
            wanted = replace(SampleRequest(**request), environment=self._environment)
            sampled = self._policies[version](wanted, part)  # vLLM reads the policy's files only now
            wanted.check_episodes(sampled)  # before storing them, or a resumed trainer would read them again
            check_no_refusals()
        except (TokenmillError, OSError) as error:
            if part in folder.missing(step):
                raise
            # Another task has answered this part, and the trainer has probably removed the files since.
            self._task.log.info(
                "step %d: another task has answered part %d, so this error is ignored: %s", step, part, error
            )
            return
        lines = [
            replace(example, columns={**example.columns, _VERSION: version}).line() for example in sampled
        ]
        if storage.publish_once(folder.answers(step, part), b"".join(lines)):
            self._task.counters.add("parts")
        self._task.tell(f"sampled answers for step {step}")

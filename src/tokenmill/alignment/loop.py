"""The training loop of every alignment method: resume, step, evaluate, save, write the results.

SFT, DPO, reward modelling and on-policy learning each build a ``Method`` and pass it to ``train``. At the
end, the *verdict* compares the model before and after training on held-out rows.

A step depends only on its number and on the contents of a checkpoint, because batches and samples are seeded
by the step number. An attempt that is killed at any point therefore resumes to bitwise the same result.
"""

import contextlib
import math
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.alignment import adapters
from tokenmill.alignment.adapted_models import keep_base, write_adapted
from tokenmill.alignment.adapter_base import take_fingerprint
from tokenmill.alignment.configs import MIN_STEPS, TuningConfig
from tokenmill.alignment.method import Method
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.monitor import Monitor
from tokenmill.alignment.offline import Offline
from tokenmill.alignment.result import TunedWeights, local_parameters
from tokenmill.alignment.saver import Saver
from tokenmill.alignment.session import Session
from tokenmill.alignment.stages import add_history
from tokenmill.alignment.verdict.answers import has_long_answers
from tokenmill.alignment.verdict.assessor import Assessed
from tokenmill.alignment.verdict.summary import (
    describe_start,
    describe_tuning,
    list_earlier_options,
    report_verdict,
)
from tokenmill.alignment.weights import merged_weights, owned, write_weights
from tokenmill.backends.subscribers import wake_subscribers
from tokenmill.errors import DivergenceError
from tokenmill.executors.gangs.ending import record_error
from tokenmill.inference.trained_prompt import warn_of_missing_tools
from tokenmill.models.carried import omits_unused
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.huggingface.convert import is_multimodal_decoder
from tokenmill.models.layers.named import layer_code
from tokenmill.models.tuning import Tuning
from tokenmill.operations.curves.logged_steps import write_diverged_steps
from tokenmill.parallel.collectives import gather_objects
from tokenmill.run_folder.files.checkpoint_index import TUNING_KEY, list_steps, step_folder
from tokenmill.run_folder.history import KEPT_FOLDER, RESULT_FOLDER
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.tokens.chat.messages import Chat
from tokenmill.training.checkpointing.pretrained_config import CHANGE_KEY
from tokenmill.training.checkpointing.saving import adopt_checkpoint, adopt_kept
from tokenmill.training.compute_settings import collecting_together


def train(config: TuningConfig, session: Session, method: Method) -> None:
    """Train up to the last step, and write the job's outputs.

    Raises:
        TaskStopped: the task was asked to stop. A checkpoint has been saved.
        TrainingError: training cannot continue.
    """
    task = session.task
    model = method.updaters[0].model
    # Warn of problems before the first step.
    if model.role.lora:
        for warning in adapters.check_layers(model.config, model.role.lora):
            task.log.warning("%s", warning)
    if task.rank == 0 and not config.num_steps and method.num_steps < MIN_STEPS:
        _warn_of_few_steps(config, task, method.num_steps)
    if isinstance(method, Assessed) and not method.subject.heldout.origin.get("has_tools"):
        warn_of_missing_tools(task, model.source.state, [Chat(())])
    # Unlike an option of the config, hang_seconds can be raised without restarting the job from scratch.
    least_seconds = max(config.slow_step_seconds, task.job.resources.hang_seconds)
    task.pace.expect(factor=config.slow_step_factor, least_seconds=least_seconds)
    if model.role.lora:  # now, since the base may be overwritten while the job trains
        with task.doing("base", "the copy of the base model"):
            session.on_first(lambda: keep_base(task, model.source))
    saver = Saver(config, session, method, add_history(_describe_start(method), model.source.state))
    monitor = Monitor(config, session, method.num_steps, saver.progress.metrics, saver.watch.status)
    try:
        with collecting_together(model.device) as collect_garbage:
            last_step = _run_steps(config, session, method, saver, monitor, collect_garbage)
        # The verdict cannot be interrupted, so obey a stop request before starting a long one.
        if _has_long_verdict(session, method) and session.stop_requested():
            raise TaskStopped
        with method.updaters[0].evaluating():
            step, tuning = _conclude(session, method, saver, last_step)
            task.report_phase("writing the trained model")
            with task.doing("result", "the result"), saver.watch.status.timing("checkpoints"):
                _hand_over(session, method, step, tuning)
        # Publish the models that were kept along the way, and the reports and metrics.
        if task.rank == 0:
            root = storage.join(task.progress_url, KEPT_FOLDER)
            saved_steps = list_steps(root)  # a branched run lacks the steps before the branch
            kept_steps = [kept for kept in config.list_kept_steps(last_step) if kept in saved_steps]
            adopt_kept(task, root, kept_steps)
        if task.rank == 0 and isinstance(method, Offline):
            method.report_reads(last_step)
        saver.watch.status.write()
        monitor.hand_over(saver.task_metrics.count_items())
        saver.progress.release()
    finally:  # last, since it may wait for a tracker
        record_error(sys.exception())
        monitor.close(sys.exception())
        if isinstance(sys.exception(), TaskStopped) and saver.saved_step < method.num_steps:
            saver.watch.end_if_at_stop(saver.saved_step)


def _run_steps(
    config: TuningConfig,
    session: Session,
    method: Method,
    saver: Saver,
    monitor: Monitor,
    collect_garbage: Callable[[int], None],
) -> int:
    """Run the remaining steps, and return the number of the last one, which early stopping can lower."""
    if saver.assessor and saver.assessor.should_stop:  # an earlier attempt ended during the verdict
        return saver.saved_step
    try:
        if saver.first_step == 0:  # a later checkpoint holds this measurement
            session.task.report_phase("evaluating the model before training")
            monitor.add_start(_evaluate(session, method, 0, saver))
        session.task.report_phase("starting the first step")
        if saver.saved_step < saver.first_step == method.num_steps:  # a branch that ends where it begins
            _evaluate(session, method, saver.first_step, saver)
            _save(config, session, method, saver.first_step, saver, is_last=True)
        for step in range(saver.first_step + 1, method.num_steps + 1):
            try:
                monitor.add(step, _step(config, session, method, step, saver))
            except TaskStopped:
                saver.save(step - 1)
                raise
            collect_garbage(step)
            is_last = step == method.num_steps or bool(saver.assessor and saver.assessor.should_stop)
            _save(config, session, method, step, saver, is_last=is_last)
            if is_last:
                return step
    except DivergenceError:
        write_diverged_steps(session.task, saver.progress.metrics)
        raise
    finally:
        saver.watch.status.write()
    return method.num_steps


def _save(
    config: TuningConfig, session: Session, method: Method, step: int, saver: Saver, *, is_last: bool
) -> None:
    """Write the kept model and the checkpoint, if they are due after ``step``.

    The last step is always saved, so that training can be extended later.
    """
    every = config.keep_checkpoints_every_steps
    # Keep the model before saving: an attempt that resumes from the checkpoint does not repeat this step.
    if every and (is_last or step % every == 0):
        _keep_model(session, method, step, saver)
    if is_last or step % config.checkpoint_every_steps == 0:
        saver.save(step)


def _keep_model(session: Session, method: Method, step: int, saver: Saver) -> None:
    """Write the model of this step, without the optimizer's state, for the ``checkpoints`` output."""
    task = session.task
    updater = method.updaters[0]
    folder = step_folder(storage.join(task.progress_url, KEPT_FOLDER), step)
    with (
        task.doing("keeping", f"the model of step {step}"),
        saver.watch.status.timing("checkpoints"),
        updater.evaluating(),
    ):
        tuned = TunedWeights(updater.model, updater.held())
        tuning = add_history(_describe_start(method), updater.model.source.state)
        write_model(session, updater.model, folder, step, tuned=tuned, tuning=tuning)
    if task.rank == 0:
        wake_subscribers(task.job_url)


def _evaluate(session: Session, method: Method, step: int, saver: Saver) -> dict[str, float]:
    """Return the metrics on the held-out examples and the evaluation tasks after ``step``."""
    with (
        session.task.doing("evaluation", f"the evaluation after step {step}"),
        saver.watch.status.timing("evaluation"),
        method.updaters[0].evaluating() if step else contextlib.nullcontext(),
    ):
        metrics = {f"heldout_{name}": value for name, value in method.evaluate().items()}
        task_metrics = saver.task_metrics.measure()
        if saver.assessor:
            saver.assessor.add(step, task_metrics)
    return metrics | task_metrics


def _has_long_verdict(session: Session, method: Method) -> bool:
    """Return whether the verdict may take longer than the time that a stop request leaves.

    The verdict cannot be interrupted.
    """
    if not isinstance(method, Offline) or method.updaters[0].model.role.head != "tokens":
        return False
    return has_long_answers(method.subject.heldout, session.tokenizer, method.subject.config)


def _conclude(
    session: Session, method: Method, saver: Saver, last_step: int
) -> tuple[int, dict[str, Any] | None]:
    """Report the verdict, and return the step of the final weights and the record of the training run."""
    if saver.assessor is None or not isinstance(method, Assessed):
        return last_step, None
    session.task.report_phase("comparing the model before and after training")
    with session.task.doing("verdict", "the verdict"), saver.watch.status.timing("evaluation"):
        evidence = saver.assessor.conclude(last_step, saver.progress.metrics)
    if session.task.rank == 0 and method.subject.config.heldout_examples:
        report_verdict(session.task, evidence)
        if evidence.best_step:  # RUN@best reads it, also after the checkpoints' states are removed
            session.task.counters.add("best_step", evidence.best_step)
        if method.subject.config.keep_best:  # a sweep reads it, also after the weights are deleted
            session.task.counters.add("result_step", evidence.result_step)
    source = method.updaters[0].model.source.state
    tuning = describe_tuning(method.subject, evidence, source)
    tuning["options"] |= list_earlier_options(session.task, tuning["options"])
    return evidence.result_step, tuning


def _describe_start(method: Method) -> dict[str, Any] | None:
    """Return the training record for checkpoints and adapters, or None if the method provides none."""
    if not isinstance(method, Assessed):
        return None
    return describe_start(method.subject, method.updaters[0].model.source.state)


def _describe_adapter(
    session: Session, method: Method, tuning: dict[str, Any] | None
) -> dict[str, Any] | None:
    """Return the adapter's training record, with the fingerprint of its base model."""
    trained_on = take_fingerprint(method.updaters[0].model.source)
    nf4_dtype = session.options.dtype if session.options.nf4 else ""
    return replace(Tuning.from_record(tuning), trained_on=trained_on, nf4_dtype=nf4_dtype).to_record()


def _warn_of_few_steps(config: TuningConfig, task: Task, num_steps: int) -> None:
    batch = config.batch_option
    steps = "steps" if num_steps > 1 else "step"
    text = (
        f"The examples are enough for only {num_steps} {steps}, so the model may learn little. "
        f"Add rows, lower {batch}, or repeat the rows: --steps {2 * MIN_STEPS}, or in a recipe with "
        f"several training jobs --set jobs.{task.job.name}.config.num_steps={2 * MIN_STEPS}"
    )
    task.warn(text)


def _step(config: TuningConfig, session: Session, method: Method, step: int, saver: Saver) -> dict[str, Any]:
    """Run one training step and any evaluation that is due, and return the metrics."""
    watch = saver.watch
    # All ranks exchange their stop and save requests, so that they act on them at the same step.
    local_status = (session.task.stop_requested() or watch.reaches_stop(step - 1), *watch.begin_step())
    with session.task.doing("meeting", f"the start of step {step}"):
        stops, saves, seconds_by_rank, tokens_by_rank = zip(
            *gather_objects(local_status, session.world.everyone), strict=True
        )
    if any(stops):
        raise TaskStopped
    if any(saves):
        saver.save(step - 1)
    watch.compare_ranks(step, seconds_by_rank, tokens_by_rank)
    model = method.updaters[0].model
    for updater in method.updaters:
        updater.model.step = step
    tokens_before = model.num_learnt_tokens
    started = time.monotonic()
    record = method.step(step) | {"seconds": time.monotonic() - started}
    num_tokens = model.num_learnt_tokens - tokens_before
    watch.end_step(step, loss=record.get("loss"), num_tokens=num_tokens, seconds=record["seconds"])
    if config.is_measured(step, method.num_steps):
        record |= _evaluate(session, method, step, saver)
    return record


def write_model(
    session: Session,
    model: ExampleModel,
    folder: str,
    step: int,
    *,
    is_result: bool = False,
    tuned: TunedWeights | None = None,
    tuning: dict[str, Any] | None = None,
) -> None:
    """Write the model as a checkpoint that any job can read.

    If ``tuned`` is given or ``is_result`` is true, the master weights are written, a LoRA model is stored as
    its adapters, and the checkpoint records how far training moved the weights. Otherwise, the adapters are
    merged. ``tuning`` describes the training run, for model cards.
    """
    options: dict[str, Any] = {"dtype": session.options.dtype}
    if model.state.context_len:
        options["seq_len"] = model.state.context_len
    extra: dict[str, Any] = {"config": options, "tokenizer_sha256": session.tokenizer.sha256}
    extra["vocabulary_sha256"] = session.tokenizer.vocabulary_sha256
    extra |= layer_code(model.state.model)
    if tuning:
        extra[TUNING_KEY] = tuning
    if is_result and tuned is None:
        tuned = TunedWeights(model, local_parameters(model))
    if tuned is not None and model.role.head == "tokens":
        extra[CHANGE_KEY] = math.sqrt(sum(gather_objects(tuned.squared_change(), model.layout.everyone)))
    state = replace(model.state, step=step, extra=extra)
    if tuned is not None and model.role.lora is not None:
        base_folder = session.on_first(lambda: keep_base(session.task, model.source))
        base = tuned.describe_base(base_folder, session.task.run_url)
        boxes = tuned.learned | dict(tuned.buffers())
        write_adapted(boxes, folder, state, base, model.layout.everyone, session.tokenizer_files)
        return
    if tuned is None:
        weights = owned((weight for chunk in model.chunks for weight in merged_weights(chunk)), model.layout)
    else:
        weights = tuned.complete()
    # Leave the tokenizer out of the policies written at every step, since the samplers' job has it.
    files = session.tokenizer_files if tuned else {}
    # Such a policy needs no carried tensors, unless vLLM is to load it as a class that has encoders.
    needs_carried = tuned is not None or omits_unused(model.state.model)
    carried_from = model.source if needs_carried and model.role.head == "tokens" else None
    write_weights(weights, folder, state, model.layout.everyone, files, carried_from)


def _hand_over(session: Session, method: Method, step: int, tuning: dict[str, Any] | None) -> None:
    """Write the job's results: the trained model, its adapter, or both."""
    updater = method.updaters[0]
    task = session.task
    model = updater.model
    lora = model.role.lora
    is_policy = model.role.head == "tokens"
    tuned = TunedWeights(model, updater.held())
    tuning = add_history(tuning, model.source.state)
    folder = storage.join(task.progress_url, RESULT_FOLDER)
    write_model(session, model, folder, step, is_result=True, tuned=tuned, tuning=tuning)
    if task.rank:
        return
    if lora is None or lora.merge or not is_policy:
        adopt_checkpoint(task, folder, "checkpoint" if is_policy else "reward_model")
    if lora is not None and is_policy:
        trained = tensor_files.open_folder(folder).read_trained()
        is_multimodal = is_multimodal_decoder(model.state)
        adapters.write_adapter(
            task, model.config, trained, lora, is_multimodal=is_multimodal, base=model.source
        )
        if record := _describe_adapter(session, method, tuning):
            adapters.write_tuning(task, record)
        if not lora.merge:
            tensor_files.remove(folder)

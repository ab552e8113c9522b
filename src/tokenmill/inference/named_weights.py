"""Decide which weights the name of a run means. Commands and recipes both call ``resolve_weights``.

    RUN@20, RUN@best    the checkpoint of that step
    RUN:JOB.PORT        that output of the job
    RUN:JOB             the job's model, or its adapter if it wrote no full model
    RUN                 the same, for the last job that makes a model

While training is unfinished, the names without a step mean its newest checkpoint.

The two callers differ only in what they accept. A command such as ``chat`` prints the weights that it loads,
so it may fall back on an earlier model, with a warning (``inference.resolving``). A recipe builds on the
weights unattended, so it is *strict*: it gets the same weights, or none (``recipes.given_inputs.models``).

The module can be imported without torch and numpy.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from tokenmill import storage
from tokenmill.executors.references.checkpoint_names import (
    StepName,
    find_kept,
    find_named_adapter,
    find_named_step,
    is_whole_model,
    list_unfinished,
    parse_step_name,
)
from tokenmill.executors.references.run_results import (
    find_model_jobs,
    is_run_folder,
    locate_lone_adapter,
    name_final_weights,
)
from tokenmill.run_folder.files.paths import is_run, parse_job_path, parse_result_name
from tokenmill.run_folder.history import SavedStep, TrainingHistory
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import select_folders

_WEIGHT_PORTS = frozenset({"checkpoint", "adapter", "reward_model"})


class OutputName(NamedTuple):
    """The parts of ``RUN[:JOB[.PORT]]``."""

    run: str
    job: str = ""
    port: str = ""


@dataclass(frozen=True, kw_only=True)
class NamedWeights:
    """The weights that a name means."""

    run: str
    job: str = ""
    """The job that wrote the weights. Empty if the run has none yet."""
    url: str = ""
    """The folder of the weights. Empty if there are none, and for a strict caller's ``newest``."""
    result: str = ""
    """The weights as ``RUN:job.port``. Empty for a checkpoint.

    Without ``url``, this is the output that an unfinished job will write.
    """
    newest: SavedStep | None = None
    """The checkpoint, if it was taken only because it is the newest of an unfinished training job.

    A strict caller decides whether it accepts that, and then calls ``locate_whole_model``.
    """
    skipped_training: JobFolder | None = None
    """The first unfinished training job after ``job``, if none of them has a usable checkpoint."""

    @property
    def port(self) -> str:
        """The port in ``result``."""
        return self.result.rpartition(".")[2]


def parse_weights_name(text: str) -> StepName | OutputName | None:
    """Split a name that refers to a run into its parts. Return None for a path or a name on the Hub."""
    if step_name := parse_step_name(text):
        return step_name
    result = parse_result_name(text)
    if result and is_run(result.run_url) and (result.port or not storage.exists(text)):
        return OutputName(run=result.run_url, job=result.job, port=result.port)
    return OutputName(run=text) if is_run_folder(text) else None


def resolve_weights(
    name: StepName | OutputName, ports: Sequence[str], where: str, *, is_strict: bool = False
) -> NamedWeights:
    """Return the weights that a name means, and protect a checkpoint from deletion.

    For example, a run has the jobs ``import``, ``sft`` and ``dpo``, and ``ports`` is ``("checkpoint",)``:

        state of the run                  RUN means              with is_strict
        complete                          RUN:dpo.checkpoint     the same
        dpo wrote only an adapter         RUN:dpo.adapter        the same
        dpo has saved step 20 so far      that checkpoint        the same
        dpo has saved nothing yet         RUN:sft.checkpoint     no weights

    Args:
        name: the result of ``parse_weights_name``.
        ports: the outputs that the caller can read, in order of preference. A port in the name replaces them.
            They need not hold weights: ``tokenizer`` finds the run's last tokenizer.
        where: the place of the name, for errors.
        is_strict: never fall back on an earlier job, or choose among several final models.

    Raises:
        InputError: the step has no checkpoint, or a strict caller has named a run with several final models.
        ConfigError: the run has no such job.
    """
    if isinstance(name, StepName):
        return _find_step(name, ports, where, is_strict=is_strict)
    if name.port:
        ports = (name.port,)
    must_be_final = is_strict and not name.job
    final_result = name_final_weights(name.run, ports, where) if must_be_final else ""

    folders = select_folders(storage.absolute(name.run), name.job)
    model_jobs = _list_model_jobs(folders, ports)
    finished = _find_finished(name, folders, ports, model_jobs)

    # A checkpoint of a later, unfinished training job is newer than the finished weights. A strict caller
    # takes one only as the model of a whole run.
    if is_strict:
        takes_checkpoint = must_be_final and "checkpoint" in ports
    else:
        takes_checkpoint = "checkpoint" in ports or "adapter" in ports
    trainings = list_unfinished(name.run, name.job) if takes_checkpoint else []
    if finished.job in model_jobs:
        job_names = list(folders)
        later_jobs = job_names[job_names.index(finished.job) + 1 :]
        trainings = [folder for folder in trainings if folder.job.name in later_jobs]
    for folder in trainings:
        if checkpoint := _find_newest(name.run, folder, ports, is_strict=is_strict):
            return checkpoint

    if must_be_final and finished.result != final_result:
        return NamedWeights(run=name.run, result=final_result)
    return replace(finished, skipped_training=trainings[-1]) if trainings else finished


def locate_whole_model(saved: SavedStep, where: str) -> str:
    """Return the folder of a saved step with all of its weights, merging its adapters if needed."""
    if is_whole_model(saved):
        return saved.url
    from tokenmill.inference.merged_checkpoints import require_model  # deferred: it imports torch

    return require_model(saved, where)


def _find_step(name: StepName, ports: Sequence[str], where: str, *, is_strict: bool) -> NamedWeights:
    """Resolve a name such as ``RUN@STEP`` or ``RUN@best``."""
    if "adapter" in ports:
        url = find_named_adapter(name, where)
        writer = parse_job_path(url)
        assert writer is not None, "the adapter of a step is in a training job's folder"
        return NamedWeights(run=writer.run_url, job=writer.job, url=url)
    saved = find_named_step(name, where)
    url = locate_whole_model(saved, where) if "checkpoint" in ports or is_strict else saved.url
    return NamedWeights(run=saved.folder.run_url, job=saved.folder.job.name, url=url)


def _list_model_jobs(folders: Mapping[str, JobFolder], ports: Sequence[str]) -> list[str]:
    """Return the jobs that make weights for these ports, finished or not. An adapter counts as a model."""
    if _WEIGHT_PORTS.isdisjoint(ports):
        return []
    return list(find_model_jobs(folders, (*ports, "adapter") if "checkpoint" in ports else ports))


def _find_finished(
    name: OutputName, folders: Mapping[str, JobFolder], ports: Sequence[str], model_jobs: Sequence[str]
) -> NamedWeights:
    """Return the output of the last complete job that has one of the ports.

    The jobs after the last of ``model_jobs`` do not count. They may import a baseline, for example.
    """
    job_names = list(folders)
    if model_jobs:
        job_names = job_names[: job_names.index(model_jobs[-1]) + 1]
        takes_adapter = "checkpoint" in ports and not name.port
        adapter = locate_lone_adapter(folders[job_names[-1]]) if takes_adapter else ""
        if adapter:
            job = job_names[-1]
            return NamedWeights(run=name.run, job=job, url=adapter, result=f"{name.run}:{job}.adapter")
    for job in reversed(job_names):
        outputs: Sequence[Mapping[str, str]] = (folders[job].manifest() or {}).get("outputs", ())
        for port in ports:
            files = [(item["name"], item["path"]) for item in outputs if item["name"].startswith(f"{port}/")]
            if files:
                _, last_path = max(files)
                url = folders[job].at(last_path.rpartition("/")[0])
                return NamedWeights(run=name.run, job=job, url=url, result=f"{name.run}:{job}.{port}")
    return NamedWeights(run=name.run)


def _find_newest(
    run: str, training: JobFolder, ports: Sequence[str], *, is_strict: bool
) -> NamedWeights | None:
    """Return the newest checkpoint of an unfinished training job, or None if it has no usable one."""
    kept = find_kept(training, only_newest=True)
    newest = kept[0] if kept else None
    if is_strict:
        # The caller may still refuse the checkpoint, so its adapters are not merged yet.
        return NamedWeights(run=run, job=training.job.name, newest=newest) if newest else None

    from tokenmill.inference.merged_checkpoints import has_adapter, locate_model  # deferred: it imports torch

    if "adapter" in ports:
        newest = TrainingHistory(training).newest
        url = newest.url if newest and has_adapter(newest.url) else ""
    else:
        url = locate_model(newest) if newest else ""
    return NamedWeights(run=run, job=training.job.name, url=url, newest=newest) if url else None

"""Handle edited inputs and code: the affected jobs start again, and the earlier results are kept.

``run``, ``resume`` and ``plan`` call ``follow_edits`` before they lay out a run. A job's identity, which
names its folder, normally includes only the path of an input. ``run.json`` records the digest of the content
that the path had first. Once the content differs, its new digest is added to the identities, so the jobs get
new folders. A run without edits therefore has no digest in its identities, and undoing an edit
brings the earlier results back. *Work* means whatever a job has stored so far, finished or not.

``model_digests`` defines the content of a model, and ``code_edits`` compares the code. Large data and remote
inputs are not hashed. Their files are compared with the jobs' plans (see ``run_folder.listings``), and their
jobs restart only with ``--use-new-inputs``. A digest of the listing then follows the digest of the content.
"""

import hashlib
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.errors import InputChangedError
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.references.code_edits import follow_code, refuse_mixed_code, with_label
from tokenmill.executors.references.contents import LARGE, GivenInput, digest_content, find_inputs
from tokenmill.executors.references.kept_selections import keep_selections
from tokenmill.executors.references.model_digests import ModelDigests
from tokenmill.executors.references.reading_jobs import (
    find_begun_readers,
    find_pending_readers,
    find_readers,
    match_readers,
)
from tokenmill.run_folder.changes import InputChange, describe_changes, has_checkpoints, is_fresh
from tokenmill.run_folder.files.paths import has_manifest, is_job, is_run, parse_job_path
from tokenmill.run_folder.graph import MODEL_PREFIX, code_key, lay_out
from tokenmill.run_folder.jobs.job import InputContents, Recipe
from tokenmill.run_folder.jobs.plan import load_header
from tokenmill.run_folder.jobs.ports import NAMED_INPUTS
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.listing.cache import chosen_pins
from tokenmill.run_folder.listing.locations import Listing
from tokenmill.run_folder.listings import InputListing, is_large, select_needed, select_repaired
from tokenmill.run_folder.reading import (
    find_original,
    folders_of,
    read_run,
)

_UNKNOWN = "unknown"
"""Placeholder for the digest of content that a run has read without recording its digest."""
_KEEP_OPTION = "--keep-old-inputs"
_NEW_OPTION = "--use-new-inputs"


@dataclass(frozen=True, kw_only=True)
class EditOptions:
    """The options of a command that decide how edits are handled."""

    keeps_old: bool = False
    """Whether to keep, or return to, the results from the earlier files (``--keep-old-inputs``)."""
    uses_new: bool = False
    """Whether to use the current content of the inputs (``--use-new-inputs``).

    This applies even in a requeued job, and even if ``resume`` has to replace results for it.
    """
    is_resume: bool = False
    """Whether the command is ``resume``, which finishes a run with the model that the run has copied."""
    keeps_code: bool = False
    """Whether the command is ``resume`` without ``--update-code``."""
    runs_frozen_code: bool = False
    """Whether the tasks use the run's snapshot of the code, which edits do not reach."""
    is_recorded: bool = False
    """Whether the command resumes the recorded recipe without changing any value.

    Such a command refuses to replace a job whose work may be expensive.
    """
    is_plan: bool = False
    """Whether the command only plans. Nothing is recorded, so the models of a new run are not hashed."""
    modules: UserModules | None = None
    """The user's current code, or None if the command handles edited code in its own way."""
    is_in_process: bool = False
    """Whether the jobs run in this process, and so use the modules that it has already imported."""


def with_recorded_edits(recipe: Recipe, run_url: str) -> Recipe:
    """Return the recipe with the edits that are recorded in its run, if the run exists."""
    if not is_run(run_url):
        return recipe
    return replace(recipe, edits=read_run(run_url)["recipe"].get("edits", {}))


def follow_edits(recipe: Recipe, run_dir: str, report: Callable[[str], None], options: EditOptions) -> Recipe:
    """Return the recipe updated for the current content of its inputs and of its code.

    Nothing is written.

    Args:
        recipe: a loaded recipe.
        run_dir: the run folder, which need not exist.
        report: called with a message for each edit.
        options: the options of the command.

    Raises:
        InputChangedError: a large input has changed, ``resume`` would replace work, or the work to keep is
            missing or unfinished.
    """
    if options.is_plan and not is_run(run_dir):
        return recipe
    return _Comparison(recipe, run_dir, report, options).follow()


class _Comparison:
    """One command's comparison of the current input files and code with what its run has recorded."""

    def __init__(
        self, recipe: Recipe, run_dir: str, report: Callable[[str], None], options: EditOptions
    ) -> None:
        self._run_dir = run_dir
        self._url = storage.absolute(run_dir)
        self._report = report
        self._options = options
        self._recipe = with_recorded_edits(recipe, self._url)
        self._inputs, self._exempt_inputs = find_inputs(recipe, self._url)
        self._listings = {key: InputListing(self._url, given.paths) for key, given in self._inputs.items()}
        record = read_run(self._url) if is_run(self._url) else {}
        self._modules = options.modules if record else None
        self._models = ModelDigests(self._url, record.get("file_stamps", {}))
        self._is_requeued = bool(record) and not options.uses_new and _is_requeued(self._url)
        # These three map an input's key to a digest: the first content that the run read, the content before
        # the last recorded edit, and the content that this command replaces.
        self._first: dict[str, str] = dict(record.get("first_contents", {}))
        self._earlier: dict[str, str] = dict(record.get("earlier_contents", {}))
        self._replaced: dict[str, str] = {}
        self._undone: set[str] = set()  # the keys of the inputs that return to their earlier content
        self._pins: dict[tuple[str, ...], Listing] = {}  # the chosen files, by an input's paths
        self._repaired: set[str] = set()
        self._warnings: list[str] = []
        self._digests = {key: self._digest(key) for key in self._inputs}  # of the current contents

    def follow(self) -> Recipe:
        """Return the recipe with its edits, and with the contents that the driver will record."""
        options = self._options
        digests = self._digests

        # Return to the earlier jobs where the command or a requeue asks for that.
        if options.keeps_old and not self._is_requeued:
            self._undo_last_edits(digests)
        if (options.keeps_old or self._is_requeued) and is_run(self._url):
            self._recipe = keep_selections(self._recipe, self._url)

        # Follow the edits of the inputs, and then those of the code.
        readers = {key: self._find_begun_readers(key) for key in digests}
        for key, digest in digests.items():
            self._follow_input(key, digest, readers[key])
        self._pin_exempt_inputs()
        for listing in self._pins.values():
            chosen_pins().update({(self._url, path): files for path, files in listing.items()})
        restarts_on_code = (
            options.uses_new if options.is_resume else not (options.keeps_old or self._is_requeued)
        )
        if self._modules and restarts_on_code:
            self._follow_code(self._modules)
        keeps_work_unasked = options.keeps_code if options.is_resume else self._is_requeued
        if self._modules and keeps_work_unasked and not (options.keeps_old or options.runs_frozen_code):
            refuse_mixed_code(self._recipe, self._url, self._modules, is_requeued=self._is_requeued)
        contents = InputContents(
            first=self._first,
            earlier=self._replaced or self._earlier,
            listings=self._pins,
            repaired=frozenset(self._repaired),
            stamps=self._models.stamps,
            slurm_job=_name_slurm_start(),
            warnings=tuple(self._warnings),
        )
        return replace(self._recipe, contents=contents)

    def _find_label(self, key: str) -> str | None:
        """Return the label of an input's content in the run: a digest, and possibly that of a listing."""
        return self._recipe.edits.get(key, self._first.get(key))

    def _find_recorded(self, key: str) -> str | None:
        """Return the digest of the content that the run last used for an input, or None."""
        label = self._find_label(key)
        return label and label.partition(" ")[0]

    def _list_model_files(self, given: GivenInput) -> list[str]:
        return self._models.list_files(given.paths, has_weights=given.kind != "tokenizer")

    def _digest(self, key: str) -> str:
        """Compute the digest of an input's current content. It is empty if the files are gone."""
        given = self._inputs[key]
        listing = self._listings[key]
        recorded_digest = self._find_recorded(key) or _UNKNOWN
        # A run that has recorded a tokenizer or an adapter as data continues to hash it that way.
        is_model = given.kind != "data" and recorded_digest.startswith((MODEL_PREFIX, _UNKNOWN))
        if not is_model or not all(map(storage.is_local, given.paths)):
            return digest_content(listing, self._url)
        digest = self._models.digest(self._list_model_files(given))
        listing.add_checksums(self._models.hash_small_files(listing.files))
        return digest

    def _find_begun_readers(self, key: str) -> list[JobFolder]:
        paths = self._inputs[key].paths
        return find_begun_readers(self._recipe, paths, self._url, with_last_jobs=key not in self._undone)

    def _find_changes(self, key: str, digest: str, readers: Sequence[JobFolder]) -> list[InputChange]:
        """Return the files of an input that differ from the plans of ``readers``."""
        given = self._inputs[key]
        changes = self._listings[key].find_changes(readers)
        is_verified = digest == self._find_recorded(key) and digest != LARGE
        if not digest.startswith(MODEL_PREFIX):
            return [
                change for change in changes if not is_verified or change.kind not in ("touched", "suspected")
            ]
        # Logs and results may come and go in a model's folder. Its other files count if they are modified.
        model_files = self._list_model_files(given)
        other_files = self._models.list_other_files(given.paths, model_files)
        return [
            change
            for change in changes
            if (change.url in model_files and not is_verified)
            or (change.url in other_files and change.kind != "new")
        ]

    def _follow_input(self, key: str, digest: str, begun: Sequence[JobFolder]) -> None:
        """Compare one input with the record, choose its listing, and update the recipe if it was edited.

        ``digest`` is that of its current content, and the jobs ``begun`` have work on the recorded content.
        """
        given = self._inputs[key]
        listing = self._listings[key]
        recorded_digest = self._find_recorded(key)
        keeps_commit = self._options.is_resume or self._options.keeps_old or self._is_requeued
        if (keeps_commit or find_original(self._url)) and not self._options.uses_new:
            self._pins[given.paths] = listing.current_or_pinned_commit
        else:
            self._pins[given.paths] = listing.current
        if not digest:  # the files are gone or unreadable, which a job that still needs them reports
            self._pins[given.paths] = listing.keep(begun, {file.url for file in listing.files})
            return
        changes = self._find_changes(key, digest, begun)
        readers = find_readers(self._url, given.paths) if digest != recorded_digest else []
        if recorded_digest is None:
            is_edited = self._is_edited_without_record(key, digest, changes, readers)
        else:
            is_edited = digest != recorded_digest
        if not is_edited:
            if changes:
                self._follow_listing(key, digest, changes, begun)
            elif begun and not digest.startswith(MODEL_PREFIX):
                self._pins[given.paths] = listing.keep(begun, ())
            return
        if readers and self._keep_work(key, digest, changes, begun):
            return
        if self._options.is_recorded and not (self._is_requeued or self._options.uses_new):
            _refuse_lost_work(given, self._run_dir, recorded_digest, self._advise_keeping(key, changes))
        if readers:
            self._restart(key, self._label_listing(key, digest) if digest == LARGE else digest)
        else:  # no job has read the input yet, so the new content simply counts as the first
            self._first[key] = digest
            self._recipe = _with_content(self._recipe, key, digest, self._first)

    def _restart(self, key: str, label: str) -> None:
        """Give the jobs that depend on an input new folders, in which they read its current files."""
        given = self._inputs[key]
        self._replaced[key] = self._find_label(key) or _UNKNOWN
        self._first.setdefault(key, _UNKNOWN)
        self._pins[given.paths] = self._listings[key].current
        self._report_edit(given.name, ", ".join(given.paths))
        self._recipe = _with_content(self._recipe, key, label, self._first)

    def _label_listing(self, key: str, digest: str) -> str:
        """Return a new label for the current files, which ``digest`` cannot identify."""
        rows = [self._find_label(key), *((file.url, file.version) for file in self._listings[key].files)]
        return f"{digest} {hashlib.sha256(ascii(rows).encode()).hexdigest()}"

    def _is_edited_without_record(
        self, key: str, digest: str, changes: Sequence[InputChange], readers: Sequence[JobFolder]
    ) -> bool:
        """For an input without a recorded digest, return whether the jobs' own records prove an edit.

        If those records show no change, ``digest`` is noted as the input's first content.
        """
        given = self._inputs[key]
        if digest.startswith(MODEL_PREFIX) and given.kind == "model":
            urls = self._list_model_files(given)
            if any(self._models.differs_from_import(reader, urls) for reader in readers):
                return True
        if not changes or digest == LARGE:
            self._first[key] = digest
            return False
        return given.kind != "model" and any(
            change.kind not in ("touched", "suspected") for change in changes
        )

    def _follow_listing(
        self, key: str, digest: str, changes: Sequence[InputChange], begun: Sequence[JobFolder]
    ) -> None:
        """Handle changed files that no digest covers. Only a flag restarts their costly jobs."""
        options = self._options
        given = self._inputs[key]
        if options.uses_new:
            self._restart(key, self._label_listing(key, digest))
            return
        repaired = select_repaired(changes, begun) if options.is_resume and not options.keeps_old else []
        self._repaired.update(change.url for change in repaired)
        changes = [change for change in changes if change.url not in self._repaired]
        certain = [change for change in changes if change.kind != "suspected"]
        is_readable = all(change.kind in ("new", "superseded") for change in certain)
        if options.keeps_old:
            keeper = _KEEP_OPTION
        elif self._is_requeued:
            keeper = "a requeued job"
        elif not certain:
            keeper = "the run, which has recorded only sizes,"
        elif options.is_resume and (is_readable or given.kind == "model"):
            keeper = "`resume`"
        else:
            raise self._build_refusal(key, certain, begun)
        self._keep_files(key, changes, begun)
        if changes:
            has_changed = "has changed" if certain else "may have changed"
            self._warn(
                f"{given.name} {has_changed} ({_describe(changes)}), but {keeper} keeps to the files "
                f"that were listed first. For the current files, pass {_NEW_OPTION}"
            )

    def _build_refusal(
        self, key: str, changes: Sequence[InputChange], begun: Sequence[JobFolder]
    ) -> InputChangedError:
        given = self._inputs[key]
        fix = f"to rerun its jobs on the current files, add {_NEW_OPTION}; "
        if all(change.kind == "touched" for change in changes):
            fix += f"if the files were only touched or copied, add {_KEEP_OPTION}"
        elif select_repaired(changes, begun) == changes:
            fix += f"to repeat only the shards of these files: tokenmill resume {shlex.quote(self._run_dir)}"
        else:
            fix += f"to keep the results from the earlier files, {self._advise_keeping(key, changes)}"
        return InputChangedError(
            f"{given.name} has changed since the job {begun[0].job.name} read it",
            where=f"{', '.join(given.paths):.200}",
            expected="the files that the run has used so far",
            got=_describe(changes),
            fix=fix,
        )

    def _advise_keeping(self, key: str, changes: Sequence[InputChange]) -> str:
        return (
            "restore them"
            if self._find_mixing_jobs(key, changes, trusts_user=True)
            else f"add {_KEEP_OPTION}"
        )

    def _find_mixing_jobs(
        self, key: str, changes: Sequence[InputChange], *, trusts_user: bool
    ) -> list[JobFolder]:
        """Return the jobs that would mix new files into the old work, since they still need an old file.

        With ``trusts_user``, a file that may only have been touched counts as the old file.
        """
        given = self._inputs[key]
        pending = find_pending_readers(self._recipe, given.paths, self._url)
        recorded_digest = self._find_recorded(key)
        if recorded_digest not in (None, LARGE, _UNKNOWN, self._digests[key]):
            # The digest proves an edit. Jobs can only keep to their files if these are all still there.
            is_grown = bool(changes) and all(change.kind == "new" for change in changes)
            return [] if is_grown and given.kind == "data" else pending
        blocking = [change for change in changes if change.kind != "touched" or not trusts_user]
        return pending if select_needed(blocking, pending) else []

    def _keep_files(self, key: str, changes: Sequence[InputChange], begun: Sequence[JobFolder]) -> None:
        """Pin the files that the work on an input is based on, and refuse if a job needs one that is lost."""
        given = self._inputs[key]
        if mixing := self._find_mixing_jobs(key, changes, trusts_user=self._options.keeps_old):
            keeps_touched = not self._find_mixing_jobs(key, changes, trusts_user=True)
            names = ", ".join(folder.folder_name.rpartition("-")[0] for folder in mixing)
            how_to_keep = (
                f"if they were only touched, add {_KEEP_OPTION}" if keeps_touched else "restore them"
            )
            raise InputChangedError(
                f"{given.name} has changed, and jobs still need its earlier files",
                where=_describe(changes) or ", ".join(given.paths),
                got=f"jobs that are new, changed, unfinished or released: {names}",
                fix=f"{how_to_keep}; to use the current files, pass {_NEW_OPTION} instead",
            )
        # The run adopts the new times of touched files only if it must read them. Otherwise the next command
        # still sees the change.
        adopts_touched = bool(self._find_mixing_jobs(key, changes, trusts_user=False))
        adopted_kinds = ("suspected", "touched") if adopts_touched else ("suspected",)
        kept_urls = {change.url for change in changes if change.kind not in adopted_kinds}
        if given.kind != "data":  # not all changes in a model's folder are listed
            kept_urls.update(file.url for file in self._listings[key].files if not adopts_touched)
        self._pins[given.paths] = self._listings[key].keep(begun, kept_urls)

    def _keep_work(
        self, key: str, digest: str, changes: Sequence[InputChange], begun: Sequence[JobFolder]
    ) -> bool:
        """Decide whether the work on an edited input's old files is kept, and warn if it is.

        It is kept with ``--keep-old-inputs``. A requeued job keeps it too, as does ``resume`` for an edited
        model, unless a job still needs the old files and no training job's work is at stake.
        """
        options = self._options
        given = self._inputs[key]
        has_grown = digest == LARGE and bool(changes) and all(change.kind == "new" for change in changes)
        has_nothing_to_finish = options.is_recorded and _is_complete(self._url)
        finishes_with_model = given.kind == "model" and not has_nothing_to_finish
        is_kept_by_resume = options.is_resume and not options.uses_new and (finishes_with_model or has_grown)
        if options.keeps_old:
            keeper = _KEEP_OPTION
        elif self._is_requeued or is_kept_by_resume:
            keeper = "a requeued job" if self._is_requeued else "`resume`"
            edited = _with_content(self._recipe, key, digest, self._first)
            restarts_training = any(map(is_training, _list_replaced_work(self._recipe, edited, self._url)))
            if not restarts_training and self._find_mixing_jobs(key, changes, trusts_user=False):
                return False
        else:
            return False
        self._keep_files(key, changes, begun)
        self._warn(f"{given.name} has changed, but {keeper} keeps the results from the old files")
        return True

    def _pin_exempt_inputs(self) -> None:
        """Choose the listings of the inputs whose changes never count as edits."""
        for given in self._exempt_inputs:
            if any(map(parse_job_path, given.paths)):  # a training job may prune them before a job starts
                self._pins[given.paths] = {path: [] for path in given.paths}
                continue
            listing = InputListing(self._url, given.paths)
            begun = find_begun_readers(self._recipe, given.paths, self._url, with_last_jobs=False)
            changes = [change for change in listing.find_changes(begun) if change.kind == "different"]
            if self._options.is_resume:
                self._repaired.update(change.url for change in select_repaired(changes, begun))
            # A new installation has new modification times, so only the sizes count.
            self._pins[given.paths] = {
                path: [replace(file, version=str(file.num_bytes)) for file in files]
                for path, files in listing.current.items()
            }

    def _follow_code(self, modules: UserModules) -> None:
        """Update the recipe for edited code, and report each affected job."""
        edited, changes = follow_code(
            self._recipe, self._url, modules, refuses_doubt=not self._options.uses_new
        )
        if changes and self._options.keeps_code:
            raise InputChangedError(
                "the code of a job has changed, but `resume` may run the code that the run has stored",
                where=f"job {', '.join(changes)}",
                fix=f"add --update-code, so that {_NEW_OPTION} restarts the job with the current code",
            )
        stale = modules.find_stale(edited.jobs) if changes and self._options.is_in_process else []
        if stale:
            raise InputChangedError(
                "a module was edited after this process imported it, so the jobs would run the old code",
                where=", ".join(stale),
                fix="restart the kernel, or use importlib.reload",
            )
        for key in {*edited.edits, *self._recipe.edits}:
            if edited.edits.get(key) != self._recipe.edits.get(key):
                self._replaced[key] = self._recipe.edits.get(key, "")
        for job, files in changes.items():
            self._report_edit(f"the code of the job {job}", describe_changes(files))
        replaced = _list_replaced_work(self._recipe, edited, self._url) if changes else []
        for folder in replaced:
            if _writes_outside(folder):
                self._report(f"But the job {folder.job.name} may overwrite its results outside the run.")
        self._recipe = edited

    def _undo_last_edits(self, digests: Mapping[str, str]) -> None:
        """Return to the jobs from before the last recorded edits, for ``--keep-old-inputs``.

        If anything has been edited since, the flag refers to that newer edit, and nothing is undone.
        """
        for key, digest in digests.items():
            if digest and self._find_recorded(key) not in (None, digest):
                return
            changes = self._find_changes(key, digest, self._find_begun_readers(key)) if self._earlier else []
            if any(change.kind != "suspected" for change in changes):
                return
        earlier = self._earlier
        self._earlier = {}
        if self._modules:
            _, newer_code_edits = follow_code(self._recipe, self._url, self._modules)
            if newer_code_edits:
                return
        inputs = {key: given for key, given in self._inputs.items() if key in earlier}
        jobs = [job.name for job in self._recipe.jobs if code_key(job.name) in earlier]
        self._undone.update(inputs)
        for key in inputs:
            self._recipe = _with_content(self._recipe, key, earlier[key], self._first)
        for job in jobs:
            self._recipe = with_label(self._recipe, job, earlier[code_key(job)])
        for given in inputs.values():
            _refuse_missing_work(self._recipe, given.name, given.paths, self._url)
        if jobs and all(is_fresh(lay_out(self._recipe, self._url)[job].folder) for job in jobs):
            raise InputChangedError(
                "the run has no results from the earlier code with these options",
                where=f"job {', '.join(jobs)}",
                fix=f"omit {_KEEP_OPTION}, or restore the earlier files",
            )

    def _report_edit(self, subject: str, files: str) -> None:
        self._report(
            f"{subject} has changed ({files:.200}): the jobs that depend on it now use the "
            "current files, and the earlier results are kept. To return to those results: "
            f"tokenmill resume {shlex.quote(self._run_dir)} {_KEEP_OPTION}"
        )

    def _warn(self, text: str) -> None:
        self._warnings.append(text)
        self._report(f"warning: {text}")


def _describe(changes: Sequence[InputChange]) -> str:
    return describe_changes(list(map(str, changes)))


def _name_slurm_start() -> str:
    """Return the id and the restart count of this command's SLURM job, or "" outside a job."""
    return f"{variable('SLURM_JOB_ID')} {variable('SLURM_RESTART_COUNT')}".rstrip()


def _is_requeued(run_url: str) -> bool:
    """Return whether SLURM is repeating this command after a requeue.

    Returns False if a different SLURM job has completed the run in the meantime.
    """
    if variable("SLURM_RESTART_COUNT") in ("", "0"):
        return False
    last_start: str = read_run(run_url).get("slurm_job", "")
    if last_start == _name_slurm_start():  # the count stays set for the script's later commands
        return False
    return not _is_complete(run_url) or last_start.partition(" ")[0] == variable("SLURM_JOB_ID")


def _is_complete(run_url: str) -> bool:
    return all(has_manifest(folder.url) for folder in folders_of(run_url).values())


def _list_replaced_work(before: Recipe, edited: Recipe, run_url: str) -> list[JobFolder]:
    """Return the folders of the jobs whose work would be lost, because edits restart them from scratch."""
    old_nodes = lay_out(before, run_url)
    current_folders = folders_of(run_url)
    replaced = []
    for name, node in lay_out(edited, run_url).items():
        if node.identity == old_nodes[name].identity or node.job.branched_from or not is_fresh(node.folder):
            continue
        # A new branch of a training job has no checkpoint of its own yet, but it does continue from one.
        if name in current_folders and (
            not is_fresh(current_folders[name]) or current_folders[name].job.branched_from
        ):
            replaced.append(current_folders[name])
    return replaced


def refuse_costly_restart(recipe: Recipe, run_dir: str, *, has_asked: bool = False) -> None:
    """Raise InputChangedError if the edits in a recipe would restart work that is costly to redo.

    ``recipe`` is the result of ``follow_edits``. An unfinished training job always counts as costly, unless
    ``has_asked`` says that the user has agreed to restart it. After an edit of code, a model or an option's
    file, a job on large data and a job that writes outside the run count too.
    """
    run_url = storage.absolute(run_dir)
    before = with_recorded_edits(recipe, run_url)
    edited_keys = {key for key, _ in before.edits.items() ^ recipe.edits.items()}
    if not edited_keys or _is_requeued(run_url):
        return
    compared_inputs, _ = find_inputs(recipe, run_url)
    inputs = [given for key, given in compared_inputs.items() if key in edited_keys]
    edited_code = [
        f"the code of the job {job.name}" for job in recipe.jobs if code_key(job.name) in edited_keys
    ]
    is_code_or_model = bool(edited_code) or any(given.kind in ("model", "option") for given in inputs)
    for folder in _list_replaced_work(before, recipe, run_url):
        if is_training(folder) and not has_manifest(folder.url):
            if has_asked:
                continue
            work = f"the unfinished training job {folder.job.name}"
        elif is_code_or_model and _writes_outside(folder):
            work = f"the job {folder.job.name}, which may overwrite its results outside the run,"
        elif is_code_or_model and _reads_large_data(folder):
            work = f"the large job {folder.job.name}"
        else:
            continue
        how_to_keep = f"add {_KEEP_OPTION}"
        if any(find_pending_readers(before, given.paths, run_url) for given in inputs):
            how_to_keep = "restore the earlier files"
        files = [f"{given.name} ({', '.join(given.paths):.200})" for given in inputs]
        raise InputChangedError(
            f"files have changed, so {work} would restart from the beginning",
            where=", ".join([*files, *edited_code]),
            expected="the files that the run has used so far",
            fix=f"to keep its work and continue, {how_to_keep}; to restart, add {_NEW_OPTION}",
        )


def _writes_outside(folder: JobFolder) -> bool:
    return folder.job.kind.writes_outside or folder.job.kind.role == "script"


def _reads_large_data(folder: JobFolder) -> bool:
    # An evaluation never counts as large, because new weights need new scores anyway.
    if folder.job.kind.stage == "evaluation" or folder.num_shards() is None:
        return False
    files = load_header(folder.at("plan.jsonl"))["files"]
    data_inputs = files.keys() - NAMED_INPUTS  # without models, tokenizers and adapters
    num_bytes = sum(int(row[2]) for name in data_inputs for row in files[name])
    return is_large(num_bytes)


def _with_content(recipe: Recipe, key: str, digest: str, first: Mapping[str, str]) -> Recipe:
    """Return the recipe whose jobs use the content with this digest for the input ``key``."""
    edits = {**recipe.edits, key: digest}
    if digest == first.get(key):
        del edits[key]
    return replace(recipe, edits=edits)


def _refuse_missing_work(recipe: Recipe, name: str, paths: tuple[str, ...], run_url: str) -> None:
    """Raise InputChangedError if ``--keep-old-inputs`` would return to jobs that have no work.

    Such jobs would read the current files and store the results as those of the old files.
    """
    reads = match_readers(run_url, paths)
    folders = [node.folder for node in lay_out(recipe, run_url).values()]
    if not any(is_job(folder.url) and reads(folder) and not is_fresh(folder) for folder in folders):
        raise InputChangedError(
            f"the run has no results from the earlier files of {name} with these options",
            where=", ".join(paths),
            fix=f"omit {_KEEP_OPTION}, or restore the earlier files",
        )


def _refuse_lost_work(given: GivenInput, run_dir: str, before: str | None, how_to_keep: str) -> None:
    """Raise InputChangedError if following an edit would discard more than a little work.

    The work is little if each job that has read the input is unfinished, has no checkpoints, and reads only
    this input, whose earlier content ``before`` was small.
    """
    reads = match_readers(run_dir, given.paths)
    for job, folder in folders_of(run_dir).items():
        if not reads(folder) or is_fresh(folder):
            continue
        if has_manifest(folder.url) or has_checkpoints(folder) or len(folder.sources) > 1 or before == LARGE:
            raise InputChangedError(
                f"{given.name} has changed since the job {job} read it",
                where=", ".join(given.paths),
                expected="the files that the run has used so far",
                fix=f"to rerun its jobs on the current files, add {_NEW_OPTION}; "
                f"to keep the results from the earlier files, {how_to_keep}",
            )

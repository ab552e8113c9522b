"""Find the reason why a training job with new options or inputs cannot continue from a checkpoint.

``resuming.branches`` shows the reason to the user, as the end of a sentence about the job.
"""

from tokenmill import storage
from tokenmill.api.changes import shorten
from tokenmill.api.resuming.extension import build_config, predict_num_steps, select_loop_options
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.graph import Node, content_key, lay_out
from tokenmill.run_folder.history import SavedStep, compare_options
from tokenmill.run_folder.jobs.job import Piece, Recipe
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.reading import read_run
from tokenmill.storage.versions import checksum_of, has_tag, is_same_version
from tokenmill.training.option_effects import find_effect
from tokenmill.training.samples.positions import describe_new_order

_SAMPLE_BYTES = 1 << 16


def find_obstacle(recipe: Recipe, node: Node, saved: SavedStep, *, keeps_old: bool) -> str:
    """Return the reason why a job cannot continue from one of its checkpoints, or an empty string.

    With ``keeps_old``, the user states that token shards of the earlier sizes were only moved, and accepts
    that text is read again in another order.
    """
    earlier = saved.folder.job
    if earlier.entry != node.job.entry:
        return f"its entry was {earlier.entry}"
    config = build_config(node.job)
    order_options = getattr(config, "order_options", ())
    forbidden_changes = [
        f"{key} was {shorten(old)} and is {shorten(new)}"
        for key, (old, new) in compare_options(earlier, node.job).items()
        if key in order_options or find_effect(config, key) == "fixed"
    ]
    if forbidden_changes:
        listed = ", ".join(forbidden_changes)
        return f"{listed}, and its model, its optimizer or the order of its data depends on that"
    if name := _find_changed_input(recipe, node, saved, keeps_old=keeps_old):
        if not _find_changed_input(recipe, node, saved, keeps_old=True):
            return f"its input {name} names other files (if they were only moved, add --keep-old-inputs)"
        return f"its input {name} has changed"
    num_steps = predict_num_steps(node.job, saved)
    if num_steps is not None and num_steps < saved.step:
        return f"it would have only {num_steps:,} steps, but the checkpoint is of step {saved.step:,}"
    return "" if keeps_old else _describe_new_order(node, saved)


def _describe_new_order(node: Node, saved: SavedStep) -> str:
    """Describe the changed options with which a pretraining job would read text again, or return ""."""
    changed_keys = {key.rpartition(".")[2] for key in compare_options(saved.folder.job, node.job)}
    order_keys = changed_keys & {"seq_len", "packing", "shuffle_len"}
    if node.job.kind.is_tuning or not order_keys:
        return ""
    # The other options come from the checkpoint, since a job's input `size` may have chosen them.
    before = saved.read_state().extra["config"]
    options = select_loop_options(node.job)
    new_order = describe_new_order(before, {**before, **{key: getattr(options, key) for key in order_keys}})
    return f"{new_order} (to accept that, add --keep-old-inputs)" if new_order else ""


def _find_changed_input(recipe: Recipe, node: Node, saved: SavedStep, *, keeps_old: bool) -> str:
    """Return the name of a changed input that determines the model or the data, or an empty string.

    Held-out text, a reward model or an additional source of a mixture may change at any step.
    """
    earlier = saved.folder
    data_inputs = ["examples"]
    if not earlier.job.kind.is_tuning:
        mixture = saved.read_state().extra["config"]["mixture"]
        names = [*mixture, *(name.partition("/")[0] for name in mixture), "documents"]
        data_inputs = [name for name in names if name in node.sources]
    recorded_edits = read_run(earlier.run_url)["recipe"].get("edits", {})
    # Check the data first. The tokenizer and the size often change because the data did, which is then the
    # more useful reason to report.
    for name in ("checkpoint", *data_inputs, "tokenizer", "size"):
        before = earlier.sources.get(name)
        now = node.sources.get(name)
        if now and recorded_edits.get(content_key(now.paths)) != recipe.edits.get(content_key(now.paths)):
            return name
        if before == now:
            continue
        if before is None or now is None or name not in data_inputs:
            return name
        # A data input comes from another place now, but may still hold the same data.
        if name == "examples":
            is_same_data = _is_scored_again(before, now, recipe)
        else:
            is_same_data = _is_moved(earlier, name, now, keeps_old=keeps_old)
        if not is_same_data:
            return name
    return ""


def _is_scored_again(before: Source, now: Source, recipe: Recipe) -> bool:
    """Return whether DPO's reference job scores the same examples with other options, such as more GPUs."""
    if not (before.folder and now.folder and is_job(before.folder)):
        return False
    old_scorer = JobFolder(before.folder)
    nodes = lay_out(recipe, old_scorer.run_url).values()
    new_scorer = next((node for node in nodes if node.folder.url == now.folder), None)
    if new_scorer is None or not new_scorer.job.kind.role == old_scorer.job.kind.role == "reference":
        return False
    return new_scorer.sources.get("examples") == old_scorer.sources.get("examples")


def _is_moved(earlier: JobFolder, name: str, now: Source, *, keeps_old: bool) -> bool:
    """Return whether the token shards at a new path are those that the job has read."""
    try:
        files = input_files(now, name)
    except TokenmillError:  # a job has yet to write them
        return False
    planned = earlier.list_planned_pieces(name)
    if [file.num_bytes for file in files] != [piece.num_bytes for piece in planned]:
        return False
    return keeps_old or all(map(_is_same_file, planned, files))


def _is_same_file(planned: Piece, file: InputFile) -> bool:
    """Return whether a file is a planned one of the same size. Large shards often all have one size."""
    if checksum := checksum_of(planned.version):
        return checksum == storage.sha256_of(file.url)
    if has_tag(planned.version) and has_tag(file.version) and is_same_version(planned.version, file.version):
        return True  # `mv` and `cp -a` keep the modification time
    if planned.url == file.url or not storage.exists(planned.url):  # no earlier file is left to compare
        return not has_tag(planned.version)  # a plan without a tag has only the size
    starts = (0, file.num_bytes // 2, -_SAMPLE_BYTES)
    return all(_read_sample(planned.url, start) == _read_sample(file.url, start) for start in starts)


def _read_sample(url: str, start: int) -> bytes:
    return storage.read_range(url, start, _SAMPLE_BYTES).data

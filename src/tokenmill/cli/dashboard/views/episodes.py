"""Show the best and the worst episode of one reinforcement learning step in the UI."""

from collections.abc import Mapping
from typing import Any

from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.trainings import ShownTraining
from tokenmill.operations.curves.episode_files import list_episode_steps, read_episodes
from tokenmill.run_folder.reporting.markup import Html, join, link, note, section, tag


def render_episodes(training: ShownTraining, query: Query) -> Html:
    """Return the episodes of the recorded step that is nearest to the query's ``step``."""
    url = training.run.now.folder(training.job).url
    requested_step = query.count("step")
    close_link = link("Close", query.address(step="", of=""))
    steps = list_episode_steps(url)
    if not steps:
        remark = note("This training job has recorded no episodes.")
        return section(f"Episodes of {training.label}", tag("div.controls", close_link), remark)
    step = min(steps, key=lambda recorded: abs(recorded - requested_step))
    index = steps.index(step)
    earlier = [link(f"← step {other:,}", query.address(step=other)) for other in steps[:index][-1:]]
    later = [link(f"step {other:,} →", query.address(step=other)) for other in steps[index + 1 :][:1]]
    nearest_hint = f"Step {requested_step:,} has no episodes; this is the nearest recorded step."
    return section(
        f"Episodes of step {step:,} of {training.label}",
        tag("div.controls", *earlier, *later, close_link),
        note(nearest_hint) if step != requested_step else "",
        *map(_render_episode, training.run.redactor.value(read_episodes(url, step))),
    )


def _render_episode(episode: Mapping[str, Any]) -> Html:
    turns = (join(tag("h4", turn["role"]), tag("blockquote", turn["text"])) for turn in episode["turns"])
    return tag("article.item", tag("h3", episode["title"]), note(episode["note"]), *turns)

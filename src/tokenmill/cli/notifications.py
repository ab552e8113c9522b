"""Prometheus metrics during a run, and notifications when it ends."""

import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Annotated

import typer

from tokenmill import config, storage
from tokenmill.cli.placement import site_of
from tokenmill.cli.prometheus import PrometheusOption, write_metrics
from tokenmill.errors import ConfigError, JobError
from tokenmill.executors.launch import Executor
from tokenmill.executors.run_state import read_run
from tokenmill.executors.secrets import Redactor
from tokenmill.executors.worker import variable
from tokenmill.operations.cost import total
from tokenmill.operations.job_labels import overall_state
from tokenmill.operations.watch import JobView

if TYPE_CHECKING:
    from tokenmill.operations.notify import Channel


@dataclass(frozen=True, kw_only=True)
class NotifyOptions:
    """Options for notifications and metrics."""

    prometheus: PrometheusOption = ""
    notify: Annotated[
        list[str] | None,
        typer.Option(
            "--notify",
            metavar="TARGET",
            help="Notify TARGET when the run has ended: mailto:ADDRESS, a webhook's URL, or file:PATH or "
            "env:NAME that holds one; repeatable.",
        ),
    ] = None


def _url(run_dir: str) -> str:
    return storage.join(run_dir, "telling.json")


def save_notify_options(run_dir: str, telling: NotifyOptions) -> None:
    """Save the options for ``resume``, except webhook URLs, which are secrets."""
    kept = [target for target in telling.notify or () if not target.startswith(("http:", "https:"))]
    path = storage.absolute(telling.prometheus) if telling.prometheus else ""
    value = asdict(replace(telling, prometheus=path, notify=kept))
    storage.write_atomic(_url(run_dir), storage.dump_json(value))


def load_notify_options(run_dir: str, telling: NotifyOptions) -> NotifyOptions:
    """Saved options, overridden by the given ones."""
    if not storage.exists(_url(run_dir)):
        return telling
    old = config.build(NotifyOptions, storage.read_json(_url(run_dir)), _url(run_dir))
    return NotifyOptions(prometheus=telling.prometheus or old.prometheus, notify=telling.notify or old.notify)


def warn_if_detached(telling: NotifyOptions, executor: Executor) -> None:
    """Warn that a run without a driver sends no notifications."""
    if telling.notify or site_of(executor).notify:
        _warn("with --detach no notifications are sent, since no driver stays; --controller job sends them")


class Notifier:
    """Sends notifications and writes metrics of one run; a failure is a single warning, not an error.

    The executor's site may add targets.

    Raises:
        ConfigError: a target of a new run is invalid; for a run that continues this is a warning.
    """

    def __init__(self, run_dir: str, telling: NotifyOptions, executor: Executor, redactor: Redactor) -> None:
        self._run_dir, self._path, self._redactor = run_dir, telling.prometheus, redactor
        site = site_of(executor)
        targets = list(dict.fromkeys([*(telling.notify or ()), *site.notify]))
        is_new = not storage.exists(storage.join(run_dir, "run.json"))
        self._channels: list[Channel] = []
        for target in targets:
            from tokenmill.operations import notify  # mail and HTTP take a while to import

            try:
                self._channels += notify.channels([target], site.mail, variable)
            except ConfigError as error:
                if is_new:
                    raise
                _warn(f"no notification: {' '.join(str(error).split())}")
        self._warned = False

    @property
    def wants_views(self) -> bool:
        """Whether ``tick`` needs views."""
        return bool(self._path)

    def tick(self, views: Sequence[JobView]) -> None:
        """Write the Prometheus metrics."""
        if not self._path:
            return
        try:
            write_metrics(self._path, self._run_dir, views)
        except ConfigError as error:
            if not self._warned:
                _warn(str(error))
            self._warned = True

    def end(self, views: Sequence[JobView], error: BaseException | None = None) -> None:
        """Notify all targets that the run has ended, with the reasons if it is incomplete."""
        self.tick(views)
        if not self._channels:
            return
        from tokenmill.operations import notify

        states = [view.status.state for view in views]
        state = overall_state(states)
        failures = [
            f"{view.status.name}: {view.status.message or view.status.state}".replace("\n", " ")
            for view in views
            if view.status.state in ("failed", "cancelled")
        ]
        if error is not None and (not isinstance(error, JobError) or not failures):
            failures.append(" ".join(str(error).split()))
        keys = ("name", "state", "num_shards", "done", "failed", "message")
        run = read_run(self._run_dir)
        notice = notify.Notice(
            run=storage.absolute(self._run_dir),
            recipe=str(run["name"]),
            state="failed" if state not in ("complete", "cancelled") else state,
            jobs=[{key: getattr(view.status, key) for key in keys} for view in views],
            failures=failures,
            seconds=max(0.0, time.time() - run["created"]),
            usage=asdict(total([view.usage for view in views])),
        )
        notify.send_all(self._channels, notice, self._redactor, _warn)


def _warn(line: str) -> None:
    print(f"warning: {line}", file=sys.stderr)

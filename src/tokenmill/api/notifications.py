"""Alerts and Prometheus metrics during a run, and the notification when it ends.

``api.driving`` wraps the driver in a ``Notifier``, and commands that finish or inspect a run use the same
code. A *target* is a recipient as the user writes it, such as ``mailto:ADDRESS`` or a webhook. A *channel* is
the object that sends to one target, and an *outbox* delivers a run's alerts through one channel. A failure to
notify is a warning, and never stops a run that has started. Only a target that a command adds must be valid.
"""

import contextlib
import logging
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, Self

import typer

from tokenmill import storage
from tokenmill.api.placement import PlacementOptions, load_placed_site, read_placement, site_of
from tokenmill.api.prometheus import PrometheusOption, write_metrics
from tokenmill.base.environment import variable
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, JobError, TokenmillError
from tokenmill.executors.control.driver_lock import TakenOverError
from tokenmill.executors.launch import Executor
from tokenmill.executors.run_state import JobStatus
from tokenmill.executors.sites.site import Site
from tokenmill.operations.alerts.log import event_line
from tokenmill.operations.alerts.relay import Relay, warning_on_error
from tokenmill.operations.cost import total
from tokenmill.operations.job_labels import state_of_run
from tokenmill.operations.report_sections.run_warnings import list_warnings
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.files.events import Event
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.reading import read_run
from tokenmill.run_folder.secrets import Redactor, exposure_warning

if TYPE_CHECKING:
    from tokenmill.operations.alerts.outbox import Outbox
    from tokenmill.operations.notify import Channel


_URL_SCHEMES = ("http:", "https:")
_FLUSH_SECONDS = 45.0
"""Time limit for sending a driver's last alerts.

It is short because a controller must still submit its successor before SLURM ends it.
"""
_INTERRUPTED_FLUSH_SECONDS = 3.0
_driver_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class NotifyOptions:
    """Options for notifications and metrics."""

    prometheus: PrometheusOption = ""
    notify: Annotated[
        list[str] | None,
        typer.Option(
            "--notify",
            metavar="TARGET",
            help="Send alerts and the run's outcome to mailto:ADDRESS or a webhook's URL. file:PATH and "
            "env:NAME read the URL from a file or a variable. You can repeat this option.",
        ),
    ] = None


def _url(run_dir: str) -> str:
    return storage.join(run_dir, "telling.json")


def _absolute(target: str) -> str:
    """Return a target with any file path made absolute, so that it works from any working directory."""
    kind, _, path = target.partition(":")
    return f"file:{storage.absolute(path)}" if kind == "file" else target


def save_notify_options(run_dir: str, notify_options: NotifyOptions) -> None:
    """Save the options for ``resume``, except webhook URLs, which are secrets."""
    saved_targets = [
        _absolute(target) for target in notify_options.notify or () if not target.startswith(_URL_SCHEMES)
    ]
    path = storage.absolute(notify_options.prometheus) if notify_options.prometheus else ""
    value = asdict(replace(notify_options, prometheus=path, notify=saved_targets))
    storage.write_atomic(_url(run_dir), storage.dump_json(value))


def load_notify_options(run_dir: str, notify_options: NotifyOptions) -> NotifyOptions:
    """Return the run's saved notification options, overridden by those in ``notify_options``."""
    if not storage.exists(_url(run_dir)):
        return notify_options
    saved = build(NotifyOptions, storage.read_json(_url(run_dir)), _url(run_dir))
    return NotifyOptions(
        prometheus=notify_options.prometheus or saved.prometheus, notify=notify_options.notify or saved.notify
    )


def warn_if_detached(notify_options: NotifyOptions, executor: Executor) -> None:
    """Warn about the limits of ``--prometheus`` and ``--notify`` in a detached run."""
    if notify_options.prometheus:
        _warn(
            "with --detach, no driver keeps the --prometheus file up to date; use --controller job, or let "
            "cron run `tokenmill status RUN --prometheus FILE`"
        )
    site = site_of(executor)
    has_targets = notify_options.notify or site.notify
    if has_targets and site.nodes_can_submit:  # otherwise no job sends notifications
        _warn(
            "with --detach, notifications are sent from compute nodes; if these cannot reach the targets, "
            "let cron run `tokenmill alerts RUN --send --quiet` on a login host"
        )


def refuse_unsaved_targets(notify_options: NotifyOptions) -> None:
    """Refuse a webhook that is given as a URL to a detached run, whose drivers would never know it."""
    if any(target.startswith(_URL_SCHEMES) for target in notify_options.notify or ()):
        raise ConfigError(
            "a webhook's URL is a secret and is not saved, so a detached run cannot notify it",
            where="--notify",
            fix="write the URL into a file that only you can read, and pass --notify file:PATH",
        )


class Warnings:
    """Prints each distinct warning once, without secrets."""

    def __init__(self, redactor: Redactor) -> None:
        self._redactor = redactor
        self.lines: set[str] = set()

    def __call__(self, line: str) -> None:
        """Print a warning unless it has been printed."""
        if line not in self.lines:
            self.lines.add(line)
            _warn(self._redactor.text(line))


def _open_channels(targets: Sequence[str], site: Site, warn: Callable[[str], None] | None) -> list["Channel"]:
    """Return a sender for each distinct notification target in ``targets`` and in the site's file.

    An invalid target is passed to ``warn``, or raises ConfigError if ``warn`` is None.
    """
    channels_by_key: dict[str, Channel] = {}
    for target in dict.fromkeys([*targets, *site.notify]):
        from tokenmill.operations import notify  # mail and HTTP take a while to import

        try:
            [channel] = notify.channels([target], site.mail, variable)
        except ConfigError as error:
            if warn is None:
                raise
            warn(f"no notification: {' '.join(str(error).split())}")
        else:
            channels_by_key.setdefault(channel.key, channel)
    return list(channels_by_key.values())


def _open_run_channels(
    run_dir: str, options: NotifyOptions, executor: Executor, warn: Callable[[str], None]
) -> list["Channel"]:
    """Return the notification senders for a run's driver.

    An invalid target stops a command only if it is new to the run. A saved target, such as a file that has
    since been deleted, must not keep the run from continuing.
    """
    targets = options.notify or ()
    site = site_of(executor)
    if not is_run(run_dir):
        _check_webhook_files([*targets, *site.notify], (), warn)
        return _open_channels(targets, site, None)
    saved_targets = load_notify_options(run_dir, NotifyOptions()).notify or ()
    new_targets = [target for target in targets if _absolute(target) not in saved_targets]
    _check_webhook_files([*targets, *site.notify], [*saved_targets, *map(_absolute, site.notify)], warn)
    _open_channels(new_targets, replace(site, notify=()), None)  # raises for an invalid target
    return _open_channels(targets, site, warn)


def _check_webhook_files(targets: Sequence[str], saved: Sequence[str], warn: Callable[[str], None]) -> None:
    """Warn of webhook files that others can read. Refuse one that all can read, unless it is ``saved``."""
    for target in map(_absolute, targets):
        kind, _, path = target.partition(":")
        try:
            line = exposure_warning(path, "webhook") if kind == "file" else ""
        except ConfigError as error:
            if target not in saved:
                raise
            line = str(error)
        if line:
            warn(line)


def check_targets(
    run_dir: str, notify_options: NotifyOptions, executor: Executor, redactor: Redactor
) -> None:
    """Check the notification targets as the driver would, without sending anything.

    Raises:
        ConfigError: a target that is new to the run is invalid.
    """
    _open_run_channels(run_dir, notify_options, executor, Warnings(redactor))


def _open_outboxes(
    run_url: str, channels: Sequence["Channel"], redactor: Redactor, warn: Callable[[str], None]
) -> list["Outbox"]:
    if not channels:
        return []
    from tokenmill.operations.alerts.outbox import Outbox  # mail and HTTP take a while to import

    return [Outbox(run_url, channel, redactor, warn) for channel in channels]


def load_saved_site(run_url: str, warn: Callable[[str], None]) -> Site:
    """Return the site that a run has saved.

    Returns an empty site if the run has none, or after a warning if its site cannot be loaded.
    """
    placement = read_placement(run_url, PlacementOptions())
    try:
        return load_placed_site(placement) or Site(name="")
    except TokenmillError as error:
        warn(f"the site's notification targets will not be notified: {' '.join(str(error).split())}")
        return Site(name="")


def open_saved_outboxes(run_url: str, redactor: Redactor, warn: Callable[[str], None]) -> list["Outbox"]:
    """Return an outbox, which delivers alerts, for each recipient that a run or its site has saved.

    A recipient that cannot be used is reported to ``warn``.
    """
    site = load_saved_site(run_url, warn)
    targets = load_notify_options(run_url, NotifyOptions()).notify or ()
    return _open_outboxes(run_url, _open_channels(targets, site, warn), redactor, warn)


class Notifier:
    """Sends the alerts and notifications of one run, and writes its Prometheus metrics.

    A failure to do so is a warning, not an error. The executor's site may add targets.

    A driver uses this class as a context manager, and calls ``follow`` at every poll. Within the context, a
    record of the driver's log that has the attribute ``event`` becomes an alert. On exit, the remaining
    alerts are sent. If the run is complete or the driver has failed, the final notification is sent too,
    which needs no access to the run folder.

    Raises:
        ConfigError: a target that is new to the run is invalid.
    """

    def __init__(
        self, run_dir: str, notify_options: NotifyOptions, executor: Executor, redactor: Redactor
    ) -> None:
        self._run_url = storage.absolute(run_dir)
        self.options = notify_options
        self.redactor = redactor
        self._warn = Warnings(redactor)
        self._channels = _open_run_channels(run_dir, notify_options, executor, self._warn)
        outboxes = _open_outboxes(self._run_url, self._channels, redactor, self._warn)
        self._relay = Relay(self._run_url, outboxes, self._warn, self._print_event)
        self._run: dict[str, Any] = {}
        self._statuses: Sequence[JobStatus] = ()
        self._views: Sequence[JobView] = ()
        self._warned = False
        self._num_warnings = 0

    def __enter__(self) -> Self:
        # Use a filter, since adding a handler would stop Python from printing the driver's other warnings.
        _driver_log.addFilter(self._divert_event)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        _driver_log.removeFilter(self._divert_event)
        is_interrupted = isinstance(error, KeyboardInterrupt)
        self._relay.close(_INTERRUPTED_FLUSH_SECONDS if is_interrupted else _FLUSH_SECONDS)
        is_replaced = isinstance(error, TakenOverError)  # the new driver will announce the end
        if not self._statuses or is_interrupted or is_replaced:
            return
        with warning_on_error(self._warn, "no notification"):
            if error is not None or self._state() == "complete":
                self._notify_of_end(error)

    @property
    def wants_views(self) -> bool:
        """Whether the driver must poll detailed job views for ``tick``, to write metrics."""
        return bool(self.options.prometheus)

    @property
    def has_targets(self) -> bool:
        """Whether any notification or metric is requested. These need the state of the whole run."""
        return bool(self._channels) or self.wants_views

    def follow(self, statuses: Sequence[JobStatus]) -> None:
        """Remember the job states for the final notification, and start sending alerts in the background."""
        self._statuses = list(statuses)
        self._read_run()
        self._relay.start()

    def alert(self, event: Event) -> None:
        """Print and send an event, without blocking and without accessing the run folder.

        Sending is retried until the context exits. If an event with the same kind, job and key is recorded
        later, it is not sent again.
        """
        self._relay.alert(event)

    def tick(self, views: Sequence[JobView]) -> None:
        """Remember the job views for the final notification, and write the Prometheus metrics."""
        self._views = views
        self._statuses = [view.status for view in views]
        if not self.options.prometheus:
            return
        try:
            write_metrics(self.options.prometheus, self._run_url, views)
        except ConfigError as error:
            if not self._warned:
                _warn(str(error))
            self._warned = True

    def count_warnings(self) -> None:
        """Count the warnings in the report that has just been written, for the final notification."""
        if not self._channels:
            return
        with warning_on_error(self._warn, "the run's warnings could not be counted for the notification"):
            report = storage.read_json(storage.join(self._run_url, "report.json"))
            self._num_warnings = len(list_warnings(report))

    def end(self, views: Sequence[JobView], error: BaseException | None = None) -> None:
        """Notify all targets that the run has ended. This is for callers that do not use ``with``."""
        self.tick(views)
        self._read_run()
        self._relay.close(_FLUSH_SECONDS)
        with warning_on_error(self._warn, "no notification"):
            self._notify_of_end(error)

    def _divert_event(self, record: logging.LogRecord) -> bool:
        """Filter the driver's log, and turn a record with the attribute ``event`` into an alert.

        Returns whether the record should still be logged.
        """
        if getattr(record, "has_alert", False):  # the relay prints the event that was recorded for it
            return False
        event = getattr(record, "event", None)
        if isinstance(event, Event):
            self.alert(event)
        return not isinstance(event, Event)

    def _read_run(self) -> None:
        with contextlib.suppress(TokenmillError, OSError):  # the notification works without the run's record
            self._run = self._run or read_run(self._run_url)

    def _state(self) -> str:
        return state_of_run(self._run_url, {status.name: status.state for status in self._statuses})

    def _print_event(self, event: Event) -> None:
        line = event_line(replace(event, text=self.redactor.text(event.text)))
        # A controller's stderr is a file in the run folder, which may be unreachable.
        with contextlib.suppress(OSError):
            print(f"{time.strftime('%H:%M:%S')} alert: {line}", file=sys.stderr, flush=True)

    def _notify_of_end(self, error: BaseException | None) -> None:
        """Send the state of the run as it was last seen, with the reasons if it is incomplete."""
        if not self._channels:
            return
        from tokenmill.operations import notify

        # A driver ends as soon as it has cancelled the tasks, before they have left the queue.
        self._statuses = [
            replace(status, state="cancelled")
            if status.state == "running" and status.is_cancelled
            else status
            for status in self._statuses
        ]
        state = self._state()
        failures = [
            f"{status.name}: {status.message or status.state}".replace("\n", " ")
            for status in self._statuses
            if status.state in ("failed", "cancelled")
        ]
        if error is not None and (not isinstance(error, JobError) or not failures):
            failures.append(" ".join(str(error).split()))
        keys = ("name", "state", "num_shards", "done", "failed", "message")
        notice = notify.Notice(
            run=self._run_url,
            recipe=str(self._run.get("name", self._run_url.rpartition("/")[2])),
            state="failed" if state not in ("complete", "cancelled") else state,
            jobs=[{key: getattr(status, key) for key in keys} for status in self._statuses],
            failures=failures,
            seconds=max(0.0, time.time() - self._run.get("created", time.time())),
            usage=asdict(total([view.usage for view in self._views])),
            num_warnings=self._num_warnings,
        )
        notify.send_all(self._channels, notice, self.redactor, _warn)


def _warn(line: str) -> None:
    with contextlib.suppress(OSError):  # a failure to print must not keep a notification from being sent
        print(f"warning: {line}", file=sys.stderr)

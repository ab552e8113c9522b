"""Send notifications by webhook or mail: alerts during a run, and a notice at its end.

``api.notifications`` sends the final notice and ``operations.alerts.outbox`` sends the alerts. A failure to
send never fails the run. Users name the targets in these forms:

    mailto:me@example.org    mail, by a sendmail-compatible program or by SMTP
    file:/home/me/.webhook   a file with the URL of a webhook, which is a secret and so is kept out of YAML
    env:WEBHOOK              an environment variable with the URL of a webhook
    https://...              the URL itself, which is not saved

A webhook gets one POST with ``Notice.plain`` or ``Alert.plain`` as JSON. The keys ``text`` and ``content``
hold the message for chat servers. It is escaped so that a job's output cannot mention a user or a channel.
"""

import hashlib
import html
import json
import os
import pwd
import re
import shutil
import smtplib
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from email.message import EmailMessage
from pathlib import Path
from typing import Any

from tokenmill.errors import ConfigError
from tokenmill.executors.sites.site import Mail
from tokenmill.operations.alerts.log import event_line
from tokenmill.operations.alerts.webhook import BusyError, RejectionError, UnconfirmedError, parse_url, post
from tokenmill.run_folder.files.events import Event
from tokenmill.run_folder.reporting.units import counted, duration, hours, moment, price, printable
from tokenmill.run_folder.secrets import Redactor
from tokenmill.run_folder.secrets.declared import webhook_secrets
from tokenmill.storage.retries import Backoff, read_retry_after

_MAX_TRIES = 4
_BACKOFF = Backoff(first_seconds=1.0, max_seconds=15.0, factor=4.0, jitter=(0.5, 1.5), max_asked_seconds=15.0)
"""Pauses between retries. They delay the end of a run, so a server's Retry-After is capped as well."""
_TIMEOUT_SECONDS = 10.0
_MAX_FAILURE_LINES = 20
_PROGRAM_FOLDERS = ("/usr/sbin", "/usr/lib")
"""Folders that are searched for the mail program if it is not on PATH."""
_MAX_ALERT_LINES = 5
_MAX_CONTENT_CHARS = 1900
"""Discord refuses a ``content`` of more than 2,000 characters."""
_MAX_SUBJECT_CHARS = 160
_MENTION = re.compile(r"@(?=[\w&!])")
"""Matches the @ that starts a mention of a user or a channel in a chat message."""


@dataclass(frozen=True, kw_only=True)
class Notice:
    """Notification that a run has ended."""

    run: str
    """Folder of the run."""
    recipe: str
    state: str
    jobs: Sequence[Mapping[str, Any]]
    """Name, state, message and shard counts of each job."""
    failures: Sequence[str]
    """Reasons why the run is incomplete, one line each."""
    seconds: float
    """Seconds since the run was created."""
    usage: Mapping[str, Any] = field(default_factory=dict)
    """The run's resource usage, as the fields of ``cost.Usage``."""
    num_warnings: int = 0
    """Number of warnings at the top of the report."""

    def title(self) -> str:
        """Return a summary in one line."""
        num_complete = sum(job["state"] == "complete" for job in self.jobs)
        title = f"{self.recipe} {self.state}: {num_complete} of {len(self.jobs)} jobs complete"
        if self.num_warnings:
            title += f", {counted(self.num_warnings, 'warning')} in report.html"
        return title

    def text(self) -> str:
        """Return the message for a chat."""
        usage_text = f"{hours(self.usage.get('core_hours', 0.0))} core-hours"
        if cost := self.usage.get("cost"):
            usage_text += f", cost {price(cost)}"
        lines = [
            self.title(),
            f"{self.run} on {socket.gethostname()}, {duration(self.seconds)} after its start, {usage_text}",
        ]
        lines += self.failures[:_MAX_FAILURE_LINES]
        if (num_omitted := len(self.failures) - _MAX_FAILURE_LINES) > 0:
            lines.append(f"and {num_omitted} more")
        return "\n".join(lines)

    def letter(self) -> str:
        """Return the body of a mail."""
        states = [
            f"{job['name']}: {job['state']} {job['done']}/{job['num_shards'] or '-'}" for job in self.jobs
        ]
        return "\n".join([self.text(), "", *states, ""])

    def plain(self) -> dict[str, Any]:
        """Return the payload for a webhook."""
        return {
            "event": "run_ended",
            "run": self.run,
            "recipe": self.recipe,
            "state": self.state,
            "host": socket.gethostname(),
            "seconds": round(self.seconds, 3),
            "jobs": [dict(job) for job in self.jobs],
            "failures": list(self.failures),
            "num_warnings": self.num_warnings,
            "usage": dict(self.usage),
            "text": self.text(),
            "content": self.text(),
        }


@dataclass(frozen=True, kw_only=True)
class Alert:
    """Notification of an event during a run.

    When events arrive in a burst, one alert holds several events of the same kind and job.
    """

    run: str
    """Folder of the run."""
    events: Sequence[Event]

    def title(self) -> str:
        """Return a summary in one line."""
        count = f"{len(self.events)} times " if len(self.events) > 1 else ""
        return f"{self.run.rpartition('/')[2]}: {count}{event_line(self.events[0])}"

    def text(self) -> str:
        """Return the message for a chat."""
        lines = [event_line(event) for event in self.events[:_MAX_ALERT_LINES]]
        if (num_omitted := len(self.events) - _MAX_ALERT_LINES) > 0:
            lines.append(f"and {num_omitted} more, which `tokenmill alerts` lists")
        return "\n".join([*lines, f"{self.run}, {moment(self.events[0].time)}"])

    def letter(self) -> str:
        """Return the body of a mail."""
        lines = [f"{moment(event.time)}  {event_line(event)}" for event in self.events]
        return "\n".join([*lines, "", f"Run: {self.run}", ""])

    def plain(self) -> dict[str, Any]:
        """Return the payload for a webhook. Its ``details`` and ``time`` come from the first event."""
        first = self.events[0]
        return {
            "event": "alert",
            "run": self.run,
            "kind": first.kind,
            "job": first.job,
            "details": dict(first.details),
            "time": first.time,
            "events": [asdict(event) for event in self.events],
            "text": self.text(),
            "content": self.text(),
        }


Message = Notice | Alert


@dataclass(frozen=True)
class Failure:
    """The reason why a notification could not be delivered."""

    text: str
    """Name of the channel and the error, without secrets."""
    is_refusal: bool
    """Whether the message was rejected or cannot be sent at all, so that a retry would not help."""
    asked_seconds: float = 0.0
    """Seconds that the target asked to wait before the next try (Retry-After)."""
    may_have_arrived: bool = False
    """Whether the answer was ambiguous, so that a retry may deliver the message a second time."""


@dataclass(frozen=True)
class Channel:
    """A destination of notifications: a mail address or a webhook."""

    name: str
    """Display name, without secrets."""
    secrets: tuple[str, ...]
    """Strings to redact from error messages. For a webhook, the first is its URL."""
    send: Callable[[Message, Redactor], None]
    """Sends a message once, without retries."""

    @property
    def key(self) -> str:
        """A hash of the mail address or webhook URL, no matter in which form the user named it."""
        return hashlib.sha256((self.secrets or (self.name,))[0].encode()).hexdigest()[:16]


_TRANSIENT_ERRORS = (OSError, smtplib.SMTPException, subprocess.SubprocessError)
"""Errors after which sending is retried."""


def channels(targets: Sequence[str], mail: Mail, variable: Callable[[str], str]) -> list[Channel]:
    """Build and validate a channel for each target, so that mistakes are found before a run starts.

    Args:
        targets: mailto:, file:, env:, http: or https: URLs.
        mail: the site's mail settings.
        variable: returns the value of an environment variable, or an empty string if it is not set.

    Raises:
        ConfigError: an unknown kind of target, a file or variable without a URL, or no program for mail.
    """
    return [_channel(target, mail, variable) for target in targets]


def send_all(
    found: Sequence[Channel], notice: Notice, redactor: Redactor, warn: Callable[[str], None]
) -> int:
    """Send a notice to all channels, with retries, and return how many received it.

    No error is raised. Instead, ``warn`` is called with a line for each channel that could not be reached.
    """
    num_sent = 0
    for channel in found:
        if failure := send_one(channel, notice, redactor, retries=True):
            warn(f"no notification: {failure.text}")
        else:
            num_sent += 1
    return num_sent


def send_one(channel: Channel, sent: Message, redactor: Redactor, *, retries: bool) -> Failure | None:
    """Send a message to one channel. Return None if it was delivered, and otherwise the failure.

    With ``retries``, the message is sent again a few times after a transient error.
    """
    max_tries = _MAX_TRIES if retries else 1
    error = ""
    is_refusal = False
    may_have_arrived = False
    asked_seconds = 0.0
    for num_failures in range(max_tries):
        if num_failures:
            time.sleep(_BACKOFF.pause_seconds(num_failures, asked_seconds))
        try:
            channel.send(_redact_events(sent, redactor), redactor)
        except RejectionError as refusal:
            may_have_arrived = isinstance(refusal, UnconfirmedError)
            error = str(refusal)
            is_refusal = True
            break
        except _TRANSIENT_ERRORS as caught:
            error = f"{type(caught).__name__}: {caught}" + (f" ({max_tries} tries)" if retries else "")
            asked_seconds = read_retry_after(caught.headers) if isinstance(caught, BusyError) else 0.0
        except Exception as caught:
            error = f"{type(caught).__name__}: {caught}"
            is_refusal = True  # a retry would fail again, and must not hold up other messages
            break
        else:
            return None
    text = Redactor(channel.secrets).text(redactor.text(error))
    return Failure(f"{channel.name}: {text}", is_refusal, asked_seconds, may_have_arrived)


def _redact_events(notification: Message, redactor: Redactor) -> Message:
    """Return a message with the secrets in its events redacted.

    This must happen before formatting, which changes whitespace so that a secret may no longer match.
    """
    if isinstance(notification, Notice):
        return notification
    return Alert(
        run=notification.run,
        events=[replace(event, text=redactor.text(event.text)) for event in notification.events],
    )


def _channel(target: str, mail: Mail, variable: Callable[[str], str]) -> Channel:
    """Build the channel for one target, such as ``mailto:me@example.org`` or ``env:WEBHOOK``."""
    scheme, _, location = target.partition(":")
    if scheme == "mailto" and "@" in location and location.isprintable():
        return _mail_channel(location, mail)
    if scheme in ("http", "https"):
        return _webhook_channel(target, target)
    if scheme == "file":
        try:
            return _webhook_channel(
                Path(os.path.expanduser(location)).read_text("utf-8-sig", "replace"), target
            )
        except OSError as error:
            raise ConfigError(
                "the webhook URL file cannot be read",
                fix="make it readable for this account, or name another file: --notify file:PATH",
                where=target,
                got=error.strerror or str(error),
            ) from error
    if scheme == "env":
        return _webhook_channel(variable(location), target)
    raise ConfigError(
        "unknown notification target",
        where="--notify or the site's notify",
        expected="mailto:ADDRESS, file:PATH or env:NAME of a webhook's URL, or https://...",
        got=f"{scheme}:…" if "/" in location else re.sub("/.*", "/…", target),  # it may be a mistyped secret
    )


# Webhooks


def _webhook_channel(url: str, target: str) -> Channel:
    """Build the channel for a webhook. ``target`` is what the user typed: the URL, ``file:`` or ``env:``."""
    is_literal_url = target == url
    url = url.strip()
    try:
        parsed_url = parse_url(url)
    except ValueError as error:
        raise ConfigError(
            "the webhook URL is missing or invalid",
            where="--notify or the site's notify" if is_literal_url else target,
            expected="https://...",
            got=str(error),
        ) from None
    name = f"webhook of {parsed_url.hostname}" + ("" if is_literal_url else f" ({target})")

    def send(notice: Message, redactor: Redactor) -> None:
        post(parsed_url, _encode_body(redactor.value(notice.plain())), _TIMEOUT_SECONDS)

    return Channel(name, tuple(webhook_secrets(url)), send)


def _encode_body(payload: Mapping[str, Any]) -> bytes:
    """Encode a webhook's JSON body so that Slack, Mattermost and Discord show the message as plain text."""
    # Mattermost has no option that disables mentions. A zero-width space after the @ disables them on all
    # three.
    text = _MENTION.sub("@\u200b", printable(payload["text"]))
    truncated_text = text if len(text) <= _MAX_CONTENT_CHARS else f"{text[:_MAX_CONTENT_CHARS]}…"
    chat_fields = {
        "text": html.escape(text, quote=False),  # Slack reads <!channel> and <URL|label> as markup
        "content": truncated_text,
        "allowed_mentions": {"parse": []},
    }
    # Turn NaN and infinity, as in a diverged loss, into null. Servers reject them as invalid JSON.
    finite_payload = json.loads(
        json.dumps({**payload, **chat_fields}, default=str), parse_constant=lambda name: None
    )
    return json.dumps(finite_payload, ensure_ascii=False).encode(errors="replace")


# Mail


def _mail_channel(address: str, mail: Mail) -> Channel:
    if mail.smtp_host:
        return Channel(
            f"mail to {address}", (), lambda notice, redactor: _send_by_smtp(notice, address, mail, redactor)
        )
    program = shutil.which(mail.program) or shutil.which(mail.program, path=os.pathsep.join(_PROGRAM_FOLDERS))
    if program is None:
        raise ConfigError(
            "no program to send mail was found",
            where=f"mailto:{address}",
            expected=f"{mail.program} on PATH",
            fix="name a program or an smtp_host under mail: in the site, or use a webhook",
        )
    return Channel(
        f"mail to {address}",
        (),
        lambda notice, redactor: _send_by_program(notice, address, mail, program, redactor),
    )


def message(notice: Message, address: str, mail: Mail, redactor: Redactor) -> EmailMessage:
    """Build the email for a notice or an alert, with secrets redacted."""
    email = EmailMessage()
    email["To"] = address
    email["From"] = mail.sender or f"{_user_name()}@{socket.getfqdn()}"
    # A line break in the subject would start another header. One could also hide in an encoded word
    # (=?...?=), which the parser decodes.
    subject = " ".join(printable(redactor.text(notice.title())).replace("=?", "= ?").split())
    email["Subject"] = _encodable(f"[tokenmill] {subject[:_MAX_SUBJECT_CHARS]}")
    email["Auto-Submitted"] = "auto-generated"
    email.set_content(_encodable(printable(redactor.text(notice.letter()))))
    return email


def _user_name() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:  # containers and compute nodes may not know the account
        return "tokenmill"


def _encodable(text: str) -> str:
    """Replace surrogate characters, which come from paths that are not valid UTF-8."""
    return text.encode(errors="replace").decode()


def _send_by_smtp(notice: Message, address: str, mail: Mail, redactor: Redactor) -> None:
    with smtplib.SMTP(mail.smtp_host, mail.smtp_port, timeout=_TIMEOUT_SECONDS) as server:
        refused = server.send_message(message(notice, address, mail, redactor))
    if refused:  # smtplib raises only if the server refuses every recipient
        raise UnconfirmedError(f"the mail server rejected {', '.join(refused)}")


def _send_by_program(notice: Message, address: str, mail: Mail, program: str, redactor: Redactor) -> None:
    """Send a mail through a sendmail-compatible program."""
    process = subprocess.run(
        # -t takes the recipients from the headers. With -i, a line with a single dot does not end the mail.
        [program, "-t", "-i"],
        input=message(notice, address, mail, redactor).as_bytes(),
        capture_output=True,
        timeout=6 * _TIMEOUT_SECONDS,
        check=False,
    )
    if process.returncode:
        stderr = " ".join(process.stderr.decode(errors="replace").split())
        raise OSError(f"{program} ended with exit code {process.returncode}: {stderr}")

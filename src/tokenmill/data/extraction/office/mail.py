"""Read the subject, body and attachments of an e-mail in ``.eml`` or Outlook's ``.msg`` format.

``convert`` calls the two readers and joins the texts that they yield. An embedded message becomes part of the
text of the outer message.
"""

import base64
import contextlib
import email
import email.errors
import email.policy
import io
import mimetypes
import re
from collections.abc import Iterator
from email.message import Message
from typing import Any, NamedTuple

from tokenmill.base.extras import optional
from tokenmill.data.extraction.fast.layout import write_whole_page
from tokenmill.data.extraction.office import ConversionError
from tokenmill.data.extraction.office.documents import convert_document
from tokenmill.data.text.encodings import decode_html

_PURPOSE = "reading Outlook messages"
_MIME_TYPES = mimetypes.MimeTypes()
"""Python's built-in MIME types, without the system's, so that all nodes give the same result."""
_MAX_HEADER_CHARACTERS = 4000
"""Headers are cut to this length, since Python parses their words and parameters in quadratic time."""
_MIN_PLAIN_SHARE = 0.25
"""Minimum length of a ``multipart/alternative`` part, as a share of the longest part.

A shorter plain-text part only tells the reader where to find the real message.
"""
_ENCRYPTED_TYPES = ("multipart/encrypted", "application/pkcs7-mime", "application/x-pkcs7-mime")
# The lines before the first blank line, and the name at the start of a header line.
_HEAD = re.compile(rb"(?:[^\r\n]++(?:\r\n?|\n))*+")
_FIELD = re.compile(rb"([!-9;-~]+)[ \t]*:")
_SURE_FIELD = re.compile(rb"(?i)(?:from|to|cc|bcc|received|date|subject|message-id|content-[\w-]+)[ \t]*:")
"""Matches well-known header fields, which prove that the headers have not ended yet.

An arbitrary field does not: "Note:" may begin a body that has no blank line before it.
"""
# Tags and types of properties, from [MS-OXPROPS] and [MS-OXCDATA].
_CLASS, _SUBJECT, _BODY, _RTF, _HTML = 0x001A, 0x0037, 0x1000, 0x1009, 0x1013
_DATA, _SHORT_NAME, _NAME, _INTERNET_CODEPAGE, _CODEPAGE = 0x3701, 0x3704, 0x3707, 0x3FDE, 0x3FFD
_STRING8, _UNICODE, _BINARY = 0x001E, 0x001F, 0x0102
_TOP_HEADER_BYTES, _EMBEDDED_HEADER_BYTES = 32, 24


class Attachment(NamedTuple):
    """A file that is attached to an e-mail."""

    name: str
    data: bytes


class LeftOut(NamedTuple):
    """A record that some kind of content in an e-mail was left out of the text."""

    kind: str


Part = str | Attachment | LeftOut


class MailPolicy(email.policy.Compat32):
    """An ``email`` policy that keeps headers as plain strings.

    Python's newer policy parses a header at every access, and raises for some malformed headers.
    """

    def header_fetch_parse(self, name: str, value: str) -> str:
        """Return the decoded start of a header's value."""
        return decode_text(value[:_MAX_HEADER_CHARACTERS].encode("utf-8", "surrogateescape"))


def decode_text(data: bytes, charset: str | None = None) -> str:
    """Decode text with its declared charset, or else as a web page.

    The latter applies if the charset is missing, fails, or is ISO 8859-1, which is a common default.
    """
    if charset and charset != "iso-8859-1":
        with contextlib.suppress(LookupError, ValueError):
            return data.decode(charset).removeprefix("\ufeff")
    return decode_html(data, charset)[0]


def read_eml(data: bytes) -> Iterator[Part]:
    """Yield the texts and attachments of an ``.eml`` message (RFC 5322)."""
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        data = data.decode("utf-16").encode()
    data, has_bad_lines = _repair_headers(data.removeprefix(b"\xef\xbb\xbf").lstrip())
    if has_bad_lines:
        yield LeftOut("bad_header_lines")
    message = email.message_from_bytes(data, policy=MailPolicy())
    if not message.keys():
        raise ConversionError("damaged", "the file does not begin with the headers of a message")
    if message.get_content_type() in _ENCRYPTED_TYPES:
        raise ConversionError("encrypted", "the message is wrapped by S/MIME or PGP")
    yield from _read_part(message)


def _repair_headers(data: bytes) -> tuple[bytes, bool]:
    """Return the message with its malformed header lines repaired, and whether any was not a header.

    Python would treat everything after such a line as the body, including addresses and undecoded parts.
    """
    match = _HEAD.match(data)
    head = match[0] if match else b""
    lines = head.splitlines(keepends=True)
    last_header = max((number for number, line in enumerate(lines) if _SURE_FIELD.match(line)), default=-1)
    has_bad_lines = False
    for number, line in enumerate(lines[: last_header + 1]):
        if field := _FIELD.match(line):  # RFC 5322, 4.5 allows spaces before the colon
            lines[number] = field[1] + b":" + line[field.end() :]
        elif not line.startswith((b" ", b"\t", b"From ")):
            lines[number] = b"X-Bad-Line: " + line
            has_bad_lines = True
    return b"".join(lines) + data[len(head) :], has_bad_lines


def _repair_forwarded(message: Message) -> Message:
    """Parse an embedded message again if a malformed line has made the rest of its headers its body."""
    is_cut = any(
        isinstance(defect, email.errors.MissingHeaderBodySeparatorDefect) for defect in message.defects
    )
    if not is_cut or message.is_multipart():
        return message
    head = "".join(f"{name}: {value}\n" for name, value in message.raw_items())
    del message["content-transfer-encoding"]  # so that the rest is returned as it is stored
    rest: Any = message.get_payload(decode=True)
    data, has_bad_lines = _repair_headers(head.encode(errors="surrogateescape") + rest)
    if not has_bad_lines:  # the rest is the body, which only lacks the blank line above it
        data = head.encode(errors="surrogateescape") + b"\n" + rest
    return email.message_from_bytes(data, policy=MailPolicy())


def _decode_header(value: str) -> str:
    """Decode the encoded words (RFC 2047) in a header's value."""
    return str(email.policy.default.header_fetch_parse("subject", value))


def _decode_base64(text: str) -> bytes:
    """Decode base64 text, even if the text is truncated."""
    letters = re.sub("[^A-Za-z0-9+/]", "", text)
    return base64.b64decode(letters[:-1] if len(letters) % 4 == 1 else letters + "==")


def _read_part(part: Message) -> Iterator[str | Attachment]:
    """Yield the subject, texts and attachments of a MIME part and of its children."""
    yield _decode_header(part.get("subject", ""))
    content_type = part.get_content_type()
    payload: Any = part.get_payload() if part.is_multipart() else part.get_payload(decode=True)
    # Python does not decode an embedded message in base64, nor base64 of an invalid length.
    is_base64 = part.get("content-transfer-encoding", "").strip().lower() == "base64"
    if content_type == "message/rfc822" and is_base64 and not payload[0].keys():
        payload = [email.message_from_bytes(_decode_base64(payload[0].get_payload()), policy=MailPolicy())]
    if content_type == "message/rfc822":
        payload = [_repair_forwarded(message) for message in payload]
    if any(isinstance(defect, email.errors.InvalidBase64LengthDefect) for defect in part.defects):
        payload = _decode_base64(payload.decode("latin-1"))
    if part.is_multipart():
        children = [list(_read_part(child)) for child in payload]
        if content_type == "multipart/alternative":
            yield from _choose_alternative(children)
        else:
            yield from (item for child in children for item in child)
        return
    name = _decode_header(part.get_filename(""))
    is_attached = part.get_content_disposition() == "attachment"
    # A multipart type gets here if its boundary is missing. It is then read as plain text.
    if not is_attached and content_type.startswith(
        ("text/plain", "text/html", "text/enriched", "multipart/")
    ):
        text = decode_text(payload, part.get_content_charset())
        if text.lstrip().startswith("-----BEGIN PGP MESSAGE-----"):
            raise ConversionError("encrypted", "the message is wrapped by PGP")
        yield write_whole_page(text) if content_type == "text/html" else text
        return
    # Anything else is an attachment. Convert text to UTF-8, since the declared charset is not passed on.
    if content_type.startswith("text/") and part.get_content_charset():
        payload = decode_text(payload, part.get_content_charset()).encode(errors="replace")
    if "." not in name:
        name = (name or "unnamed") + (_MIME_TYPES.guess_extension(content_type) or "")
    yield Attachment(name, payload)


def _choose_alternative(forms: list[list[str | Attachment]]) -> Iterator[str | Attachment]:
    """Yield one text of a ``multipart/alternative``, and the attachments of all its alternatives.

    The alternatives are ordered from the plainest to the richest. The first that is long enough wins.
    """
    texts = ["\n\n".join(item for item in form if isinstance(item, str) and item).strip() for form in forms]
    min_length = _MIN_PLAIN_SHARE * max(map(len, texts), default=0)
    yield next((text for text in texts if len(text) >= min_length), "")
    yield from (item for form in forms for item in form if isinstance(item, Attachment))


def read_msg(data: bytes, max_bytes: int) -> Iterator[Part]:
    """Yield the texts and attachments of an Outlook message."""
    olefile = optional("olefile", _PURPOSE)
    with olefile.OleFileIO(io.BytesIO(data)) as file:
        if sum(map(file.get_size, file.listdir())) > len(data):
            raise ConversionError("damaged", "the message's streams are longer than the file")
        storage = optional("oxmsg.storage", _PURPOSE).Storage.from_ole(file)
        if any(len(stream.bytes_) < file.get_size(stream.path) for stream in storage.streams):
            raise ConversionError("damaged", "the file ends too early")
    yield from _read_storage(storage, _TOP_HEADER_BYTES, max_bytes)


def _read_storage(storage: Any, header_bytes: int, max_bytes: int) -> Iterator[Part]:
    """Yield the texts and attachments of the Outlook message in an OLE storage.

    This replaces ``oxmsg.Message``, which does not read embedded messages, and raises for a wrong code page.
    Wrong code pages are common.
    """
    properties = optional("oxmsg.properties", _PURPOSE).Properties(storage, header_bytes)
    html_charset = _find_charset(properties, _INTERNET_CODEPAGE)
    charset = _find_charset(properties, _CODEPAGE) or html_charset
    message_class = _read_string(storage, _CLASS, charset).lower()
    if message_class.endswith(".smime"):
        raise ConversionError("encrypted", "the message is wrapped by S/MIME")
    yield _read_string(storage, _SUBJECT, charset)
    attachments = list(storage.iter_attachment_storages())
    # The only attachment of a signed message is the whole message, in MIME format.
    if message_class.endswith(".multipartsigned") and len(attachments) == 1:
        yield from read_eml(_read_stream(attachments[0], _DATA))
        return
    # The body is the first that exists of plain text, HTML and compressed RTF.
    if (text := _read_string(storage, _BODY, charset)).strip():
        yield text
    elif html := _read_string(storage, _HTML, html_charset):
        yield write_whole_page(html)
    elif rtf := _read_stream(storage, _RTF):
        yield convert_document(optional("compressed_rtf", _PURPOSE).decompress(rtf), max_bytes)[1]
    # An attachment is either an embedded message or a file.
    for attachment in attachments:
        embedded = attachment.storages[0] if attachment.storages else None
        if embedded and _read_string(embedded, _CLASS, charset):
            yield from _read_storage(embedded, _EMBEDDED_HEADER_BYTES, max_bytes)
        else:
            name = _read_string(attachment, _NAME, charset) or _read_string(attachment, _SHORT_NAME, charset)
            yield Attachment(name or "unnamed", _read_stream(attachment, _DATA))


def _find_charset(properties: Any, tag: int) -> str | None:
    """Return the charset of the code page in the property ``tag``, or None if oxmsg has none for it."""
    model = optional("oxmsg.domain.model", _PURPOSE)
    encodings = optional("oxmsg.domain.encodings", _PURPOSE)
    try:
        return str(encodings.encoding_from_codepage(properties.int_prop_value(tag)))
    except (model.UnrecognizedCodePageError, model.UnsupportedEncodingError):
        return None


def _read_stream(storage: Any, tag: int, kind: int = _BINARY) -> bytes:
    """Return the bytes of the property ``tag`` with the type ``kind``, or no bytes if it is absent."""
    try:
        return bytes(storage.property_stream_bytes(tag, kind))
    except KeyError:
        return b""


def _read_string(storage: Any, tag: int, charset: str | None) -> str:
    """Return a string property, whether it is stored as UTF-16, 8-bit text or binary data."""
    if wide := _read_stream(storage, tag, _UNICODE):
        return wide.decode("utf-16-le", "replace").rstrip("\0")
    return decode_text(
        (_read_stream(storage, tag, _STRING8) or _read_stream(storage, tag)).rstrip(b"\0"), charset
    )

"""The extractor for office documents and e-mail.

The reader in ``formats/office.py`` starts it in a separate process, and sends it one request per file.
"""

import base64
import json
from collections.abc import Callable
from typing import Any

from tokenmill.base.extras import optional
from tokenmill.base.internals import require_internal
from tokenmill.data.extraction.fast.layout import write_whole_page
from tokenmill.data.extraction.office import ConversionError
from tokenmill.data.extraction.office.documents import OLE_SIGNATURE, convert_document
from tokenmill.data.extraction.office.mail import Attachment, LeftOut, Part, decode_text, read_eml, read_msg
from tokenmill.data.extraction.office.package import find_left_out

_OXMSG_INTERNALS = (
    "domain.encodings.encoding_from_codepage",
    "domain.model.UnrecognizedCodePageError",
    "domain.model.UnsupportedEncodingError",
    "properties.Properties",
    "properties.Properties.int_prop_value",
    "storage.Storage.from_ole",
    "storage.Storage.iter_attachment_storages",
    "storage.Storage.property_stream_bytes",
)
"""The private parts of oxmsg that the module ``mail`` uses."""


def office_extractor(options: frozenset[str]) -> Callable[[bytes], str]:
    """Return a function that converts one file to text.

    The function takes the bytes ``KIND:CONTENT``. It returns JSON with the file's format, text and
    attachments, or with the reason why the conversion failed.

    Raises:
        MissingExtraError: a library is not installed. Raised later, this would look like a damaged file.
        VersionError: the internals of oxmsg have changed, which would also look like a damaged file.
    """
    for library in ("anydoc", "oxmsg", "compressed_rtf", "openpyxl", "olefile"):
        optional(library, "reading office documents and e-mail")
    for name in _OXMSG_INTERNALS:
        require_internal(f"oxmsg.{name}", "reading Outlook messages")
    option_values = dict(option.partition("=")[::2] for option in options)  # from "name=value"
    max_bytes = int(option_values["max_bytes"])

    def extract(request: bytes) -> str:
        kind, _, data = request.partition(b":")
        try:
            result = _convert(kind.decode(), data, max_bytes)
        except ConversionError as error:
            result = {"reason": error.args[0], "detail": error.args[1]}
        return json.dumps(result, ensure_ascii=False)  # orjson would refuse a lone surrogate

    return extract


def _convert(kind: str, data: bytes, max_bytes: int) -> dict[str, Any]:
    """Return a file's format, text and attachments, and the kinds of content that were left out."""
    parts: list[Part]
    left_out = []
    if kind == "office":
        kind, text = convert_document(data, max_bytes)
        parts = [text]
        left_out = find_left_out(data)
    elif kind == "mail":
        kind = "msg" if data.startswith(OLE_SIGNATURE) else "eml"
        parts = list(read_msg(data, max_bytes) if kind == "msg" else read_eml(data))
        left_out = [part.kind for part in parts if isinstance(part, LeftOut)]
    else:
        parts = [write_whole_page(decode_text(data)) if kind == "html" else decode_text(data)]
    texts = (
        "\n".join(part.replace("\0", "").splitlines()).strip() for part in parts if isinstance(part, str)
    )
    files = [
        (part.name, base64.b64encode(part.data).decode()) for part in parts if isinstance(part, Attachment)
    ]
    return {
        "format": kind,
        "text": "\n\n".join(filter(None, texts)),
        "attachments": files,
        "left_out": left_out,
    }

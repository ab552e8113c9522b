"""Text extraction for office documents, e-books and e-mail.

This package runs in the extraction process that ``formats/office.py`` starts.

    bytes ─convert─┬─ package, prepare ─> anydoc ─> markup (HTML) ─┬─> the writer of ``fast``
                   └─ mail (Python's ``email``, oxmsg) ────────────┘

The third-party libraries get bytes, never a path or a URL.
"""


class ConversionError(Exception):
    """A file cannot be converted to text.

    The two arguments are the reason under which the file is counted, and a detail for the message.
    """

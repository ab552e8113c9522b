"""Edit the XML or RTF of a document so that anydoc does not silently lose content.

anydoc ignores superscripts, so that 10⁶ would become 106, and it skips the content of elements that it does
not know. The edits put marks around superscripts ("raised text"), and replace such elements with equivalent
ones that anydoc reads. They are regular expressions, and rely on the usual prefixes of XML namespaces.
``documents`` applies them before it parses a file.
"""

import io
import re
import zipfile
from xml.parsers import expat

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.extraction.office.markup import RAISED_END, RAISED_START
from tokenmill.data.extraction.office.symbols import write_symbols

# Templates that put the superscript marks around a text.
_XML_RAISED = b"&#%d;%%s&#%d;" % (ord(RAISED_START), ord(RAISED_END))
_RTF_RAISED = rb"{\uc0\u%d %%s\u%d }" % (ord(RAISED_START), ord(RAISED_END))
# The tags before a superscript in Word, PowerPoint and XHTML. The patterns for superscripts in XML capture
# the tags in group 1 and the text in group 2.
_RAISING_TAGS = (
    rb'<w:vertAlign w:val="superscript" ?/>(?:\s*<w:[^<>]*/>){0,9}\s*</w:rPr>\s*<w:t\b[^<>]*>',
    rb'<a:rPr [^<>]{0,200}baseline="[1-9][^<>]*>(?:\s*<(?!a:t>|/a:r>)[^<>]*>){0,20}\s*<a:t>',
    rb"<sup\b[^<>]*>",
)
_RAISED_TEXTS = [lazy_pattern(b"(%s)(?<!/>)([^<]+)" % tag) for tag in _RAISING_TAGS]
_RAISED_IN_CELL = lazy_pattern(
    rb'(<vertAlign val="superscript" ?/>(?:\s*<[^<>]*/>){0,15}\s*</rPr>\s*<t\b[^<>]*>)(?<!/>)([^<]+)'
)
_WORD_STYLE = lazy_pattern(
    rb'w:styleId="([^"<>]*)"[^<>]*>(?:\s*<(?!/?w:style\b)[^<>]*>){0,40}?\s*<w:vertAlign w:val="superscript"'
)
"""Captures the ID of a Word style that makes text a superscript."""
_WORD_DERIVED_STYLE = lazy_pattern(
    rb'w:styleId="([^"<>]*)"[^<>]*>(?:\s*<(?!/?w:style\b)[^<>]*>){0,40}?\s*<w:basedOn w:val="([^"<>]*)" ?/>'
    rb"(?:\s*<(?!/?w:style\b|w:vertAlign)[^<>]*>){0,40}\s*</w:style>"
)
"""Captures the IDs of a Word style without its own ``vertAlign``, and of the style that it is based on."""
_WORD_RUN = (
    rb'(<w:rStyle w:val="(?:%s)" ?/>(?:\s*<w:(?!vertAlign)[^<>]*/>){0,15}\s*</w:rPr>\s*<w:t\b[^<>]*>)'
    rb"(?<!/>)([^<]+)"
)
"""Pattern template for Word text that has one of the given styles, and no ``vertAlign`` of its own."""
_ODF_STYLE = lazy_pattern(
    rb'<style:style style:name="([^"<>]*)"[^<>]*>\s*<[^<>]*text-position="(?:super|[1-9])'
)
"""Captures the name of an OpenDocument style that makes text a superscript."""
_ODF_SPAN = lazy_pattern(rb'(<text:span text:style-name="([^"<>]*)">)([^<]+)')
_RTF_SUPER = lazy_pattern(
    rb"(\\super(?:\s*\\(?!nosupersub|plain|sub)[a-z]+\d*+){0,12}\s++)([-+.,\w]++)(?= *(?:\\[a-z]{2}|\}))"
)
_RTF_DELETED = lazy_pattern(
    rb"(?<!\\)\{(?:\s*\\[a-z]+-?\d*+){0,40}?\s*\\deleted\b(?:(?!\\plain|\\deleted0|\\cell|\\row)[^{}])*+(?<!\\)\}"
)
"""Matches an RTF group of text that was deleted with change tracking."""
_ODF_TAG = lazy_pattern(rb"<(/?)(text:[ph]|draw:[\w-]+)(?:\s[^<>]*)?(?<!/)>")
_ODF_HIDDEN_STYLE = lazy_pattern(
    rb'<style:style style:name="([^"<>]*)"[^<>]*>\s*<[^<>]*table:display="false"'
)
_ODF_SHEET = lazy_pattern(
    rb'(?s)<table:table [^<>]*table:style-name="([^"<>]*)"[^<>]*(?<!/)>.*?</table:table>'
)
_ODF_EMPTY_ROW = rb"[^<>]*(?:/>|>(?:\s*<(?!/?table:table-row)[^<>]*>)*+\s*</table:table-row>)"
_EDITS = {
    # Unhide rows and columns.
    r"xl/.*\.xml": [(rb'(<(?:row|col)\b[^<>]*) hidden="\w+"', rb"\1")],
    r"word/.*\.xml": [
        (rb"</?w:(?:sdt|sdtContent)>", b""),  # content controls around the rows of a table
        # Keep the base text of a ruby annotation, without its reading aid.
        (rb"(?s)<w:ruby>.{0,9999}?<w:rubyBase>(.{0,9999}?)</w:rubyBase>\s*</w:ruby>", rb"</w:r>\1<w:r>"),
        (rb"<w:noBreakHyphen ?/>", b"<w:t>-</w:t>"),
    ],
    r"content\.xml": [
        (rb"(</?text:)(?:(?:user|table|object)-index|numbered-paragraph)(?=[\s>])", rb"\1section"),
        # Comments and descriptions of shapes would be spliced into a sentence.
        (rb"(?s)<(office:annotation|svg:title|svg:desc)(?:\s[^<>]*)?(?<!/)>.*?</\1>", b""),
        # A sheet may be filled up with a million empty rows, which would exceed anydoc's limit.
        (rb'(table:number-rows-repeated=)"\d{4,}"(?=%s)' % _ODF_EMPTY_ROW, rb'\1"1"'),
    ],
    r".*\.x?html?": [
        # Without a paragraph break, the words of adjacent elements would be joined.
        (rb"</(?:d[td]|div|aside|section|figcaption)>", rb"<p/>\g<0>"),
        # Make void elements self-closing, as XML requires.
        (rb"</(?:br|hr|img|meta|link)>", b""),
        (rb"(<(?:br|hr|img|meta|link)\b(?:[^<>\"]|\"[^<\"]*\")*+)(?<!/)>", rb"\1/>"),
    ],
}
"""For each pattern of member names, the substitutions to apply to those archive members."""


def prepare_package(archive: zipfile.ZipFile) -> bytes | None:
    """Return an edited copy of a document's ZIP archive, or None if the archive needs no edits.

    The archive must have passed ``check_package``.
    """
    superscript_patterns = _RAISED_TEXTS + _list_extra_superscript_patterns(archive)
    edited = {}
    for name in archive.namelist():
        if name.endswith((".xml", "html", ".htm")):
            before = archive.read(name)
            after = _mark_raised(_edit_member(name, before), superscript_patterns)
            # Discard edits that break the XML. A pattern may miss one tag of a pair, and anydoc would then
            # silently drop the rest of the member.
            if after != before and (_is_well_formed(after) or not _is_well_formed(before)):
                edited[name] = after
    if not edited:
        return None
    output = io.BytesIO()
    with zipfile.ZipFile(output, "w") as copy:
        for name in dict.fromkeys(archive.namelist()):
            copy.writestr(name, edited.get(name) or archive.read(name))
    return output.getvalue()


def prepare_rtf(data: bytes) -> bytes:
    """Return RTF with marks around superscripts and without deleted text.

    A file with binary data is returned unchanged, since that data must keep its length.
    """
    if b"\\bin" in data:
        return data
    if b"\\deleted" in data:
        data = _RTF_DELETED.sub(b"", data)
    return _RTF_SUPER.sub(lambda match: match[1] + _RTF_RAISED % match[2], data)


def _is_well_formed(xml: bytes) -> bool:
    try:
        expat.ParserCreate().Parse(xml, True)
    except (expat.ExpatError, LookupError, ValueError):  # the last two are for encodings that expat lacks
        return False
    return True


def _edit_member(name: str, xml: bytes) -> bytes:
    """Apply the ``_EDITS`` for an archive member, and fix OpenDocument's shapes and hidden sheets."""
    for name_pattern, edits in _EDITS.items():
        if not re.fullmatch(name_pattern, name):
            continue
        for pattern, replacement in edits:
            xml = re.sub(pattern, replacement, xml)
    if name.startswith("word/"):
        return write_symbols(xml)
    if name != "content.xml":
        return xml
    if b"<office:text" in xml:
        xml = _anchor_shapes(xml)
    hidden_styles = set(_ODF_HIDDEN_STYLE.findall(xml))
    if hidden_styles:
        xml = _ODF_SHEET.sub(lambda match: b"" if match[1] in hidden_styles else match[0], xml)
    return xml


def _anchor_shapes(xml: bytes) -> bytes:
    """Wrap each OpenDocument shape that is anchored to a page in a paragraph.

    Also adds a space at the end of each paragraph inside a shape.
    """
    open_tags: list[bytes] = []

    def edit(match: re.Match[bytes]) -> bytes:
        tag = match[0]
        is_end_tag = bool(match[1])
        is_shape = match[2].startswith(b"draw:")
        # A shape that is inside no paragraph and no other shape is anchored to the page.
        if not is_end_tag:
            open_tags.append(match[2])
            return b"<text:p>" + tag if is_shape and len(open_tags) == 1 else tag
        del open_tags[-1:]  # the list may be empty
        if is_shape:
            return tag if open_tags else tag + b"</text:p>"
        return b"<text:s/>" + tag if open_tags else tag

    return _ODF_TAG.sub(edit, xml)


def _list_extra_superscript_patterns(archive: zipfile.ZipFile) -> list[re.Pattern[bytes]]:
    """Return the patterns for superscripts from a Word file's character styles or in a workbook's cells."""
    if "word/styles.xml" not in archive.namelist():
        return [_RAISED_IN_CELL]
    xml = archive.read("word/styles.xml")
    styles = _WORD_STYLE.findall(xml)
    base_by_style = dict(_WORD_DERIVED_STYLE.findall(xml))
    # The list grows during the loop, so a style may inherit its superscript through several others.
    for style in styles:
        styles += [name for name, base in base_by_style.items() if base == style and name not in styles]
    return [re.compile(_WORD_RUN % b"|".join(map(re.escape, styles)))] if styles else []


def _mark_raised(xml: bytes, patterns: list[re.Pattern[bytes]]) -> bytes:
    """Put marks around the superscripts that ``patterns`` match or that an OpenDocument style makes."""
    for pattern in patterns:
        xml = pattern.sub(lambda match: match[1] + _XML_RAISED % match[2], xml)
    styles = set(_ODF_STYLE.findall(xml))
    return _ODF_SPAN.sub(
        lambda match: match[1] + _XML_RAISED % match[3] if match[2] in styles else match[0], xml
    )

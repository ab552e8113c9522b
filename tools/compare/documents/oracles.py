"""The text that other programs find in a document; nothing here imports tokenmill.

The body counts, with its tables and speaker notes, and then its footnotes. Page headers, comments, deleted
text, hidden sheets, formulas, descriptions of images and attachments do not. A message counts with its
subject. Its plain and HTML forms are two readings, since its sender declares them equal.
"""

import contextlib
import email
import email.policy
import hashlib
import json
import mailbox
import shutil
import subprocess
from collections.abc import Sequence
from html.parser import HTMLParser
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from tools.lib.program import work_folder

ORACLES = {
    ".docx": "pandoc",
    ".pptx": "LibreOffice",
    ".xlsx": "LibreOffice",
    ".odt": "LibreOffice",
    ".rtf": "LibreOffice",
    ".epub": "pandoc",
    ".eml": "Python",
    ".mbox": "Python",
    ".msg": "msgconvert and Python",
}
FLAT_FORMATS = {".docx": "fodt", ".odt": "fodt", ".rtf": "fodt", ".pptx": "fodp", ".xlsx": "fods"}
PANDOC_INLINE = {"Emph", "Strong", "Underline", "Strikeout", "SmallCaps", "Span", "Link"}
ODF_BREAKS = {"p", "h", "s", "tab", "line-break", "frame"}
ODF_UNCOUNTED = {"annotation", "tracked-changes", "binary-data", "object", "note-citation", "page-number"}
HTML_INLINE = {"a", "b", "i", "u", "em", "strong", "span", "font", "wbr"}
NO_LINKS = """<oor:items xmlns:oor="http://openoffice.org/2001/registry">
<item oor:path="/org.openoffice.Office.Common/Security/Scripting">
<prop oor:name="BlockUntrustedRefererLinks"><value>true</value></prop></item></oor:items>"""
"""LibreOffice's setting against fetching the images that a document links to."""


def read_oracles(paths: Sequence[Path], cache: Path) -> dict[Path, list[str]]:
    """Return the readings of each file, none if its oracle refuses it; ``cache`` keeps them by content."""
    places = {path: cache / f"{hashlib.sha256(path.read_bytes()).hexdigest()[:16]}.json" for path in paths}
    found = {path: read_directly(path) for path in paths if not places[path].exists()}
    for flat in sorted(set(FLAT_FORMATS.values())):
        batch = [path for path in found if not found[path] and FLAT_FORMATS.get(path.suffix) == flat]
        found |= read_with_libreoffice(batch, flat) if batch else {}
    for path, readings in found.items():
        places[path].write_text(json.dumps(readings))
    return {path: json.loads(place.read_text()) for path, place in places.items()}


def read_directly(path: Path) -> list[str]:
    """Return the readings of every oracle but LibreOffice, which starts too slowly for single files."""
    if ORACLES[path.suffix] == "LibreOffice":
        return []
    if ORACLES[path.suffix] == "pandoc":
        text = read_with_pandoc(path.read_bytes(), path.suffix[1:])
        return [text] if text.strip() else []
    if path.suffix == ".mbox":
        with contextlib.closing(mailbox.mbox(path, create=False)) as box:
            contents = [box.get_bytes(key) for key in box.iterkeys()]
    elif path.suffix == ".msg":
        command = ["msgconvert", "--outfile", "-", str(path)]
        contents = [subprocess.run(command, capture_output=True, check=False).stdout]
    else:
        contents = [path.read_bytes()]
    messages = [email.message_from_bytes(content, policy=email.policy.default) for content in contents]
    return [
        "\n".join(f"{message.get('subject', '')}\n{read_part(message, form)}" for message in messages)
        for form in ("plain", "html")
    ]


def read_with_pandoc(content: bytes, kind: str) -> str:
    """Return pandoc's text, which is empty if it fails."""
    command = ["pandoc", f"--from={kind}", "--to=json"]
    result = subprocess.run(command, input=content, capture_output=True, check=False)
    if result.returncode:
        return ""
    tree = json.loads(result.stdout)
    # pandoc moves the first paragraphs of a Word file into the metadata if they have these styles.
    keys = ("title", "subtitle", "author", "date", "abstract") if kind == "docx" else ()
    notes: list[str] = []
    body = flatten_pandoc([*map(tree["meta"].get, keys), tree["blocks"]], notes)
    return "\n".join([body, *notes])


def flatten_pandoc(node: Any, notes: list[str]) -> str:
    """Return the text of a part of pandoc's tree, and add its footnotes to ``notes``."""
    if isinstance(node, list):
        return "".join(flatten_pandoc(each, notes) for each in node)
    if not isinstance(node, dict):
        return ""
    kind = node.get("t")
    if kind == "Str":
        return str(node["c"])
    if kind in ("Code", "CodeBlock"):
        return f" {node['c'][1]} "
    text = "" if kind == "Image" else flatten_pandoc(node.get("c"), notes)
    if kind == "Note":
        notes.append(text)
        return " "
    return text if kind in PANDOC_INLINE else f" {text} "


def read_with_libreoffice(paths: Sequence[Path], flat: str) -> dict[Path, list[str]]:
    """Return the readings of the files that LibreOffice can save in a flat OpenDocument format."""
    found = {}
    with work_folder() as work:
        (work / "profile/user").mkdir(parents=True)
        (work / "profile/user/registrymodifications.xcu").write_text(NO_LINKS)
        copies = [shutil.copy(path, work / f"{index}{path.suffix}") for index, path in enumerate(paths)]
        command = ["soffice", f"-env:UserInstallation={(work / 'profile').as_uri()}", "--headless"]
        subprocess.run([*command, "--convert-to", flat, *copies], cwd=work, capture_output=True, check=True)
        for saved in work.glob(f"*.{flat}"):
            notes: list[str] = []
            tree = ElementTree.parse(saved)  # noqa: S314 (LibreOffice wrote it)
            clear_hidden_sheets(tree.getroot())
            body = flatten_odf(tree.findall("{*}body")[0], notes)
            found[paths[int(saved.stem)]] = ["\n".join([body, *notes])]
    return found


def clear_hidden_sheets(root: ElementTree.Element) -> None:
    """Empty the sheets that LibreOffice does not show."""
    style, table = (f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}" for name in ("style", "table"))
    styles = root.findall(f".//{style}table-properties[@{table}display='false']/..")
    hidden = {each.get(f"{style}name") for each in styles}
    for sheet in root.findall(f".//{table}table"):
        if sheet.get(f"{table}style-name") in hidden:
            sheet.clear()


def flatten_odf(element: ElementTree.Element, notes: list[str]) -> str:
    """Return the text of an OpenDocument element, and add its footnotes to ``notes``."""
    namespace, _, name = element.tag.rpartition("}")
    if name in ODF_UNCOUNTED or "svg" in namespace or name.endswith(("-source", "-decl", "-validations")):
        return ""
    text = (element.text or "") + "".join(flatten_odf(each, notes) + (each.tail or "") for each in element)
    if name == "note":
        notes.append(text)
        return " "
    for key, value in element.items():
        if key.endswith("-repeated") and text.strip():
            text *= int(value)
    return f" {text} " if name in ODF_BREAKS else text


def read_part(part: Any, form: str) -> str:
    """Return the text of a MIME part; of alternatives, that in the given form unless it is empty."""
    kind = part.get_content_type()
    if part.is_attachment():
        return ""
    if kind == "multipart/alternative" and part.is_multipart():
        ranked = sorted(part.get_payload(), key=lambda each: each.get_body((form,)) is None)
        return next(filter(str.strip, (read_part(each, form) for each in ranked)), "")
    if part.is_multipart():
        return "\n".join(read_part(each, form) for each in part.get_payload())
    if kind == "application/rtf":
        return read_with_pandoc(part.get_content(), "rtf")
    return decode_part(part) if kind in ("text/plain", "text/html") else ""


def decode_part(part: Any) -> str:
    """Return the text of a part in plain text or HTML."""
    content: bytes = part.get_payload(decode=True)
    try:
        text = content.decode(part.get_content_charset("utf-8"), "replace")
    except LookupError:
        text = content.decode("utf-8", "replace")
    if part.get_content_subtype() == "plain":
        return text
    parser = _VisibleText()
    parser.feed(text)
    parser.close()
    return "".join(parser.texts)


class _VisibleText(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.texts: list[str] = []
        self.is_hidden = False

    def handle_starttag(self, tag: str, attrs: object) -> None:
        self.handle_endtag(tag)
        self.is_hidden = tag in ("style", "script", "title")

    def handle_endtag(self, tag: str) -> None:
        self.texts.append("" if tag in HTML_INLINE else " ")
        self.is_hidden = False

    def handle_data(self, data: str) -> None:
        self.texts.append("" if self.is_hidden else data)

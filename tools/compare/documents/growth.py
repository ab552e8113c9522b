"""Time and memory of reading a file of each format, and one of ten times its size."""

import io
import multiprocessing
import re
import resource
import subprocess
import zipfile
from concurrent.futures import ProcessPoolExecutor
from email.message import EmailMessage
from pathlib import Path
from typing import NamedTuple

from tools.lib.office_files import build_msg
from tools.lib.program import Row, new_row, peak_bytes, timed_row
from tools.lib.tasks import piece_of

from tokenmill.data.formats.account import Account, WholeInput
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import TokenmillError

NUM_SECTIONS = 600
MAX_GROWTH = 20  # linear growth gives 10 and quadratic growth 100; the rest is for noise
MIN_SECONDS = 0.3  # the start of two processes can differ by nearly so much
MIN_MEGABYTES = 4
MARK = "Harvest"
SENTENCE = "Every basket is weighed at the gate, and pickers are paid each week. "
SECTION = f"# {MARK}\n\n{SENTENCE * 8}\n\n1. apples\n2. *ripe* pears\n\n|fruit|kg|\n|-|-|\n|plums|12|\n\n"
BODIES = {
    ".docx": rb"(?s)(<w:body>)(.*)(?=<w:sectPr)",
    ".pptx": rb"(?s)()(<p:sp>.*)(?=</p:spTree>)",
    ".odt": rb"(?s)(<office:text>)(.*)(?=</office:text>)",
    ".epub": rb"(?s)(<body[^>]*>)(.*)(?=</body>)",
}
"""The part to repeat in pandoc's file of one section; pandoc would take a minute for the large files."""


class Cost(NamedTuple):
    """The time and memory of a reading, with its child processes, and the sections that it gave."""

    seconds: float
    megabytes: float
    num_sections: int


def write_with_pandoc(path: Path, num_sections: int) -> None:
    """Write a document of equal sections, each with a heading, a paragraph, a list and a table."""
    command = ["pandoc", f"--to={path.suffix[1:]}", "--output=-", "--quiet"]
    content = subprocess.check_output(command, input=SECTION.encode())
    if path.suffix == ".rtf":
        path.write_bytes(rb"{\rtf1\ansi " + content * num_sections + b"}")
        return
    with zipfile.ZipFile(io.BytesIO(content)) as source, zipfile.ZipFile(path, "w") as target:
        for name in source.namelist():
            data = source.read(name)
            if MARK.encode() in data and b"basket" in data:
                data = re.sub(BODIES[path.suffix], lambda match: match[1] + match[2] * num_sections, data)
            target.writestr(name, data)


def write_file(path: Path, num_sections: int) -> None:
    """Write a file in the format of its name; a section is a row of a workbook, or a message of an mbox."""
    if path.suffix == ".xlsx":
        import openpyxl

        book = openpyxl.Workbook(write_only=True)
        sheet = book.create_sheet()
        sheet.append(["season", "day", "remark"])
        for index in range(num_sections):
            sheet.append([MARK, index, f"{index}: {SENTENCE * 8}"])
        book.save(path)
    elif path.suffix == ".mbox":
        head = "From office@example.org Mon Jan  5 10:00:00 2026\nSubject: Weights\n\n"
        path.write_text((head + SECTION) * num_sections)
    elif path.suffix == ".msg":
        path.write_bytes(build_msg("1000001F", (SECTION * num_sections).encode("utf-16-le")))
    elif path.suffix == ".eml":
        message = EmailMessage()
        message["Subject"] = "Weights"
        message.set_content(f"<h1>{MARK}</h1><p>{SENTENCE * 8}</p>\n" * num_sections, subtype="html")
        path.write_bytes(bytes(message))
    else:
        write_with_pandoc(path, num_sections)


def count_cpu_seconds() -> float:
    """Return the CPU time of this process and its finished children."""
    return sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))


def measure_reading(path: Path, num_copies: int) -> Cost:
    """Read a file several times; the peak of memory is right only in a new process."""
    pieces = [piece_of(path, index, f"{index}-{path.name}") for index in range(num_copies)]
    account = Account(find_input=lambda _: WholeInput(pieces=pieces))
    documents = read_documents(pieces, ReaderConfig(input_kind="documents"), account)
    before = count_cpu_seconds()
    try:
        num_sections = sum(document.text.count(MARK) for document in documents)
    except TokenmillError as error:
        print(error)
        num_sections = 0
    num_bytes = peak_bytes() + 1024 * resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
    return Cost(count_cpu_seconds() - before, num_bytes / 1e6, num_sections)


def measure_growth(suffix: str, work: Path) -> list[Row]:
    """Return by what factors time and memory grow, beyond those of a file of one section."""
    costs = []
    # The smaller file is read ten times, since one reading would vanish in the noise of the start.
    for num_sections, num_copies in ((1, 1), (NUM_SECTIONS, 10), (10 * NUM_SECTIONS, 1)):
        path = work / f"sections-{num_sections}{suffix}"
        write_file(path, num_sections)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            costs.append(pool.submit(measure_reading, path, num_copies).result())
    name = f"{suffix[1:]} at ten times the size"
    base, small, large = costs
    time = (
        10 * max(large.seconds - base.seconds, MIN_SECONDS) / max(small.seconds - base.seconds, MIN_SECONDS)
    )
    memory = (large.megabytes - base.megabytes) / max(small.megabytes - base.megabytes, MIN_MEGABYTES)
    seconds = f"{large.seconds:.2f} CPU s; ten small files {small.seconds:.2f}, the start {base.seconds:.2f}"
    megabytes = f"{large.megabytes:.0f} MB; small files {small.megabytes:.0f}, the start {base.megabytes:.0f}"
    return [
        new_row(f"{name}: read", large.num_sections, "sections", at_least=10 * NUM_SECTIONS),
        timed_row(f"{name}: time", time, f"times ({seconds})", 1, at_most=MAX_GROWTH),
        timed_row(f"{name}: memory", memory, f"times ({megabytes})", 1, at_most=MAX_GROWTH),
    ]

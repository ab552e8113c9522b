"""Download the source archives whose files some programs use as a corpus.

tokenmill itself downloads only wheels, with pip. pip would run the build code of a source archive, so the
archive's link is read here from the page of pip's main index (PEP 503).
"""

import html
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import urljoin, urlsplit

from tokenmill.data.classifiers import package_index
from tokenmill.errors import InputError
from tokenmill.storage.web_client import Access, WebClient


def download(archive: package_index.Archive, folder: Path) -> None:
    """Download a wheel or a source archive into a folder. The caller checks its checksum."""
    if archive.is_wheel:
        package_index.download(archive, folder)
        return
    client = WebClient()
    page = f"{_find_index().rstrip('/')}/{re.sub(r'[-_.]+', '-', archive.package).lower()}/"
    try:
        links = re.findall(r'href="([^"]+)"', client.read(page, Access(), archive.file)[0].decode())
    except FileNotFoundError:
        links = []
    for link in map(html.unescape, links):
        if urlsplit(link).path.rpartition("/")[2] == archive.file:
            content, _ = client.read(urljoin(page, link), Access(), archive.file)
            (folder / archive.file).write_bytes(content)
            return
    raise InputError("the package index lacks a source archive", where=archive.file, fix=package_index.FIX)


def _find_index() -> str:
    if index := os.environ.get("PIP_INDEX_URL"):
        return index
    command = [sys.executable, "-m", "pip", "config", "get", "global.index-url"]
    configured = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    return configured or "https://pypi.org/simple"

"""Find the robots.txt records that belong to a Common Crawl input.

Since August 2016, Common Crawl stores these records next to the pages of each dump. ``recipes.robots`` uses
them as the default for a recipe's robots.txt input.
"""

import re

from tokenmill import storage
from tokenmill.run_folder.listing import crawl
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.listing.options import split_options

_MIN_SHARE = 0.01
"""Smallest share of a dump for which its robots.txt records are used automatically.

A site's record may be in any of the files, so all must be read. For a smaller share of the dump, that would
be a large part of the download.
"""
_PATHS_FILE = re.compile(r"(.*)/(?:warc|wet)\.paths\.gz")
_IN_SEGMENT = re.compile(r"(.*/segments/[^/]+)/(?:warc|wet)/[^/]+")


def find_robots_records(text: str) -> list[str]:
    """Return the inputs that hold the robots.txt records for a Common Crawl input, if any.

    ``text`` may be a dump's name, its paths file, or a copy of its segment folders.
    """
    location = split_options(text)[0]
    is_dump_name = location.startswith(crawl.SCHEME)
    if dump := _PATHS_FILE.fullmatch(crawl.dump_paths_url(location) if is_dump_name else location):
        url = f"{dump[1]}/robotstxt.paths.gz"
        if not storage.exists(url):
            return []
        listed = crawl.listed_urls(url)
        # A mirror may have the list and not its files.
        if len(list_input(text)) < _MIN_SHARE * len(listed) or not storage.exists(listed[0]):
            return []
        return [f"{crawl.SCHEME}{dump[1].rpartition('/')[2]}/robotstxt" if is_dump_name else url]
    if storage.is_hub(location):
        return []
    segments = {match[1] for file in list_input(text) if (match := _IN_SEGMENT.fullmatch(file.url))}
    folders = (f"{segment}/robotstxt" for segment in sorted(segments) if not storage.is_web(segment))
    return [folder for folder in folders if list_input(folder)]

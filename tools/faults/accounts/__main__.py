"""Compare what a second account can reach, read and make the first execute with docs/reference/security.md.

It starts a local cluster of separate hosts, which needs root. Its accounts and networks exist only inside it,
and end with it. user1 runs jobs and servers. user2 tries their files and the ports that they hold,
and leaves code that only creates a marker file. Each row of the page's tables is compared with the result.
"""

import re
import sys
from pathlib import Path

from tools.faults.accounts.files import try_files
from tools.faults.accounts.lab import Findings, Lab
from tools.faults.accounts.ports import try_ports
from tools.faults.accounts.trust import try_trust
from tools.lib import injection
from tools.lib.hosts import running_hosts
from tools.lib.program import ROOT, Row, exit_on_sigterm, new_row, report

PAGE = ROOT / "docs/reference/security.md"
SECTIONS = {
    "ports": ("Ports", try_ports),
    "files": ("Files and modes", try_files),
    "trust": ("Whom a run trusts", try_trust),
}


def read_tables(page: str, heading: str) -> Findings:
    """Return the rows of all tables between a heading and the next one, by their first cell."""
    section = page.partition(f"\n## {heading}\n")[2].partition("\n#")[0]
    section = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", section)
    rows = {}
    for table in re.findall(r"(?m)(?:^\|.*\n)+", section):
        for line in table.splitlines()[2:]:
            name, *cells = (cell.strip() for cell in line.strip("|").split("|"))
            rows[name] = cells
    return rows


def compare(stated: Findings, found: Findings) -> list[Row]:
    """Return a row for each statement and each finding; one without its counterpart is not ok."""
    rows = []
    for name in stated | found:
        text = f"{name}: {', '.join(found.get(name, ['not tried']))}"
        differs = stated.get(name) != found.get(name)
        if differs:
            text += f"; the page has {', '.join(stated.get(name, ['no such row']))}"
        rows.append(new_row(text, int(differs), "differences", at_most=0))
    return rows


def main() -> int:
    """Try the sections; return the exit code."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=SECTIONS, default=list(SECTIONS), help="sections")
    parser.add_argument("--keep", type=Path, help="new folder in which the cluster's files stay")
    options = parser.parse_args()
    exit_on_sigterm()
    rows = []
    with running_hosts(2, options.keep, num_cpus=4) as hosts:
        lab = Lab(hosts)
        lab.prepare()
        for name in options.only:
            heading, attempt = SECTIONS[name]
            rows += compare(read_tables(PAGE.read_text(encoding="utf-8"), heading), attempt(lab))
    return report("accounts", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())

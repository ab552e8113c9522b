"""A block at which workers wait to be killed. The site's variable turns it on, so identities stay."""

import json
import os
import time
from pathlib import Path

from tokenmill.data.document import Document

VARIABLE = "PAUSE_FOLDER"
RELEASE = "release"


def wait(document: Document) -> None:
    """Say where this worker runs, and keep the document once the workers are released."""
    if VARIABLE not in os.environ:
        return
    folder = Path(os.environ[VARIABLE])
    place = {"node": os.environ["SLURMD_NODENAME"], "container": os.environ.get("CONTAINER_ENVIRONMENT", "")}
    (folder / f"{os.getpid()}.json").write_text(json.dumps(place))
    while not (folder / RELEASE).exists():
        time.sleep(0.3)

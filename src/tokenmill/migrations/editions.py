"""Remove what releases up to 0.8 stored about their editions and former defaults.

An edition was a version of the shipped recipes and defaults. The recorded jobs hold all that followed from
it, and ``commands`` keeps them.
"""

from collections.abc import Mapping
from typing import Any


def drop_former_config(definition: dict[str, Any]) -> dict[str, Any]:
    """Return a job's definition without the copy of its config under former defaults."""
    return {key: value for key, value in definition.items() if key != "former_config"}


def upgrade_run_record(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's form of the content of ``run_record.json``."""
    upgraded = {key: value for key, value in record.items() if key != "earlier_jobs"}
    if isinstance(record.get("choices"), Mapping):
        upgraded["choices"] = {key: value for key, value in record["choices"].items() if key != "edition"}
    return upgraded

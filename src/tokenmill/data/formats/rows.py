"""Released names of ``tokenmill.data.rows``."""

from tokenmill.data.rows import is_table
from tokenmill.data.rows import read_records as table_rows

__all__ = ["is_table", "table_rows"]

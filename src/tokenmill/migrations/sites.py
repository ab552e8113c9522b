"""The form in which the site files of release 0.8 held their newest keys."""

SETTING_MARKER = "#tokenmill>=0.8 "
"""The start of a comment line that is read as a setting, as in users' copies of the shipped sites."""

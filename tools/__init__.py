"""Programs for a checkout of tokenmill; README.md lists them. This package is not installed."""

"""Self-contained HTML pages, SVG plots, and numbers formatted with units."""

"""Parts of tools/rotate: the table of programs, what they need, and how a run of one is judged."""

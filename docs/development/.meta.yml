# Users search for tasks and options, and these pages would crowd them out.
search:
  exclude: true

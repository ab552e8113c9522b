"""From the words that a user types to those that a command declares, before typer parses them.

::

    eval --model=~/m --num_fewshot 5
      │ other_commands    the commands of other programs
    evaluate --model=~/m --num_fewshot 5
      │ equivalents       options that ours can express, or that ask for what always happens
      │ words             other names of options, from ``vocabulary``; paths, by ``path_values``
    evaluate --shots 5 /home/me/m

A word with the same meaning is accepted. A word with another meaning is answered with a whole command.
"""

__all__: list[str] = []

"""Translate the words that a user types into those that a command declares, before typer parses them.

Each step below names its module, and what that module translates::

    eval --model=~/m --num_fewshot 5
      │ other_commands    the commands of other programs
    evaluate --model=~/m --num_fewshot 5
      │ equivalents       other programs' options that ours can express, or that ask for the default
      │ words             other names of options, from ``vocabulary``; paths, by ``path_values``
    evaluate --shots 5 /home/me/m

A word from another program is accepted if it means the same here. If it means something else, the error
suggests a complete command.
"""

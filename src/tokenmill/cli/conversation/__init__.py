"""The parts of ``tokenmill chat``.

::

    editor ──a message──▶ session ──an answer──▶ screen
       └──/COMMAND──▶ commands ──┘
"""

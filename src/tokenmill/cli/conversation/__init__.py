"""The parts of ``tokenmill chat``.

::

    editor ──a message──▶ session ──an answer──▶ screen
       └──/COMMAND──▶ commands ──┘
                         └──▶ saved, which reads and writes conversation files
"""

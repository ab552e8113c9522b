"""The parts of ``tokenmill chat``.

::

    editor ──a message──▶ session ──an answer──▶ screen
       └──/NAME──▶ commands ──┘
                      └──▶ saved, the file of a conversation
"""

__all__: list[str] = []

"""Run the command line as ``python -m tokenmill.cli``, for when ``tokenmill`` is not on PATH."""

from tokenmill.cli import main

if __name__ == "__main__":
    main()

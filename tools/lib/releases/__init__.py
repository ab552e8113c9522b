"""Parts of tools/check_releases: the released commits, the runs that they write, and the last manual."""

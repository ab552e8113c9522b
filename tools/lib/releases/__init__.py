"""Parts of tools/check_releases: the released commits, what they offer, and the runs that they write."""

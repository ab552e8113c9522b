"""Switches for the fast paths, and the shared parts of the first-step check.

Training and the inference engine run that check to compare their fast paths with plain mode, in which all
fast paths are off.
"""

"""Downsample and smooth long curves for the plots of the report and the web UI."""

from typing import Any

import numpy as np
from numpy.typing import NDArray


def choose_points(values: NDArray[Any], num_buckets: int) -> NDArray[np.intp]:
    """Return the indices of the points to plot: both ends, and each bucket's minimum and maximum.

    Unlike a mean or every n-th value, this keeps a one-step spike at its true step. The indices are sorted.

    >>> choose_points(np.array([5, 4, 4, 9, 3, 3, 2, 2, 2, 1]), 2).tolist()
    [0, 3, 4, 5, 9]
    """
    count = len(values)
    if count <= 2 * num_buckets:
        return np.arange(count)
    bucket_size = -(-count // num_buckets)
    buckets = np.pad(values, (0, -count % bucket_size), mode="edge").reshape(-1, bucket_size)
    starts = np.arange(0, count, bucket_size)
    extremes = [starts + buckets.argmin(axis=1), starts + buckets.argmax(axis=1)]
    return np.unique(np.concatenate([[0, count - 1], *extremes]))


def moving_average(values: NDArray[Any], indices: NDArray[np.intp], window: int) -> NDArray[np.float64]:
    """Return the mean of about ``window`` values around each index.

    The window is centred, and shrinks on both sides at the start, where a loss falls fastest. At the end
    it has only earlier values.

    >>> moving_average(np.array([9.0, 0.0, 3.0, 6.0]), np.arange(4), 3).tolist()
    [9.0, 4.0, 3.0, 4.5]
    """
    half_widths = np.minimum(window // 2, indices)
    starts = indices - half_widths
    ends = np.minimum(indices + half_widths + 1, len(values))
    # Sum each window separately. Differences of a cumulative sum would lose all precision after a value such
    # as a gradient norm of 1e20. `reduceat` sums between consecutive bounds, so every second sum is a window.
    # The appended 0 lets a window end after the last value.
    bounds = np.column_stack([starts, ends]).ravel()
    sums = np.add.reduceat(np.append(values.astype(np.float64), 0.0), bounds)[::2]
    return np.asarray(sums / (ends - starts), np.float64)

"""Query NVML for GPU faults: ``python gpu_probe.py INDEX...``, with CUDA's device indices.

``gpu_health`` runs this file as a script, without the package. It needs a separate process because a call
into a broken driver may never return, and because a process that has initialised CUDA can no longer fork or
choose its GPUs. The script prints a line of JSON before every call, and one for every fault. The constants
come from nvml.h and cuda.h.
"""

import contextlib
import ctypes
import json
import sys
from collections.abc import Iterator, Sequence

_NVML_FAULTS = {
    8: "its power cables are not attached (NVML_ERROR_INSUFFICIENT_POWER)",
    10: "it does not answer (NVML_ERROR_TIMEOUT)",
    11: "its interrupts do not arrive (NVML_ERROR_IRQ_ISSUE)",
    15: "it has fallen off the bus (NVML_ERROR_GPU_IS_LOST)",
    16: "it needs a reset (NVML_ERROR_RESET_REQUIRED)",
}
"""NVML status codes that indicate a faulty GPU. Other errors, such as an unsupported query, do not."""
_CUDA_FAULTS = {
    214: "it has an uncorrectable ECC error (CUDA_ERROR_ECC_UNCORRECTABLE)",
    802: "its NVLink fabric is not ready (CUDA_ERROR_SYSTEM_NOT_READY)",
}
_UNKNOWN_ERROR = 999
_UNCORRECTED = 1  # selects the ECC errors that could not be corrected
_VOLATILE = 0
"""Selects the ECC errors since the driver was loaded. The aggregate count includes repaired errors."""
_BUFFER_BYTES = 96


def _report(**values: str) -> None:
    print(json.dumps(values), flush=True)


def _call(library: ctypes.CDLL, name: str, *arguments: object) -> int:
    """Print the name of a library function, and call it.

    Returns its status, which is 0 on success, or -1 if the driver lacks the function.
    """
    _report(call=name)
    function = getattr(library, name, None)
    return -1 if function is None else int(function(*arguments))


def _find_bus_ids(cuda: ctypes.CDLL, indices: Sequence[int]) -> Iterator[bytes]:
    """Yield the PCI addresses of CUDA devices.

    NVML numbers the devices differently from CUDA, and ignores CUDA_VISIBLE_DEVICES.
    """
    count = ctypes.c_int()
    status = _call(cuda, "cuInit", 0) or _call(cuda, "cuDeviceGetCount", ctypes.byref(count))
    if status in _CUDA_FAULTS:
        _report(fault=f"a GPU: {_CUDA_FAULTS[status]}")
    devices = {index % count.value for index in indices} if count.value else set()
    for index in sorted(devices):
        device = ctypes.c_int()
        bus_id = ctypes.create_string_buffer(_BUFFER_BYTES)
        status = _call(cuda, "cuDeviceGet", ctypes.byref(device), index)
        status = status or _call(cuda, "cuDeviceGetPCIBusId", bus_id, _BUFFER_BYTES, device)
        if status == 0:
            yield bus_id.value


def _find_faults(nvml: ctypes.CDLL, bus_id: bytes) -> Iterator[str]:
    """Yield a description of each fault of the GPU with this PCI address."""
    # 1. Open the GPU.
    handle = ctypes.c_void_p()
    if status := _call(nvml, "nvmlDeviceGetHandleByPciBusId_v2", bus_id, ctypes.byref(handle)):
        if status in (*_NVML_FAULTS, _UNKNOWN_ERROR):
            yield _NVML_FAULTS.get(status, "it cannot be opened (NVML_ERROR_UNKNOWN)")
        return

    # 2. Check its ECC errors.
    errors = ctypes.c_ulonglong()
    status = _call(nvml, "nvmlDeviceGetTotalEccErrors", handle, _UNCORRECTED, _VOLATILE, ctypes.byref(errors))
    if status in _NVML_FAULTS:
        yield _NVML_FAULTS[status]
        return
    if status == 0 and errors.value:
        yield f"uncorrectable ECC errors since its last reset: {errors.value}"

    # 3. Check its remapped memory rows. The first two results, which count those rows, are not needed.
    results = [ctypes.c_uint() for _ in range(4)]
    status = _call(nvml, "nvmlDeviceGetRemappedRows", handle, *map(ctypes.byref, results))
    if status in _NVML_FAULTS:
        yield _NVML_FAULTS[status]
    if status != 0:
        return
    _, _, is_pending, has_failed = (result.value for result in results)
    if is_pending:
        yield "a remapping of bad memory rows is pending, and needs a GPU reset"
    if has_failed:
        yield "a remapping of bad memory rows has failed"


def _main(indices: Sequence[int]) -> None:
    """Print the driver's version, and the faults of the GPUs with these CUDA indices."""
    with contextlib.suppress(OSError):  # no NVIDIA driver, or a container without NVML
        nvml = ctypes.CDLL("libnvidia-ml.so.1")
        if status := _call(nvml, "nvmlInit_v2"):
            if status in _NVML_FAULTS:
                _report(fault=f"a GPU: {_NVML_FAULTS[status]}")
            return
        version = ctypes.create_string_buffer(_BUFFER_BYTES)
        if not _call(nvml, "nvmlSystemGetDriverVersion", version, _BUFFER_BYTES):
            _report(driver=version.value.decode())
        if not indices:
            return
        for bus_id in _find_bus_ids(ctypes.CDLL("libcuda.so.1"), indices):
            for fault in _find_faults(nvml, bus_id):
                _report(fault=f"GPU {bus_id.decode()}: {fault}")


if __name__ == "__main__":
    _main([int(word) for word in sys.argv[1:]])

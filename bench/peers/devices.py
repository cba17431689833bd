"""Where the tensors of a workload are: in main memory, or on a GPU."""

import warnings

DEVICES = ("cpu", "cuda")


def open_device(device, rank=0):
    """Prepare PyTorch for a rank. Ranks take the GPUs in turn. Returns a function that waits for the device's work."""
    import torch

    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "This DataLoader will create")  # more workers than cores: they mostly wait
    if device == "cpu":
        return lambda: None
    if not torch.cuda.is_available():
        raise SystemExit("--device cuda: PyTorch finds no GPU that an ordinary user may use: use --device cpu")
    torch.cuda.set_device(rank % torch.cuda.device_count())
    torch.ones(1, device=device).item()  # the first call loads the kernels, which takes seconds
    return torch.cuda.synchronize

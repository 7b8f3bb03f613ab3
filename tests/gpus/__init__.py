"""Notebooks that use GPUs. They need gcc and PyTorch's build for CUDA, but no GPU: see `stand_in`."""

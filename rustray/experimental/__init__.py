"""The supported part of `ray.experimental`: the module `tqdm_ray`."""

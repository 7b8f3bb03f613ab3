"""`tqdm.pandas()` adds methods to the classes of pandas, but only in its own process. This file imports neither."""

_METHODS = "progress_apply", "progress_map", "progress_applymap", "progress_aggregate", "progress_transform"


def explain_missing_method(error: BaseException) -> None:
    if isinstance(error, AttributeError) and error.name in _METHODS:
        error.add_note(
            f"tqdm.pandas() adds `{error.name}` only to its own process. Import tqdm and call tqdm.pandas() in a "
            "cell with %%remote --setup."
        )

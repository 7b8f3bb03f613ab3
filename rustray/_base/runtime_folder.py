"""The private folder for the files that the running processes of one user need on one machine."""

import contextlib
import os
import stat
import tempfile

from rustray._base import config
from rustray._base.errors import ClusterStartError


def runtime_folder() -> str:
    """Return the folder of all session folders: $RUSTRAY_RUNTIME_DIR, or a folder in the temporary directory."""
    folder = config.RUNTIME_DIR.get() or os.path.join(tempfile.gettempdir(), f"rustray-{os.getuid()}")
    with contextlib.suppress(FileExistsError):  # the check below reports it
        os.makedirs(folder, mode=0o700, exist_ok=True)
    status = os.lstat(folder)  # do not follow links, because their owner can change them
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise ClusterStartError(
            f"{folder} contains the sockets and tokens of your clusters. It must be a folder, not a link, that only "
            "you can access (mode 0700). Correct its owner and mode, or set RUSTRAY_RUNTIME_DIR to another folder."
        )
    return folder

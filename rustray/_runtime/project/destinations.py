"""Decides where the driver accepts the files that tasks have written.

Only the links on the driver's disk count. They are the user's own, because a task's link never arrives as a link.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import PurePath

from rustray._base.runtime_env.listing import is_forbidden_link, is_never_synced
from rustray._runtime.project.files import contains_home, is_inside
from rustray._runtime.project.folders import Root, privacy_of
from rustray._runtime.project.outer_files import outer_privacy
from rustray._runtime.project.privacy import Privacy
from rustray._runtime.project.repositories import Repositories


def may_write(path: str, roots: Iterable[Root], repositories: Repositories) -> bool:
    """Return whether a path leads into a project or into the target of a synced link, and is not hidden."""
    real = os.path.realpath(path)
    working = [root for root in roots if not root.name]
    tops = [top for root in working for top in (root.folder, root.project) if top]
    if any(_is_visible_in(real, os.path.realpath(top)) for top in tops):
        return True
    for root in working:
        if _is_visible_in(path, root.folder) and not contains_home(root.folder):
            if _is_behind_synced_link(path, root.folder, privacy_of(root, repositories)):
                return True
        elif root.project and _is_visible_in(path, root.project):
            if _is_behind_synced_link(path, root.project, outer_privacy(root.project, repositories)):
                return True
    return False


def _is_visible_in(path: str, folder: str) -> bool:
    """This also refuses "..", which looks like a hidden name."""
    return is_inside(path, folder) and "/." not in path.removeprefix(folder.rstrip("/"))


def _is_behind_synced_link(path: str, top: str, privacy: Privacy) -> bool:
    """Judge the first folder of a path that leaves `top`. A further link must not leave its target."""
    real_top = os.path.realpath(top)
    link = top
    for name in PurePath(path).relative_to(top).parts:
        link = os.path.join(link, name)
        target = os.path.realpath(link)
        if is_never_synced(link, is_folder=True) or is_forbidden_link(link):
            return False
        if not is_inside(target, real_top):
            is_of_git = ".git" in PurePath(target).parts  # a file there could be a hook
            is_data_folder = os.path.isdir(target) and not (is_of_git or contains_home(target))
            is_synced = is_data_folder and privacy.objection(f"{link}/", is_link=True) is None
            return is_synced and _is_visible_in(os.path.realpath(path), target)
    return False

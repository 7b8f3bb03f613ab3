"""Records the listings of folders with which the user's code in a loop may see what other iterations do.

Libraries list folders for their own purposes, and `name in os.listdir(folder)` only tests one file. Neither counts.
`_maps/job/shared_folders.py` compares the iterations.
"""

from collections import defaultdict
from collections.abc import Collection, Hashable
from typing import NamedTuple

from rustray._fingerprints.files.stamps import MATCHING, parent


class FolderUses(NamedTuple):
    """What one iteration has done with the entries of folders.

    Attributes
    ----------
    listings
        The listed folders, each with the regular expression of the names that count. Searches are left out.
    found
        The files that it has opened after a search of their folder.
    entries
        The paths that it has created or removed.
    temporary
        The paths that it has created, and then removed.
    """

    listings: Collection[tuple[str, str]] = ()
    found: Collection[str] = ()
    entries: Collection[str] = ()
    temporary: Collection[str] = ()


class Listings:
    """The listings of one iteration, by the call that has caused them. One search may walk through many folders."""

    def __init__(self) -> None:
        self._by_site: dict[Hashable, set[tuple[str, str]]] = defaultdict(set)
        self._sites: dict[str, set[Hashable]] = defaultdict(set)
        self._searches: set[Hashable] = set()
        self._found: set[str] = set()

    def add(self, site: Hashable, path: str) -> None:
        """`path` is a folder, or the path of a `MATCHED` entry."""
        folder, _, expression = path.partition(MATCHING)
        self._by_site[site].add((folder, expression))
        self._sites[folder].add(site)

    def cover(self, path: str) -> bool:
        return bool(self._sites) and parent(path) in self._sites

    def note_input(self, path: str) -> None:
        """The iteration is about to use the content of an existing file, which these listings `cover`."""
        self._searches |= self._sites[parent(path)]
        self._found.add(path)

    def uses(self, entries: Collection[str], temporary: Collection[str]) -> FolderUses:
        by_site = self._by_site.copy()
        listings = {listing for site in by_site.keys() - self._searches for listing in by_site[site]}
        return FolderUses(listings, self._found.copy(), entries, temporary)

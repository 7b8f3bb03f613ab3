"""RDKit: molecules keep their properties and exact coordinates, and cells draw them as the notebook does."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from rustray._base.system.modules import imported
from rustray._integrations import Reduced, Reducer, Settings, SettingsAccess, class_name

if TYPE_CHECKING:
    from rdkit.Chem import Mol


def find_reducer(kind: type) -> Reducer | None:
    return (
        _reduce_molecule if class_name(kind) in ("rdkit.Chem.rdchem.Mol", "rdkit.Chem.rdchem.RWMol") else None
    )


def _reduce_molecule(molecule: Mol) -> Reduced:
    """Reduce a molecule of RDKit. By default, RDKit omits the properties and rounds the coordinates."""
    from rdkit.Chem import PropertyPickleOptions

    kind, _packed, *attributes = molecule.__reduce__()
    options = int(PropertyPickleOptions.AllProps) | int(PropertyPickleOptions.CoordsAsDouble)
    return kind, (molecule.ToBinary(options),), *attributes


_OPTIONS = ("molSize", "ipython_useSVG", "ipython_3d", "ipython_maxProperties")


def _read_settings() -> Settings:
    """Return how RDKit draws molecules in this notebook, or {} if the notebook has not enabled drawings."""
    drawing = imported("rdkit.Chem.Draw.IPythonConsole")
    # A worker keeps the module after a cell, but removes its renderer.
    if drawing is None or not hasattr(sys.modules["rdkit.Chem"].Mol, "_repr_png_"):
        return {"drawing": {}}
    return {"drawing": {name: getattr(drawing, name) for name in _OPTIONS}}


def _apply_settings(settings: Settings) -> None:
    from rdkit.Chem.Draw import IPythonConsole

    if not settings["drawing"]:
        IPythonConsole.UninstallIPythonRenderer()
        return
    for name, value in settings["drawing"].items():
        setattr(IPythonConsole, name, value)
    IPythonConsole.InstallIPythonRenderer()


SETTINGS = SettingsAccess(_read_settings, _apply_settings)

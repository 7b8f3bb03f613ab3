#!/usr/bin/env bash
# PySCF 2.15.1: a custom Hamiltonian is set through the attribute `_eri` of a mean-field object. The pickle leaves
# `_eri` out. The copy computes the molecule's ordinary integrals again, and converges to another energy without an
# error or warning.
#
# Seen: original: -1.4541 hartree; copy: -1.1168 hartree
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile pyscf==2.15.1 numpy==2.4.6 scipy==1.17.1 h5py==3.16.0
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

from pyscf import gto, scf

molecule = gto.M(atom="H 0 0 0; H 0 0 0.74", basis="sto-3g", verbose=0)
field = scf.RHF(molecule)
field._eri = 0.5 * molecule.intor("int2e", aosym="s8")  # half the repulsion between electrons
copy = pickle.loads(pickle.dumps(field))
has_integrals = copy._eri is not None
original, pickled = field.kernel(), copy.kernel()
print(f"original: {original:.4f} hartree; copy: {pickled:.4f} hartree")
assert not has_integrals and copy.converged and abs(original - pickled) > 0.1, "Changed"
PYTHON

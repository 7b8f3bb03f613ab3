#!/usr/bin/env bash
# Gymnasium 1.4.0 with MuJoCo 4.2.0: the pickle of an environment from `make` keeps the state of the wrappers, but
# creates the simulation again from its arguments. The copy continues the step count and accepts `step()` without
# `reset()`, but its physics is at time 0.
#
# Seen: original: step 6, time 0.24 s; copy: step 6, time 0.04 s
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile gymnasium==1.4.0 mujoco==4.2.0 numpy==2.4.6 imageio==2.39.0 packaging==26.4
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import gymnasium
import numpy as np

environment = gymnasium.make("InvertedPendulum-v5")
environment.reset(seed=0)
for _ in range(5):
    environment.step(np.float32([0.1]))
copy = pickle.loads(pickle.dumps(environment))
states = []
for each in (environment, copy):
    each.step(np.float32([0.1]))
    states.append((each.get_wrapper_attr("_elapsed_steps"), round(each.unwrapped.data.time, 2)))
print("original: step {}, time {} s; copy: step {}, time {} s".format(*states[0], *states[1]))
assert states == [(6, 0.24), (6, 0.04)], "Changed"
PYTHON

#!/usr/bin/env bash
# Keras 3.16.0 saves a frozen MultiHeadAttention layer as frozen, but its weights are trained again after a load.
# A frozen Dense layer in the same model stays frozen. pickle uses the same file format.
#
# Seen: the model has 2 trainable weights before the load and 10 after it, although the layer reports `trainable` as False
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check keras==3.16.0 jax==0.10.2
cd "$folder"
KERAS_BACKEND=jax "$folder/venv/bin/python" - <<'PYTHON'
import keras
import numpy as np

keras.utils.set_random_seed(0)
inputs = keras.Input((2, 2))
attention = keras.layers.MultiHeadAttention(1, 2, name="attention")
dense = keras.layers.Dense(2, name="dense")
model = keras.Model(inputs, keras.layers.Dense(2, name="head")(dense(attention(inputs, inputs))))
attention.trainable = dense.trainable = False
model.compile("sgd", "mse")
model.save("model.keras")


def trained_layers(model):
    before = {name: model.get_layer(name).get_weights() for name in ("attention", "dense")}
    x = np.arange(8.0).reshape(2, 2, 2)
    model.fit(x, x, verbose=0)
    return [
        name for name, old in before.items() if not all(map(np.array_equal, old, model.get_layer(name).get_weights()))
    ]


loaded = keras.saving.load_model("model.keras")
print("trainable:", loaded.get_layer("attention").trainable, len(loaded.trainable_weights), len(model.trainable_weights))
of_original, of_loaded = trained_layers(model), trained_layers(loaded)
print(of_original, of_loaded)
assert (of_original, of_loaded) == ([], ["attention"]), "Changed"
PYTHON

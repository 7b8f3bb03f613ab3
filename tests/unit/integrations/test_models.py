"""Models, optimizers and plots arrive with the parts that their own pickles leave out."""

import functools
import os
from types import MethodType
from typing import Any

import pytest

from rustray._integrations.settings.cell_settings import read_settings, use_settings
from rustray._pickling import deserialize, serialize
from rustray._values.digests import digest
from rustray.errors import SerializationError
from tests.support import in_own_process


def sent(value: object) -> Any:
    packed = serialize(value)
    assert b"rustray._" not in packed.pickle
    return deserialize(packed.pickle, [bytearray(buffer) for buffer in packed.buffers])


def test_a_method_without_a_name() -> None:
    assert sent(MethodType(functools.partial(max, 1), 5))() == 5


def test_a_worker_gets_the_colour_map_of_a_theme() -> None:
    matplotlib = pytest.importorskip("matplotlib")
    colours = matplotlib.colors.ListedColormap(["red", "blue"], name="of_theme")
    matplotlib.colormaps.register(colours)
    try:
        with matplotlib.rc_context({"image.cmap": "of_theme"}):
            settings = sent({"matplotlib": read_settings()["matplotlib"]})
        matplotlib.colormaps.unregister("of_theme")
        with use_settings(settings):
            assert matplotlib.colormaps[matplotlib.rcParams["image.cmap"]] == colours
        assert matplotlib.rcParams["image.cmap"] == "viridis"
    finally:
        matplotlib.colormaps.unregister("of_theme")


@pytest.mark.slow
def test_optimizers_of_pytorch_keep_attributes_and_hooks() -> None:
    torch = pytest.importorskip("torch")

    class Clipping(torch.optim.SGD):
        def __init__(self, parameters: list[Any], limit: float) -> None:
            super().__init__(parameters, lr=1.0)
            self.limit = limit

    def clip(optimizer: Any, *_arguments: object) -> None:
        optimizer.param_groups[0]["params"][0].data.clamp_(max=optimizer.limit)

    weight = torch.zeros(1, requires_grad=True)
    weight.grad = torch.tensor([-5.0])
    optimizer = Clipping([weight], limit=2.0)
    optimizer.register_step_post_hook(clip)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    weight_copy, scheduler_copy = sent((weight, scheduler))
    scheduler_copy.optimizer.step()
    assert (weight_copy.item(), weight.item()) == (2.0, 0.0)


@pytest.mark.slow
@in_own_process("holoviews")
def test_plots_of_holoviews_keep_their_options() -> None:
    import holoviews
    import holoviews.plotting.bokeh

    holoviews.Store.set_current_backend("bokeh")
    curve = holoviews.Curve([1, 10]).opts(color="red", logy=True)
    layout = ((curve * holoviews.Scatter([2])).opts(title="Inner") + holoviews.Curve([3])).opts(title="Outer")
    copy = sent(layout)
    del layout, curve  # HoloViews removes their options from its table
    assert copy.opts["title"] == "Outer" and copy[0].opts["title"] == "Inner"
    assert copy[0].Curve.I.opts.get(defaults=False).kwargs == {"color": "red", "logy": True}
    assert copy[1].opts.get(defaults=False).kwargs == {}


@pytest.mark.slow
@in_own_process("jax")
def test_models_of_keras_keep_own_code() -> None:
    os.environ["KERAS_BACKEND"] = "jax"
    from unittest import mock

    import keras
    import numpy as np

    def scaled(factor: float) -> Any:
        def activation(x: Any) -> Any:
            return factor * x

        return activation

    class Small(keras.regularizers.Regularizer):
        def __call__(self, x: Any) -> Any:
            return keras.ops.sum(x * x)

        def get_config(self) -> dict[str, object]:
            return {}

    @keras.saving.register_keras_serializable("tests")
    def worst(wanted: Any, predicted: Any) -> Any:
        return keras.ops.max(wanted - predicted)

    layers = keras.Input((2,)), keras.layers.Dense(2, scaled(2), kernel_regularizer=Small())
    model = keras.Sequential(list(layers))
    model.compile("sgd", "mse", metrics=[worst])
    packed = serialize(model)
    keras.saving.get_custom_objects().clear()  # as in a worker
    copy = deserialize(packed.pickle)
    x = np.eye(2)
    assert copy.evaluate(x, x, verbose=0) == model.evaluate(x, x, verbose=0)

    before = digest(copy)
    with mock.patch("keras.src.saving.saving_lib.datetime") as clock:
        clock.datetime.now().strftime.return_value = "tomorrow"
        assert digest(copy) == before is not None

    model.add(keras.layers.Dense(2, scaled(3)))
    with pytest.raises(
        SerializationError, match="two different functions or classes with the name 'activation'"
    ):
        serialize(model)


@pytest.mark.slow
@in_own_process("jax")
def test_frozen_parts_of_a_keras_model_stay_frozen() -> None:
    os.environ["KERAS_BACKEND"] = "jax"
    import keras

    inputs = keras.Input((3, 4))
    attention, dense = keras.layers.MultiHeadAttention(1, 2), keras.layers.Dense(1)
    model = keras.Model(inputs, dense(attention(inputs, inputs)))

    def flags(model: Any) -> list[bool]:
        return [part.trainable for part in (model, *model.layers, *model.weights)]

    for part, is_trainable in (
        (model, True),
        (attention, False),
        (dense.bias, False),
        (model, False),
        (dense, True),
    ):
        part.trainable = is_trainable
        back = sent(model)
        assert flags(back) == flags(model)
        assert len(back.trainable_weights) == len(model.trainable_weights)


@pytest.mark.slow
@in_own_process("jax")
def test_models_of_keras_keep_the_attributes_of_the_user() -> None:
    os.environ["KERAS_BACKEND"] = "jax"
    import datetime

    import keras
    import numpy as np

    class Scaled(keras.layers.Layer):
        def __init__(self, **options: Any) -> None:
            super().__init__(**options)
            self.factor = 1.0

        def call(self, x: Any) -> Any:
            return self.factor * x

    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2), Scaled()])
    model.compile("sgd", "mse")
    model.layers[1].factor = 3.0
    model.notes = {"made": [datetime.date(2020, 1, 2)]}
    inputs, before = np.ones((1, 2)), digest(model)
    expected = model.predict(inputs, verbose=0)
    assert digest(model) == before
    back = sent(model)
    assert back.notes == model.notes
    assert np.array_equal(back.predict(inputs, verbose=0), expected)

"""Pickles values of libraries whose own pickle methods copy the data, send more than the value, or fail.

The data is sent in buffers next to the pickle, so that readers share it.
"""

from __future__ import annotations

import contextlib
import functools
import io
import operator
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import cloudpickle

from rustray.serialization.declared_classes import reduce_table
from rustray.serialization.hooks import collecting, is_common, reduce_common, repeats_memory

if TYPE_CHECKING:
    import numpy as np

Reducer = Callable[[Any], Any]

SMALL_BYTES = 64 << 10
"""A slice is compacted if its parent is larger than this and larger than twice the slice."""


def find_reducer(kind: type) -> Reducer | None:
    """Return the reducer for instances of a class, or None if the class's own `__reduce__` is used."""
    reducer = _REDUCERS.get((kind.__module__, kind.__name__))
    if reducer is not None:
        return reducer
    if kind.__module__ == "pyarrow.lib" and issubclass(kind, sys.modules["pyarrow"].Array):
        return _reduce_arrow
    for module, base, reducer in _BASES:
        if module in sys.modules and issubclass(kind, getattr(sys.modules[module], base)):
            own: Any = kind.__reduce__
            return reducer if own is object.__reduce__ else None
    numpy = sys.modules.get("numpy")
    if numpy is None or not issubclass(kind, numpy.ndarray) or kind is numpy.ndarray:
        return None
    array: Any = kind
    astropy = sys.modules.get("astropy.units.quantity")
    if astropy is not None and array.__reduce__ is astropy.Quantity.__reduce__:
        return _reduce_subclass
    if array.__reduce__ is numpy.ndarray.__reduce__ and array.__setstate__ is numpy.ndarray.__setstate__:
        return _reduce_subclass
    masked = sys.modules.get("numpy.ma")
    if masked is not None and array.__reduce__ is masked.MaskedArray.__reduce__:
        return _reduce_masked
    return None


def reduce_array(array: np.ndarray) -> Any:
    """Reduce an array that `reduce_common` does not support. NumPy might copy its data into the pickle."""
    if not array.flags.forc:
        if repeats_memory(array):
            return _reduce_repeating(array)
        array = array.copy()
        if is_common(array):
            return reduce_common(array)
    # NumPy shares the memory of dates, and of types of other packages such as bfloat16, only if the type is changed.
    kind = array.dtype
    if kind.kind in "mM" or kind.isbuiltin == 2:
        return _view, (array.view("i8" if kind.kind in "mM" else f"V{kind.itemsize}"), kind)
    return array.__reduce_ex__(5)


def _reduce_repeating(array: np.ndarray) -> tuple[Any, ...]:
    """Reduce a view that repeats its memory. The memory is sent once, with the shape and strides of the view."""
    from numpy.lib.stride_tricks import as_strided

    steps = ((length - 1) * abs(stride) for length, stride in zip(array.shape, array.strides, strict=True))
    length = sum(steps) // array.itemsize + 1
    memory = as_strided(_ascending(array, array.strides), (length,), (array.itemsize,))
    return _repeat, (memory, array.shape, array.strides, array.flags.writeable)


def _ascending(array: np.ndarray, strides: tuple[int, ...]) -> np.ndarray:
    """Reverse the axes that have a negative stride."""
    return array[tuple(slice(None, None, -1 if stride < 0 else 1) for stride in strides)]


def _repeat(
    memory: np.ndarray, shape: tuple[int, ...], strides: tuple[int, ...], writeable: bool
) -> np.ndarray:
    from numpy.lib.stride_tricks import as_strided

    view = as_strided(memory, shape, [abs(stride) for stride in strides], writeable=writeable)
    return _ascending(view, strides)


def _view(array: np.ndarray, kind: Any) -> np.ndarray:
    return array.view(kind)


def _reduce_subclass(array: np.ndarray) -> tuple[Any, ...]:
    """Reduce an instance of a subclass with its attributes. NumPy itself would lose them."""
    import numpy as np

    attributes = {
        name: value for name, value in getattr(array, "__dict__", {}).items() if _is_picklable(value)
    }
    if isinstance(array, np.memmap):  # the receiver gets an array in memory, without the file
        attributes = {}
    data = np.ndarray.view(array, np.ndarray)  # the subclass may have its own method `view`
    return _view, (data, type(array)), attributes or None, None, None, _set_attributes


def _is_picklable(value: Any) -> bool:
    with collecting(), contextlib.suppress(Exception):
        cloudpickle.Pickler(io.BytesIO(), 5, buffer_callback=lambda buffer: None).dump(value)
        return True
    return False


def _set_attributes(value: Any, attributes: dict[str, Any]) -> None:
    value.__dict__.update(attributes)


def _reduce_column(column: Any) -> tuple[Any, ...]:
    """Reduce a column of an astropy table."""
    import numpy as np

    options = {name: getattr(column, name) for name in ("name", "unit", "format", "description", "meta")}
    data = column
    if isinstance(column, np.ma.MaskedArray):
        data = column.data
        options |= {
            "mask": None if column.mask is np.ma.nomask else column.mask,
            "fill_value": column.fill_value,
        }
    arguments = type(column), np.ndarray.view(data, np.ndarray), options
    # An index refers to its columns, so it is restored after them.
    return _column, arguments, {"indices": column.indices}, None, None, _set_attributes


def _column(kind: Any, data: np.ndarray, options: dict[str, Any]) -> Any:
    return kind(data, **options, copy=False)


def _reduce_masked(array: Any) -> Any:
    if array.dtype.hasobject:
        return array.__reduce_ex__(5)
    import numpy as np

    mask = None if array.mask is np.ma.nomask else array.mask
    return _masked, (type(array), array.data.view(np.ndarray), mask, array.fill_value)


def _masked(kind: Any, data: np.ndarray, mask: np.ndarray | None, fill_value: Any) -> Any:
    array = data.view(kind)
    if mask is not None:
        array._mask = mask
    array.fill_value = fill_value
    return array


def _reduce_with_gradient(tensor: Any) -> Any:
    """Reduce a tensor or parameter of PyTorch with its `grad`, which PyTorch's own pickle methods leave out."""
    is_tensor = type(tensor).__name__ == "Tensor"
    reduced = _reduce_tensor(tensor) if is_tensor else tensor.__reduce_ex__(5)
    if not tensor.is_leaf or tensor.grad is None:
        return reduced
    return _with_gradient, (*reduced[:2], tensor.grad)


def _with_gradient(make: Any, arguments: tuple[Any, ...], gradient: Any) -> Any:
    tensor = make(*arguments)
    tensor.grad = gradient
    return tensor


def _reduce_tensor(tensor: Any) -> Any:
    import torch

    plain = (
        tensor.device.type == "cpu"
        and tensor.layout is torch.strided
        and tensor.is_leaf
        and not (tensor.__dict__ or tensor.is_quantized or tensor.is_conj() or tensor.is_neg())
    )
    if not plain:
        return tensor.__reduce_ex__(5)
    values = tensor.detach()
    if tensor.dtype is torch.bfloat16:  # NumPy does not have it
        return _tensor, (values.view(torch.int16).numpy(), True, tensor.requires_grad)
    try:
        return _tensor, (values.numpy(), False, tensor.requires_grad)
    except TypeError:  # NumPy does not have this type either
        return tensor.__reduce_ex__(5)


def _tensor(array: np.ndarray, is_bfloat16: bool, requires_grad: bool) -> Any:
    import torch

    tensor = torch.from_numpy(array)
    if is_bfloat16:
        tensor = tensor.view(torch.bfloat16)
    return tensor.requires_grad_(requires_grad)


def _reduce_jax(array: Any) -> Any:
    import numpy as np

    if array.weak_type or not array.is_fully_addressable:
        return array.__reduce_ex__(5)
    return _jax, (np.asarray(array),)


def _jax(array: np.ndarray) -> Any:
    import jax

    return jax.device_put(array)


def _reduce_arrow(data: Any) -> Any:
    """Reduce a table, batch or array of Arrow. A slice refers to all of its parent's memory."""
    if data.get_total_buffer_size() <= max(2 * data.nbytes, SMALL_BYTES):
        return data.__reduce_ex__(5)
    import pyarrow

    kind = type(data)
    if kind is pyarrow.Table:
        table = data
    elif kind is pyarrow.RecordBatch:
        table = pyarrow.Table.from_batches([data])
    else:
        table = pyarrow.table([data], ["values"])
    out = pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(out, table.schema) as writer:  # writes only the rows of the slice
        writer.write_table(table)
    return _arrow, (out.getvalue(), kind.__name__)


def _arrow(packed: Any, kind: str) -> Any:
    import pyarrow

    table = pyarrow.ipc.open_stream(packed).read_all()
    if kind == "Table":
        return table
    if kind == "RecordBatch":
        return table.combine_chunks().to_batches()[0]
    column = table.column(0)
    return column if kind == "ChunkedArray" else column.combine_chunks()


def _reduce_polars(frame: Any) -> Any:
    """Reduce a large Polars data frame or series to an Arrow table with the same memory. Polars would copy the data."""
    if frame.estimated_size() > SMALL_BYTES:
        with contextlib.suppress(Exception):  # pyarrow is missing, or has no such type
            import polars

            columns = frame if isinstance(frame, polars.DataFrame) else frame.to_frame()
            table = columns.to_arrow(compat_level=polars.CompatLevel.newest())
            if _polars(table, False).schema == columns.schema:
                return _polars, (table, columns is not frame)
    return frame.__reduce_ex__(5)


def _polars(table: Any, is_series: bool) -> Any:
    import polars

    frame: Any = polars.from_arrow(table, rechunk=False)
    return frame.to_series() if is_series else frame


def _reduce_annotated(data: Any) -> Any:
    """Reduce an AnnData object. A slice of it refers to its parent."""
    # The copy itself is pickled, because its parts have only weak references to it.
    return (_itself, (data.copy(),)) if data.is_view else data.__reduce_ex__(5)


def _itself(value: Any) -> Any:
    return value


def _reduce_molecule(molecule: Any) -> Any:
    """Reduce a molecule of RDKit. By default, RDKit omits the properties and rounds the coordinates."""
    from rdkit.Chem import PropertyPickleOptions

    kind, _packed, *attributes = molecule.__reduce__()
    options = int(PropertyPickleOptions.AllProps) | int(PropertyPickleOptions.CoordsAsDouble)
    return kind, (molecule.ToBinary(options),), *attributes


def reduce_struct(cls: Any) -> tuple[Any, ...]:
    """Return a function and its arguments that create a class like `cls`, which is a `msgspec.Struct`."""
    import msgspec

    options = {name: getattr(cls.__struct_config__, name) for name in _STRUCT_OPTIONS}
    fields = [
        (
            field.name,
            cls.__annotations__[field.name],
            {
                "name": None if field.encode_name == field.name else field.encode_name,
                **{
                    name: value
                    for name in ("default", "default_factory")
                    if (value := getattr(field, name)) is not msgspec.NODEFAULT
                },
            },
        )
        for field in msgspec.structs.fields(cls)
        if field.name in cls.__annotations__
    ]
    options["kw_only"] = any(name not in cls.__match_args__ for name, _type, _options in fields)
    return _struct, (cls.__name__, fields, cls.__bases__, cls.__module__, options)


_STRUCT_OPTIONS = (
    *("frozen", "eq", "order", "array_like", "gc", "repr_omit_defaults", "omit_defaults", "tag", "tag_field"),
    *("forbid_unknown_fields", "weakref", "dict", "cache_hash"),
)


def _struct(
    name: str, fields: list[Any], bases: tuple[type, ...], module: str, options: dict[str, Any]
) -> Any:
    import msgspec

    made = [(field, kind, msgspec.field(**settings)) for field, kind, settings in fields]
    return msgspec.defstruct(name, made, bases=bases, module=module, **options)


def reduce_compiled_class(cls: Any) -> tuple[Any, ...]:
    """Return a function and its arguments that create a class like `cls`, which `numba.experimental.jitclass` made."""
    return _compiled_class, (cls.__bases__[0], tuple(cls.class_type.struct.items()))


def _compiled_class(cls: Any, fields: tuple[tuple[str, Any], ...]) -> Any:
    from numba.experimental import jitclass

    return jitclass(fields)(cls)


def _reduce_instance_type(kind: Any) -> Any:
    """Reduce the type of a field that contains instances of another compiled class."""
    from numba.core.typing.asnumbatype import as_numba_type

    owner = next(cls for cls, of_instances in as_numba_type.lookup.items() if of_instances is kind)
    return _instance_type, (owner,)


def _instance_type(cls: Any) -> Any:
    return cls.class_type.instance_type


def reduce_generated(cls: Any) -> Any:
    """Reduce a class that a library has generated from other objects. Return None for all other classes."""
    if cls.__module__ == "_ctypes":
        import _ctypes

        # The metaclasses of these classes have no public name.
        kinds = (_ctypes.Structure, _ctypes.Union, _ctypes.Array, _ctypes._Pointer, _ctypes.CFuncPtr)
        return next(((type, (kind,)) for kind in kinds if type(kind) is cls), None)
    if type(cls).__module__ == "_ctypes":
        import ctypes

        if issubclass(cls, ctypes.Array) and cls is cls._type_ * cls._length_:
            return operator.mul, (cls._type_, cls._length_)
        if issubclass(cls, ctypes._Pointer) and cls is ctypes.POINTER(cls._type_):
            return ctypes.POINTER, (cls._type_,)
    elif cls.__module__ == "pint" and hasattr(cls, "_REGISTRY"):
        return getattr, (cls._REGISTRY, cls.__name__)
    return None


# A unit registry of pint cannot be pickled. In its own process, it stays the same object. Other processes use their
# application registry in its place, as pint does for quantities, and add the units that the user has defined.

_received_units: dict[str, set[str]] = {}
"""The definitions that this process has added for each registry of another process."""

_defined_units: WeakKeyDictionary[Any, tuple[tuple[Any, ...], frozenset[Any]]] = WeakKeyDictionary()
"""The entries of each registry when it was last pickled, and which of them the user has defined."""


def _reduce_units(registry: Any) -> tuple[Any, ...]:
    if type(registry).__name__ == "ApplicationRegistry":
        registry = registry.get()
    entries = *registry._units.maps[-1].values(), *registry._prefixes.values()
    earlier, definitions = _defined_units.get(registry, ((), frozenset()))
    if entries != earlier:
        definitions = frozenset(getattr(entry, "raw", None) for entry in entries) - _units_of_pint()
        _defined_units[registry] = entries, definitions
    identity = cloudpickle.cloudpickle._get_or_create_tracker_id(registry)
    return _units, (identity, definitions, registry.formatter.default_format)


@functools.cache
def _units_of_pint() -> frozenset[str | None]:
    """Return the definitions in pint's own files. Units with a prefix, such as "kilometre", have None."""
    import pint

    folder = Path(pint.__file__).parent
    files = [folder / name for name in ("default_en.txt", "constants_en.txt")]
    lines = [line for file in files for line in file.read_text(encoding="utf-8").splitlines()]
    return frozenset([None, *(line.partition("#")[0].strip() for line in lines)])


def _units(identity: str, definitions: frozenset[str], number_format: str) -> Any:
    import pint

    registry = cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(identity)
    if registry is not None and identity not in _received_units:
        return registry
    registry = pint.application_registry.get()
    registry.formatter.default_format = number_format
    cloudpickle.cloudpickle._lookup_class_or_track(identity, registry)
    defined = _received_units.setdefault(identity, set())
    for definition in definitions - defined:
        registry.define(definition)
    defined |= definitions
    return registry


def _reduce_measured(value: Any) -> tuple[Any, ...]:
    """Reduce a quantity, unit or measurement of pint with its registry."""
    _restore, (_kind, *arguments) = value.__reduce__()
    return _measured, (value._REGISTRY, type(value).__name__, *arguments)


def _measured(registry: Any, kind: str, *arguments: Any) -> Any:
    for argument in arguments:
        if type(argument).__name__ == "UnitsContainer":
            for name in argument:
                registry.parse_units(name)  # this adds units such as "kilometre" to the registry
    return getattr(registry, kind)(*arguments)


def _reduce_drawing(model: Any) -> Any:
    """Reduce a model of Bokeh, such as a figure, with everything that it refers to."""
    from bokeh.core.serialization import Serializer

    return _drawing, (Serializer().serialize(model),)


def _drawing(serialized: Any) -> Any:
    from bokeh.core.serialization import Deserializer

    return Deserializer().deserialize(serialized)


def _reduce_hdf5(item: Any) -> Any:
    """Reduce a file, group or dataset of h5py that is open for reading. The receiver opens the file again."""
    file = item.file
    if file.mode != "r" or not os.path.isfile(file.filename):
        return item.__reduce_ex__(5)  # raises an error
    return _open_hdf5, (os.path.abspath(file.filename), None if type(item) is type(file) else item.name)


def _open_hdf5(path: str, name: str | None) -> Any:
    import h5py

    file = h5py.File(path, "r")
    return file if name is None else file[name]


def _reduce_connection(connection: Any) -> Any:
    """Reduce a connection to an SQLite file. The receiver connects to the same file."""
    paths = {name: path for _number, name, path in connection.execute("PRAGMA database_list")}
    if set(paths) - {"temp"} != {"main"} or not paths["main"]:
        return connection.__reduce_ex__(5)  # raises an error
    return _connection, (Path(paths["main"]).as_uri(), connection.isolation_level, connection.row_factory)


def _connection(address: str, isolation_level: str | None, row_factory: Any) -> Any:
    import sqlite3

    connection = sqlite3.connect(f"{address}?mode=rw", uri=True, isolation_level=isolation_level)  # type: ignore[arg-type]
    connection.row_factory = row_factory
    return connection


def _reduce_engine(engine: Any) -> Any:
    """Reduce an engine of SQLAlchemy to its address. The receiver connects to the same database."""
    if engine.url.get_backend_name() == "sqlite" and engine.url.database in (None, "", ":memory:"):
        return engine.__reduce_ex__(
            5
        )  # raises an error, because the database is in the memory of this process
    return _engine, (engine.url, engine.echo)


def _engine(address: Any, echo: Any) -> Any:
    from sqlalchemy import create_engine

    return create_engine(address, echo=echo)


def _reduce_widget(widget: Any) -> Any:
    """Reduce a widget of ipywidgets to the values that its page shows. The receiver creates a new, working widget."""
    return _widget, (type(widget), {name: getattr(widget, name) for name in widget.keys if name[0] != "_"})


def _widget(kind: Any, values: dict[str, Any]) -> Any:
    return kind(**values)


_BASES = (
    ("bokeh.model", "Model", _reduce_drawing),
    ("ipywidgets.widgets.widget", "Widget", _reduce_widget),
)
_REDUCERS: dict[tuple[str, str], Reducer] = {
    ("sqlalchemy.engine.base", "Engine"): _reduce_engine,
    ("sqlalchemy.sql.schema", "Table"): reduce_table,
    ("sqlite3", "Connection"): _reduce_connection,
    ("torch", "Tensor"): _reduce_with_gradient,
    ("torch.nn.parameter", "Parameter"): _reduce_with_gradient,
    ("pyarrow.lib", "Table"): _reduce_arrow,
    ("pyarrow.lib", "RecordBatch"): _reduce_arrow,
    ("pyarrow.lib", "ChunkedArray"): _reduce_arrow,
    ("anndata._core.anndata", "AnnData"): _reduce_annotated,
    ("h5py._hl.files", "File"): _reduce_hdf5,
    ("h5py._hl.group", "Group"): _reduce_hdf5,
    ("h5py._hl.dataset", "Dataset"): _reduce_hdf5,
    ("astropy.table.column", "Column"): _reduce_column,
    ("astropy.table.column", "MaskedColumn"): _reduce_column,
    ("jaxlib._jax", "ArrayImpl"): _reduce_jax,
    ("numba.core.types.misc", "ClassInstanceType"): _reduce_instance_type,
    ("pint", "Measurement"): _reduce_measured,
    ("pint", "Quantity"): _reduce_measured,
    ("pint", "Unit"): _reduce_measured,
    ("pint.registry", "ApplicationRegistry"): _reduce_units,
    ("pint.registry", "LazyRegistry"): _reduce_units,
    ("pint.registry", "UnitRegistry"): _reduce_units,
    ("polars.dataframe.frame", "DataFrame"): _reduce_polars,
    ("polars.series.series", "Series"): _reduce_polars,
    ("rdkit.Chem.rdchem", "Mol"): _reduce_molecule,
    ("rdkit.Chem.rdchem", "RWMol"): _reduce_molecule,
}

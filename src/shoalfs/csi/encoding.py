"""Encodes the messages of `csi/messages.py` as protocol buffers.

The library does the encoding. It is given a description of each message that is made from the annotations, so there is
no generated code. All whole numbers are described as int64, which reads int32 and enumerations, too.
"""

import threading
from typing import Any, Final, get_args, get_origin, get_type_hints

import msgspec
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from shoalfs.csi.messages import Message

_Field: Final = descriptor_pb2.FieldDescriptorProto
_SCALARS: Final = {str: _Field.TYPE_STRING, int: _Field.TYPE_INT64, bool: _Field.TYPE_BOOL}

_pool: Final = descriptor_pool.DescriptorPool()
_classes: Final[dict[type[Message], Any]] = {}
_describing: Final = threading.RLock()


def encode(message: Message) -> bytes:
    encoded: bytes = _class_of(type(message))(**msgspec.to_builtins(message)).SerializeToString(deterministic=True)
    return encoded


def decode[M: Message](data: bytes, kind: type[M]) -> M:
    """Decode a message. Raises ValueError."""
    try:
        return msgspec.convert(_values(_class_of(kind).FromString(data)), kind)
    except DecodeError as error:
        raise ValueError(str(error)) from error


def _values(parsed: Any) -> dict[str, object]:
    values: dict[str, object] = {}
    for field, value in parsed.ListFields():
        if field.message_type is None:
            values[field.name] = list(value) if field.is_repeated else value
        elif field.message_type.GetOptions().map_entry:
            values[field.name] = dict(value)
        else:
            values[field.name] = [_values(item) for item in value] if field.is_repeated else _values(value)
    return values


def _class_of(kind: type[Message]) -> Any:
    """The library's class for ``kind``."""
    with _describing:
        if kind not in _classes:
            file = descriptor_pb2.FileDescriptorProto(name=kind.__name__, syntax="proto3")
            file.message_type.add(name=kind.__name__)
            for name, annotation in get_type_hints(kind, include_extras=True).items():
                _describe(file, name, *get_args(annotation))
            _pool.Add(file)
            _classes[kind] = message_factory.GetMessageClass(_pool.FindMessageTypeByName(kind.__name__))
        return _classes[kind]


def _describe(file: descriptor_pb2.FileDescriptorProto, name: str, kind: Any, number: int) -> None:
    """Add a field to the one message of ``file``."""
    message = file.message_type[0]
    label = _Field.LABEL_REPEATED if get_origin(kind) in (tuple, dict) else _Field.LABEL_OPTIONAL
    field = message.field.add(name=name, number=number, label=label)
    item = next(iter(get_args(kind)), kind)
    if get_origin(kind) is dict:
        entry = message.nested_type.add(name=f"{name.title().replace('_', '')}Entry")
        entry.options.map_entry = True
        entry.field.add(name="key", number=1, label=_Field.LABEL_OPTIONAL, type=_Field.TYPE_STRING)
        entry.field.add(name="value", number=2, label=_Field.LABEL_OPTIONAL, type=_Field.TYPE_STRING)
        field.type, field.type_name = _Field.TYPE_MESSAGE, f".{message.name}.{entry.name}"
    elif item in _SCALARS:
        field.type = _SCALARS[item]
    else:
        _class_of(item)
        field.type, field.type_name = _Field.TYPE_MESSAGE, f".{item.__name__}"
        if item.__name__ not in file.dependency:
            file.dependency.append(item.__name__)

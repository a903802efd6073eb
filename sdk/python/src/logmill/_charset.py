"""Decodes the body of an HTTP response like the other SDKs, which follow the Encoding Standard of
the WHATWG. The broker masks secrets in the encodings of that standard, so no other codec is used.
"""

import codecs
import re

from .json import DecodeError

_CHARSET = re.compile(r'[;,]\s*charset\s*=\s*"?([^";,\s]*)', re.IGNORECASE)
_BYTE_ORDER_MARKS = {b"\xef\xbb\xbf": "utf-8", b"\xff\xfe": "utf-16le", b"\xfe\xff": "utf-16be"}
# The labels of the standard that Python does not know.
_ALIASES = {"windows-31j": "cp932", "windows-874": "cp874", "x-gbk": "gbk", "x-sjis": "cp932"}
# The codecs that the standard replaces with a superset, since that is what servers send.
_SUPERSETS = {
    "ascii": "cp1252",
    "big5": "big5hkscs",
    "euc_kr": "cp949",
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "iso8859-1": "cp1252",
    "iso8859-9": "cp1254",
    "iso8859-11": "cp874",
    "shift_jis": "cp932",
    "tis-620": "cp874",
}
# The codecs of the standard that extend ASCII.
_STANDARD = re.compile(
    r"iso8859-\d+|cp(125\d|866|874|932|949)|koi8-[ru]|mac-roman"
    r"|big5hkscs|euc_jp|gb18030|iso2022_jp"
)
# The characters of windows-1252. Python's codec rejects five bytes, which Latin-1 allows.
_WINDOWS_1252 = "".join(
    bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(256)
)


def decode_body(body: bytes, content_type: str) -> str:
    """Decodes a body from the encoding that its byte order mark or else its content type names. The
    default is UTF-8. Raises `DecodeError` if the body is not valid in that encoding.
    """
    declared = _CHARSET.search(content_type)
    label = declared[1] if declared else "utf-8"
    for mark, marked in _BYTE_ORDER_MARKS.items():
        if body.startswith(mark):
            label, body = marked, body[len(mark) :]
            break

    codec = _find_codec(label.lower())
    try:
        if codec == "cp1252":
            return body.decode("latin-1").translate(_WINDOWS_1252)
        return body.decode(codec)
    except UnicodeDecodeError:
        raise DecodeError(f"the body is not {'UTF-8' if codec == 'utf-8' else label}") from None


def _find_codec(label: str) -> str:
    """Returns the name of Python's codec for a charset, which is UTF-8 for an unknown one."""
    if label in ("utf-16", "utf-16le", "utf-16be"):
        return "utf-16-be" if label.endswith("be") else "utf-16-le"
    try:
        codec = codecs.lookup(_ALIASES.get(label, label)).name
    except (LookupError, ValueError):
        return "utf-8"
    codec = _SUPERSETS.get(codec, codec)
    return codec if _STANDARD.fullmatch(codec) else "utf-8"

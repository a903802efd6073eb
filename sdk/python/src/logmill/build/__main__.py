"""The command line of the builder, whose working directory is the root of the user's package.

The interpreter with the dependencies takes long to build, so it is cached in `LOGMILL_BASE_DIR` if
that is set.
"""

import argparse
import os
import sys
import tempfile
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

from . import BuildError


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m logmill.build", description="Build a module into a WebAssembly component."
    )
    parser.add_argument("entry", help="the module's file, such as app.py or app.py:Ledger")
    parser.add_argument("--out", type=Path, required=True, help="where to write the component")
    parser.add_argument("--inputs", type=Path, help="where to list the files that it depends on")
    arguments = parser.parse_args()
    sys.dont_write_bytecode = True
    try:
        _build(arguments.entry, arguments.out.absolute(), arguments.inputs)
    except (BuildError, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def _build(entry: str, out: Path, inputs_file: Path | None) -> None:
    root = Path.cwd()
    # `python -m` searches the working directory first, where a file could shadow the builder's.
    sys.path[:] = [path for path in sys.path if Path(path).absolute() != root]
    if not find_spec("componentize_py") or not find_spec("packaging"):
        raise BuildError(
            'the build tools are missing; add "logmill-module[build]" to the dependency group '
            "`dev` in pyproject.toml"
        )
    from ._component import build_component
    from ._patch import COMPONENTIZE_PY
    from ._stage import prepare

    if (installed := version("componentize-py")) != COMPONENTIZE_PY:
        raise BuildError(
            f"componentize-py {installed} is not supported; "
            f"run: pip install componentize-py=={COMPONENTIZE_PY}"
        )
    with tempfile.TemporaryDirectory(prefix="logmill-build-") as directory:
        stage = prepare(root, entry, Path(directory).resolve())
        bases = root / (os.environ.get("LOGMILL_BASE_DIR") or directory)
        out.write_bytes(build_component(stage, bases))
    sys.stderr.write(stage.note)
    if inputs_file:
        lines = "".join(f"{path}\n" for path in sorted(stage.inputs))
        (root / inputs_file).write_text(lines, encoding="utf-8")


if __name__ == "__main__":
    sys.exit(main())

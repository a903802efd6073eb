"""Builds a module into a WebAssembly component: `python -m logmill.build`.

The builder copies the project's dependencies, without native extensions, to a temporary directory.
It imports the module against that copy, which finds its class and most mistakes within a second.
Then it adds the project's own files, and has componentize-py run `logmill._guest.main`.
"""


class BuildError(Exception):
    """A problem that the module's author can fix. The text says how."""

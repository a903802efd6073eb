"""The part of the SDK that only runs inside a component.

componentize-py imports `main` while it builds the component, and takes a snapshot of the memory
afterward. Each instance starts from that snapshot, and has no file system.
"""

"""The process on a worker that runs calls, and reports what they use. Begin with `_runner`."""

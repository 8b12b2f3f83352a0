//! The resource name that marks jobs with *datasets*, the large inputs that commands only read. A job lists its
//! datasets in the `PARAMS` of `shell.run`, which `docs/protocol/files.md` describes.

/// The named resource that a job with a dataset requires. It keeps the job away from workers that would ignore the
/// dataset.
pub const NEED: &str = "mutirao-datasets";

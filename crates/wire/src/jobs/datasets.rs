//! *Datasets* are large inputs that commands only read. They are members of the `PARAMS` of `shell.run`, which
//! `docs/protocol/files.md` describes.

/// The named resource that a job with a dataset requires. It keeps the job away from workers that would ignore the
/// dataset.
pub const NEED: &str = "mutirao-datasets";

//! *Datasets* are large inputs that commands only read. They are members of the `PARAMS` of `shell.run`, which
//! `docs/protocol/files.md` describes.

use crate::Json;

/// The name that a job with a dataset needs. It keeps the job from workers that would ignore the dataset.
pub const NEED: &str = "mutirao-datasets";

/// The member that lists the inputs which are datasets, escaped as in a listing.
pub const SENT: &str = "datasets";

/// The member that has the version of each dataset that stays in place, by its absolute path.
pub const IN_PLACE: &str = "datasets_in_place";

/// False only if the parameters have neither. It is much quicker than parsing them.
pub fn may_be_in(params: &Json) -> bool {
    params.as_str().contains("\"datasets")
}

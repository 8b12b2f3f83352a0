//! Message fields for labs with several users: the names of batches that collide, and who has cancelled a job. The
//! `conventions` crate decides which stored batch a user means by a name.

use crate::declaration::declare::{Flat, declare};
use crate::{BatchName, Body, JobOptions, JobRef};

declare! {
    /// The submitter's name for a batch in a job's `AFTER`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BatchAlias {
        /// `BATCH`: the name under which the batch is stored.
        pub batch: BatchName = "BATCH",
        /// `NAME` under which the job finds the batch's outputs.
        pub name: BatchName = "NAME",
    }

    /// An optional field of `CANCEL` that says who sent it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct CancelledBy {
        /// `BY`: the user who cancels the job.
        pub user: String = "BY" as crate::declaration::codecs::IdString,
    }

    /// A `CANCEL` request.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Cancellation {
        /// The job.
        pub job: JobRef = "" as Flat,
        /// The sender. The node replaces it with the name in the client's token, unless a master forwards the request.
        pub by: Option<CancelledBy> = "" as Flat,
    }
}

impl Body {
    /// A `CANCEL` that names no sender.
    pub fn cancel(job: JobRef) -> Body {
        Body::Cancel(Box::new(Cancellation { job, by: None }))
    }
}

impl JobOptions {
    /// The owner of the job's batch.
    #[doc(hidden)]
    pub fn owner_of_batch(&self) -> Option<&str> {
        self.batch_owner.as_deref().or(self.owner.as_deref())
    }
}

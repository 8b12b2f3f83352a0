//! Messages about a batch as a whole: the BATCH task, which lists and edits its jobs, and the record of which jobs are
//! missing from it.
//!
//! Masters learn that jobs may be missing from two kinds of shared values (gossiped key-value pairs). An *open mark*
//! says that a client has not finished submitting the batch. A *part* says that a given master has jobs of the batch.
//!
//! Missing jobs are recorded in shared values and in the job log, not in a file of their own. Other masters must know
//! of them while one is away, the count of expired jobs must be stored before the jobs go, and backups and encryption
//! at rest cover both places.

pub use mutirao_primitives::fingerprint::digest;

use super::batch_control::{CONTROL_PREFIX, ControlChange};
use super::job_options::NameField;
use crate::declaration::codecs::IdString;
use crate::declaration::declare::{FieldValue, Flat, MessageText, MoreFlag, PagedList, Sparse, codec, declare};
use crate::declaration::schema::Schema;
use crate::{BatchName, JobId, JobOptions, JobStatus, Json, OPEN_PREFIX, ServiceName, SetName, quote};

/// The key prefix of the shared values `mutirao.part:BATCH:MASTER`, each of which holds a [`Part`].
pub const PART_PREFIX: &str = "mutirao.part:";

/// The maximum length of each list in [`Gaps`]: unfinished submitters, and other masters.
pub const MAX_MARKS: usize = 32;

declare! {
    /// The jobs and results that a master knows to be missing from its part of a batch.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Gaps {
        /// `EXPIRED`: the number of jobs that have finished and are no longer kept.
        pub expired: u64 = "EXPIRED" as Sparse,
        /// `EXPIRED_OK`: the number of expired jobs that were OK.
        pub expired_ok: u64 = "EXPIRED_OK" as Sparse,
        /// `SALVAGED`: jobs may have been lost in a damaged job log. They count as one job in `EXPIRED`.
        pub is_salvaged: bool = "SALVAGED" as Sparse,
        /// `CUT`: the number of jobs that are OK, but whose printed output was truncated or whose files were not all
        /// delivered.
        pub cut: u64 = "CUT" as Sparse,
        /// `LOST`: the number of successful jobs whose outputs are no longer in the file store.
        pub lost: u64 = "LOST" as Sparse,
        /// `MIXED`: the batch has results computed from two versions of its dependencies.
        pub is_mixed: bool = "MIXED" as Sparse,
        /// `OPEN`: the clients that have not submitted all their jobs.
        pub open: Vec<OpenMark> = "OPEN" as Sparse,
        /// `ELSEWHERE`: the other masters that have accepted jobs of the batch.
        pub elsewhere: Vec<Part> = "ELSEWHERE" as Sparse,
    }

    /// Marks a batch as incomplete because a client has not submitted all its jobs. Stored as the shared value
    /// `mutirao.open:BATCH:RUN`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct OpenMark {
        /// `RUN`: identifies the client's submission. The master copies it from the end of the shared value's key.
        pub run: String = "RUN" as Sparse,
        /// `JOBS`: the number of jobs that the client intended to submit, if known.
        pub jobs: Option<u64> = "JOBS",
        /// `STOPPED`: the client has exited, so waiting will not help.
        pub is_stopped: bool = "STOPPED" as Sparse,
        /// `OWNER` of the batch. The master of a lab fills it in.
        pub owner: Option<String> = "OWNER" as IdString,
    }

    /// The part of a batch that one master has accepted.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Part {
        /// `MASTER`: the first eight characters of the master's id.
        pub master: String = "MASTER" as IdString,
        /// `COPIED`: all jobs of the batch that this master accepted are replicated, and none has expired.
        pub is_copied: bool = "COPIED" as Sparse,
        /// `EMPTY`: all jobs of the batch that this master accepted have expired.
        pub is_empty: bool = "EMPTY" as Sparse,
        /// `OWNERS` of the batch, according to this master's jobs.
        pub owners: Vec<String> = "OWNERS" as Sparse,
    }

    /// `BATCH` without `ACTION`: lists the jobs of a batch.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BatchQuery {
        /// `NAME` of the batch.
        pub name: BatchName = "NAME",
        /// `AFTER`: the last `JOB_ID` of the previous page.
        pub after: Option<JobId> = "AFTER",
        /// `KEY_PREFIX`: only jobs whose `KEY` begins with this.
        pub key_prefix: Option<String> = "KEY_PREFIX" as IdString,
        /// `SIZE`: return the batch's size in `BYTES` instead of listing its jobs.
        pub wants_size: bool = "SIZE" as Sparse,
        /// `CHECK`: check for lost outputs, and return `LOST` instead of listing the jobs.
        pub wants_check: bool = "CHECK" as Sparse,
        /// `DISPLACED`: also list the jobs that an update removed from the batch but kept, so that they can be
        /// restored.
        pub with_displaced: bool = "DISPLACED" as Sparse,
        /// `UNSAVED`: only the jobs with `UNSAVED` or `MAYBE_UNSAVED`.
        pub only_unsaved: bool = "UNSAVED" as Sparse,
    }

    /// The information that a client needs to decide whether an update keeps a job in its batch.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BatchJob {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `STATUS`.
        pub status: JobStatus = "STATUS",
        /// `IDENTITY` that the job was submitted with.
        pub identity: Option<ServiceName> = "IDENTITY" as NameField,
        /// `N`: the job's position among the batch's inputs, from its `ROW`.
        pub position: Option<u64> = "N",
        /// `OUTDATED`: the job has started, and the outputs that it received may differ from its dependencies' current
        /// ones.
        pub is_outdated: bool = "OUTDATED" as Sparse,
        /// `UNDECIDED`: `OUTDATED` may change once the job's dependencies have finished.
        pub is_undecided: bool = "UNDECIDED" as Sparse,
        /// `CHANGED`: a dependency's output file whose change made the job `OUTDATED`. Only a few jobs per page have
        /// this field.
        pub changed: Option<String> = "CHANGED" as MessageText<200>,
        /// `LOST`: the job is `OUTDATED` because its own outputs are no longer stored.
        pub is_lost: bool = "LOST" as Sparse,
        /// `SCHEDULE`: the job's scheduling options, if they can be changed.
        pub schedule: Option<super::schedule::SchedulingInfo> = "SCHEDULE",
        /// `LAB_ONLY`: the job is unfinished, and no neighbour may get it.
        pub lab_only: bool = "LAB_ONLY" as Sparse,
        /// `DISPLACED`: an update removed the job from the batch, and a later update may restore it.
        pub is_displaced: bool = "DISPLACED" as Sparse,
        /// `UNSAVED`: the job has written files, and no client has reported that it has saved them all.
        pub has_unsaved: bool = "UNSAVED" as Sparse,
        /// `MAYBE_UNSAVED`: the same, but only the list of the job's outputs tells whether it has written any.
        pub may_have_unsaved: bool = "MAYBE_UNSAVED" as Sparse,
        /// `UNREAD`: the job has succeeded, and no client has got its result.
        pub is_unread: bool = "UNREAD" as Sparse,
    }

    /// A job's new position among the inputs of its batch.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NewPosition {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `N`: the new position, for the job's `ROW`.
        pub position: u64 = "N",
    }

    /// The fields of `EDIT` that make an update reversible.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct UndoOptions {
        /// `DISPLACE`: instead of deleting the jobs in `REMOVE`, keep those with stored outputs, so that they can be
        /// restored.
        pub displaces: bool = "DISPLACE" as Sparse,
        /// `RESTORE`: jobs removed earlier with `DISPLACE`, to put back into the batch.
        pub restore: Vec<JobId> = "RESTORE" as Sparse,
        /// `DISCARD`: delete all jobs that were removed from the batch with `DISPLACE`.
        pub discards: bool = "DISCARD" as Sparse,
    }

    /// The answer to `BATCH`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct BatchAnswer {
        /// `BYTES`: the size of the batch's jobs, results and files. Only for `SIZE`.
        pub bytes: Option<u64> = "BYTES",
        /// `LOST`: the number of jobs on this master, in a batch or not, whose outputs are lost. Only for `CHECK`.
        pub lost: Option<u64> = "LOST",
        /// `REMOVED`: how many jobs the request has removed.
        pub removed: u64 = "REMOVED" as Sparse,
        /// `NOT_RAISED`: the number of running jobs whose limits could not be raised.
        pub not_raised: u64 = "NOT_RAISED" as Sparse,
        /// `UNCHANGED`: the number of jobs whose priority and time limit `SET` cannot change.
        pub unchanged: u64 = "UNCHANGED" as Sparse,
        /// `DISPLACED`: confirms that the list includes the removed but restorable jobs that the query asked for.
        pub with_displaced: bool = "DISPLACED" as Sparse,
        /// File sets for the event loop to process before it answers. If `bytes` is set, it adds their sizes to it;
        /// otherwise it deletes them. Never sent.
        pub sets: Vec<SetName> = "" as LocalOnly,
        /// `JOBS`, in the order in which they were accepted.
        pub jobs: Vec<BatchJob> = "JOBS" as PagedList,
        /// `MORE`: another page follows, or `REMOVE` or `SET` must be sent again.
        pub more: bool = "MORE" as MoreFlag,
    }
}

declare! {
    /// `BATCH` with `ACTION`: changes a batch. Every action is idempotent.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum BatchChange by "ACTION" of "EDIT, CLOSE, REMOVE or SET" {
        /// Removes, reorders or reschedules jobs of the batch.
        Edit {
            /// `NAME` of the batch.
            name: BatchName = "NAME",
            /// `REMOVE`: the jobs to stop and delete.
            remove: Vec<JobId> = "REMOVE" as Sparse,
            /// `MOVE`: these jobs get a new position.
            moves: Vec<NewPosition> = "MOVE" as Sparse,
            /// `FORGET_EXPIRED`: the jobs that have expired no longer count as missing.
            forgets_expired: bool = "FORGET_EXPIRED" as Sparse,
            /// Whether to keep removed jobs, and whether to restore or delete those kept earlier.
            undo: UndoOptions = "" as Flat,
            /// `RESCHEDULE`: new scheduling options for some jobs.
            reschedule: Option<super::schedule::Reschedule> = "RESCHEDULE",
        } = "EDIT",
        /// Marks the batch as complete with its current jobs.
        Close {
            /// `NAME` of the batch.
            name: BatchName = "NAME",
        } = "CLOSE",
        /// Removes the batch with its jobs and their files.
        Remove {
            /// `NAME` of the batch.
            name: BatchName = "NAME",
        } = "REMOVE",
        /// Pauses, resumes or throttles the batch, or changes the priority or time limit of its jobs.
        Set {
            /// `NAME` of the batch.
            name: BatchName = "NAME",
            /// What to change.
            change: ControlChange = "" as Flat,
        } = "SET",
    }
}

codec! {
    /// A codec for a field that is used only inside the node and never sent.
    LocalOnly for Vec<SetName> {
        schema(Schema::Flat(&[]))
        read(_, _) { Ok(Vec::new()) }
        write(_, _, object) { object }
    }
}

impl BatchQuery {
    /// A query for the first page of the batch's jobs, without filters.
    pub fn first_page(name: &BatchName) -> BatchQuery {
        BatchQuery {
            name: name.clone(),
            after: None,
            key_prefix: None,
            wants_size: false,
            wants_check: false,
            with_displaced: false,
            only_unsaved: false,
        }
    }
}

impl BatchChange {
    /// The name of the affected batch.
    pub fn name(&self) -> &BatchName {
        let (BatchChange::Edit { name, .. }
        | BatchChange::Close { name }
        | BatchChange::Remove { name }
        | BatchChange::Set { name, .. }) = self;
        name
    }
}

impl Gaps {
    /// Records the `OpenMark` or `Part` that a shared value holds. The caller must have checked with [`marked_batch`]
    /// that `key` belongs to this batch.
    pub fn add_mark(&mut self, key: &str, value: &[u8]) {
        let json = str::from_utf8(value).unwrap_or_default();
        if key.starts_with(OPEN_PREFIX) {
            let run = key.splitn(3, ':').nth(2).unwrap_or_default().to_owned();
            self.open.push(OpenMark { run, ..OpenMark::read_json(json).unwrap_or_default() });
        } else {
            self.elsewhere.extend(Part::read_json(json));
        }
    }

    /// Whether a running client may still add jobs.
    pub fn is_growing(&self) -> bool {
        self.open.iter().any(|mark| !mark.is_stopped)
    }

    /// Whether results have expired, are lost, or stem from two versions of the dependencies. Only `--update` can fix
    /// that.
    pub fn needs_update(&self) -> bool {
        self.expired > 0 || self.lost > 0 || self.is_mixed
    }

    /// One message for each reason why the batch is incomplete, with advice for the user. Truncated outputs (`cut`) are
    /// not reported.
    pub fn describe(&self, batch: &str) -> Vec<String> {
        let or_close = format!("or mark the batch complete with `mutirao batch close {batch}`");
        let mut lines = Vec::new();
        if let Some(mark) = self.open.iter().min_by_key(|mark| mark.is_stopped) {
            let count = mark.jobs.map(|count| format!("{count} ")).unwrap_or_default();
            lines.push(match mark.is_stopped {
                true => format!(
                    "batch `{batch}` is missing jobs: its command stopped before it had submitted all its \
                     {count}inputs; repeat that command to resume, run it with --update, {or_close}"
                ),
                false => format!(
                    "batch `{batch}` is still being submitted; if its command was interrupted, repeat it to resume, \
                     run it with --update, {or_close}"
                ),
            });
        }
        if self.is_salvaged {
            lines.push(format!(
                "batch `{batch}` may be missing jobs, because part of the master's job log was lost; repeat the \
                 batch's command with --update, {or_close}"
            ));
        }
        let expired = self.expired.saturating_sub(self.is_salvaged.into());
        if expired > 0 {
            lines.push(format!(
                "the results of {expired} jobs of batch `{batch}` have expired ({} succeeded); repeat the batch's \
                 command with --update, {or_close}",
                self.expired_ok
            ));
        }
        if self.lost > 0 {
            lines.push(format!(
                "the master has lost the outputs of {} jobs of batch `{batch}`; to recompute them, repeat the batch's \
                 command with --update",
                self.lost
            ));
        }
        // While an update is running, a mix of old and new results is expected.
        if self.is_mixed && !self.is_growing() {
            lines.push(format!(
                "batch `{batch}` mixes results from two versions of its dependencies; repeat its command with \
                 --update, {or_close}"
            ));
        }
        for part in &self.elsewhere {
            lines.push(format!(
                "batch `{batch}` is missing the jobs stored on master {}; if that master will not return, mark the \
                 batch complete with `mutirao batch close {batch}`",
                quote(&part.master, 16)
            ));
        }
        lines
    }
}

impl crate::BatchView {
    /// Says so if the batch's results are consistent with each other, but not with the current outputs of its
    /// dependencies.
    #[doc(hidden)]
    pub fn why_outdated(&self) -> Option<String> {
        let is_outdated = self.is_outdated == Some(true) && !self.gaps.is_mixed && !self.gaps.is_growing();
        is_outdated.then(|| describe_outdated(&format!("batch `{}`", self.name)))
    }
}

/// The message for a job or batch whose results predate a change to its dependencies.
#[doc(hidden)]
pub fn describe_outdated(subject: &str) -> String {
    format!(
        "{subject} is outdated, because an earlier step has changed since it ran; run the steps again in order, with \
         --update"
    )
}

impl OpenMark {
    /// Encodes the mark as the content of its shared value.
    pub fn to_value(&self) -> Vec<u8> {
        self.json_bytes()
    }
}

impl Part {
    /// Encodes the part as the content of its shared value.
    pub fn to_value(&self) -> Vec<u8> {
        self.json_bytes()
    }
}

/// Extracts the batch name from the shared-value key of an [`OpenMark`], a [`Part`] or a batch's settings.
pub fn marked_batch(key: &str) -> Option<BatchName> {
    let rest = [OPEN_PREFIX, PART_PREFIX, CONTROL_PREFIX].into_iter().find_map(|prefix| key.strip_prefix(prefix))?;
    BatchName::new(rest.split(':').next()?)
}

impl JobOptions {
    /// The job's position among the inputs of its batch: the `N` of `ROW`.
    #[doc(hidden)]
    pub fn position(&self) -> Option<u64> {
        self.row.as_ref()?.member("N")?.as_str().parse().ok()
    }

    /// Sets the `N` of `ROW`, and keeps its `INPUTS`.
    #[doc(hidden)]
    pub fn set_position(&mut self, position: u64) {
        let inputs = self.row.as_ref().and_then(|row| row.member("INPUTS"));
        let inputs = inputs.map(|inputs| format!(",\"INPUTS\":{inputs}")).unwrap_or_default();
        self.row = Some(Json::trusted(format!("{{\"N\":{position}{inputs}}}")));
    }
}

/// Sorts jobs by position. The order is left unchanged unless every job has a distinct position.
pub fn sort_by_position<T>(jobs: &mut [T], position: impl Fn(&T) -> Option<u64>) {
    if std::collections::BTreeSet::from_iter(jobs.iter().filter_map(&position)).len() == jobs.len() {
        jobs.sort_by_cached_key(position);
    }
}

//! A batch as a whole: what it lacks, and the task BATCH, which lists and changes its jobs.

use uuid::Uuid;

use super::job_options::Label;
use crate::declaration::codecs::Id;
use crate::declaration::declare::{Flat, More, Page, Sentence, Sparse, Value, codec, declare};
use crate::declaration::schema::Schema;
use crate::{BatchName, JobId, JobOptions, JobStatus, Json, OPEN_PREFIX, ServiceName, SetName, quote};

/// The field in the answer to `HELLO` with which a master says that it knows BATCH, `IDENTITY` and `AFTER_ANY`.
pub const MARK: &str = "BATCH_RECORDS";

/// The [`JobOptions::newer_option`] for what needs such a master.
pub const OPTIONS: &str = "--update or --after-any";

/// The shared value `mutirao.part:BATCH:MASTER` is a [`Part`].
pub const PART_PREFIX: &str = "mutirao.part:";

/// The most submitters, and the most parts, that [`Gaps`] names.
pub const MAX_MARKS: usize = 32;

declare! {
    /// What a master knows to be missing from its jobs of a batch.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct Gaps {
        /// `EXPIRED`: how many of its jobs have ended and are no longer kept.
        pub expired: u64 = "EXPIRED" as Sparse,
        /// `EXPIRED_OK`: how many of these were OK.
        pub expired_ok: u64 = "EXPIRED_OK" as Sparse,
        /// `CUT`: how many jobs are OK, but have lost printed output or left files behind.
        pub cut: u64 = "CUT" as Sparse,
        /// `LOST`: how many jobs are OK, but their outputs are no longer in the store of files.
        pub lost: u64 = "LOST" as Sparse,
        /// `MIXED`: it has results from two versions of its predecessors.
        pub is_mixed: bool = "MIXED" as Sparse,
        /// `OPEN`: the clients that have not submitted all their jobs.
        pub open: Vec<OpenMark> = "OPEN" as Sparse,
        /// `ELSEWHERE`: the other masters that have accepted jobs of it.
        pub elsewhere: Vec<Part> = "ELSEWHERE" as Sparse,
    }

    /// A client that has not submitted all its jobs. It is the shared value `mutirao.open:BATCH:RUN`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct OpenMark {
        /// `RUN`: the end of the key. The master fills it in.
        pub run: String = "RUN" as Sparse,
        /// `JOBS`: how many it has meant to submit, if it knows that.
        pub jobs: Option<u64> = "JOBS",
        /// `STOPPED`: it has ended, so waiting does not help.
        pub is_stopped: bool = "STOPPED" as Sparse,
        /// `OWNER` of the batch. The master of a lab fills it in.
        pub owner: Option<String> = "OWNER" as Id,
    }

    /// A master that has accepted jobs of a batch.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct Part {
        /// `MASTER`: the first eight characters of its id.
        pub master: String = "MASTER" as Id,
        /// `COPIED`: all these jobs have two copies, and none has expired.
        pub is_copied: bool = "COPIED" as Sparse,
        /// `EMPTY`: all of them have expired.
        pub is_empty: bool = "EMPTY" as Sparse,
        /// `OWNERS` of the batch, according to these jobs.
        pub owners: Vec<String> = "OWNERS" as Sparse,
    }

    /// `BATCH` without `ACTION`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BatchQuery {
        /// `NAME` of the batch.
        pub name: BatchName = "NAME",
        /// `AFTER`: the last `JOB_ID` of the previous page.
        pub after: Option<JobId> = "AFTER",
        /// `KEY_PREFIX`: only jobs whose `KEY` begins with this.
        pub key_prefix: Option<String> = "KEY_PREFIX" as Id,
        /// `SIZE`: give `BYTES` instead of the jobs.
        pub wants_size: bool = "SIZE" as Sparse,
        /// `CHECK`: look for lost outputs, and give `LOST` instead of the jobs.
        pub wants_check: bool = "CHECK" as Sparse,
        /// `DISPLACED`: also list the results that updates have displaced.
        pub with_displaced: bool = "DISPLACED" as Sparse,
    }

    /// What a client must know of a job to decide whether it stays in its batch.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BatchJob {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `STATUS`.
        pub status: JobStatus = "STATUS",
        /// `IDENTITY`, as it was submitted.
        pub identity: Option<ServiceName> = "IDENTITY" as Label,
        /// `N` of its `ROW`.
        pub place: Option<u64> = "N",
        /// `OUTDATED`: it has started, and its predecessors are not known to have the outputs that it got.
        pub is_outdated: bool = "OUTDATED" as Sparse,
        /// `UNDECIDED`: `OUTDATED` may change when its predecessors have ended.
        pub is_undecided: bool = "UNDECIDED" as Sparse,
        /// `CHANGED`: a file of its predecessors that has made it `OUTDATED`. Only a few jobs of a page have it.
        pub changed: Option<String> = "CHANGED" as Sentence<200>,
        /// `LOST`: it is `OUTDATED` because its own outputs are no longer stored.
        pub is_lost: bool = "LOST" as Sparse,
        /// `SCHEDULE`, if that can be changed.
        pub schedule: Option<super::schedule::Scheduled> = "SCHEDULE",
        /// `DISPLACED`: an update has taken it out of the batch, and another may restore it.
        pub is_displaced: bool = "DISPLACED" as Sparse,
    }

    /// The new place of a job among the inputs.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NewPlace {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `N` of its `ROW`.
        pub place: u64 = "N",
    }

    /// The fields of `EDIT` that make an update reversible.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Undo {
        /// `DISPLACE`: the jobs in `REMOVE` whose outputs are stored stay available as displaced results.
        pub displaces: bool = "DISPLACE" as Sparse,
        /// `RESTORE`: these displaced results return to the batch.
        pub restore: Vec<JobId> = "RESTORE" as Sparse,
        /// `DISCARD`: all displaced results of the batch are deleted.
        pub discards: bool = "DISCARD" as Sparse,
    }

    /// The answer to `BATCH`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct BatchAnswer {
        /// `BYTES`: the size of its jobs, results and files. Only for `SIZE`.
        pub bytes: Option<u64> = "BYTES",
        /// `LOST`: how many jobs of this master, in any batch or none, have lost their outputs. Only for `CHECK`.
        pub lost: Option<u64> = "LOST",
        /// `REMOVED`: how many jobs the request has removed.
        pub removed: u64 = "REMOVED" as Sparse,
        /// `NOT_RAISED`: how many running jobs cannot get their higher limits now.
        pub not_raised: u64 = "NOT_RAISED" as Sparse,
        /// `DISPLACED`: the query has asked for displaced results, and this master supports them.
        pub with_displaced: bool = "DISPLACED" as Sparse,
        /// The sets of files that the event loop must first add to `BYTES`, or else delete.
        pub sets: Vec<SetName> = "" as Unsent,
        /// `JOBS`, in the order of their acceptance.
        pub jobs: Vec<BatchJob> = "JOBS" as Page,
        /// `MORE`: another page follows, or `REMOVE` must be sent again.
        pub more: bool = "MORE" as More,
    }
}

declare! {
    /// `BATCH` with `ACTION`. Each can be repeated without harm.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum BatchChange by "ACTION" of "EDIT, CLOSE or REMOVE" {
        /// Takes jobs out of the batch, and moves others.
        Edit {
            /// `NAME` of the batch.
            name: BatchName = "NAME",
            /// `REMOVE`: these jobs are stopped and forgotten.
            remove: Vec<JobId> = "REMOVE" as Sparse,
            /// `MOVE`: these jobs get another place.
            moves: Vec<NewPlace> = "MOVE" as Sparse,
            /// `FORGET_EXPIRED`: the jobs that have expired no longer count as missing.
            forgets_expired: bool = "FORGET_EXPIRED" as Sparse,
            /// What happens to displaced results. Earlier releases ignore it.
            undo: Undo = "" as Flat,
            /// `RESCHEDULE`: these jobs get other scheduling options.
            reschedule: Option<super::schedule::Reschedule> = "RESCHEDULE",
        } = "EDIT",
        /// Declares the batch complete with the jobs that it has.
        Close {
            /// `NAME` of the batch.
            name: BatchName = "NAME",
        } = "CLOSE",
        /// Removes the batch with its jobs and their files.
        Remove {
            /// `NAME` of the batch.
            name: BatchName = "NAME",
        } = "REMOVE",
    }
}

codec! {
    /// A field that never leaves its node.
    Unsent for Vec<SetName> {
        schema(Schema::Flat(&[]))
        read(_, _) { Ok(Vec::new()) }
        write(_, _, object) { object }
    }
}

impl BatchQuery {
    /// Asks for the first page of all jobs.
    pub fn of(name: &BatchName) -> BatchQuery {
        BatchQuery {
            name: name.clone(),
            after: None,
            key_prefix: None,
            wants_size: false,
            wants_check: false,
            with_displaced: false,
        }
    }
}

impl BatchChange {
    /// The batch that changes.
    pub fn name(&self) -> &BatchName {
        let (BatchChange::Edit { name, .. } | BatchChange::Close { name } | BatchChange::Remove { name }) = self;
        name
    }
}

impl Gaps {
    /// Adds the shared value with this key, of which [`marked_batch`] has named the batch.
    #[doc(hidden)]
    pub fn add_mark(&mut self, key: &str, value: &[u8]) {
        let json = str::from_utf8(value).unwrap_or_default();
        if key.starts_with(OPEN_PREFIX) {
            let run = key.splitn(3, ':').nth(2).unwrap_or_default().to_owned();
            self.open.push(OpenMark { run, ..OpenMark::read_json(json).unwrap_or_default() });
        } else {
            self.elsewhere.extend(Part::read_json(json));
        }
    }

    /// Whether a client may still add jobs without anybody's help.
    #[doc(hidden)]
    pub fn is_growing(&self) -> bool {
        self.open.iter().any(|mark| !mark.is_stopped)
    }

    /// Whether results have expired, are lost or are mixed. Waiting does not mend that.
    #[doc(hidden)]
    pub fn needs_update(&self) -> bool {
        self.expired > 0 || self.lost > 0 || self.is_mixed
    }

    /// A sentence for each kind of jobs that the batch lacks, with what the user can do. `cut` is not among them.
    #[doc(hidden)]
    pub fn describe(&self, batch: &str) -> Vec<String> {
        let or_close = format!("or declare it complete with `node batch close {batch}`");
        let mut lines = Vec::new();
        if let Some(mark) = self.open.iter().min_by_key(|mark| mark.is_stopped) {
            let count = mark.jobs.map(|count| format!("{count} ")).unwrap_or_default();
            lines.push(match mark.is_stopped {
                true => format!(
                    "batch `{batch}` lacks jobs: its command stopped before it had submitted all its {count}inputs; \
                     continue that command, run it with --update, {or_close}"
                ),
                false => format!(
                    "batch `{batch}` is still being submitted; if that was interrupted, continue its command, run it \
                     with --update, {or_close}"
                ),
            });
        }
        if self.expired > 0 {
            lines.push(format!(
                "the results of {} jobs of batch `{batch}` have expired ({} were OK); run its command with --update, {or_close}",
                self.expired, self.expired_ok
            ));
        }
        if self.lost > 0 {
            lines.push(format!(
                "the master has lost the outputs of {} jobs of batch `{batch}`; run its command with --update",
                self.lost
            ));
        }
        // An update has old and new results until its end.
        if self.is_mixed && !self.is_growing() {
            lines.push(format!(
                "batch `{batch}` mixes results from two versions of its predecessors; run its command with --update, \
                 {or_close}"
            ));
        }
        for part in &self.elsewhere {
            lines.push(format!(
                "batch `{batch}` lacks its jobs at master {}; if that master is lost for good: node batch close {batch}",
                quote(&part.master, 16)
            ));
        }
        lines
    }
}

impl crate::BatchView {
    /// A warning if its results fit together, but not to what its predecessors have now.
    #[doc(hidden)]
    pub fn warning(&self) -> Option<String> {
        (self.is_outdated == Some(true) && !self.gaps.is_mixed && !self.gaps.is_growing()).then(|| {
            format!(
                "warning: batch `{}` is outdated, because an earlier step has changed since it ran; run the steps \
                 again with --update",
                self.name
            )
        })
    }
}

impl OpenMark {
    /// The content of its shared value.
    #[doc(hidden)]
    pub fn to_value(&self) -> Vec<u8> {
        json_of(self)
    }
}

impl Part {
    /// The content of its shared value.
    #[doc(hidden)]
    pub fn to_value(&self) -> Vec<u8> {
        json_of(self)
    }
}

fn json_of(value: &impl Value) -> Vec<u8> {
    let mut json = Vec::new();
    value.write_json(&mut json);
    json
}

/// The batch of a shared value that is an [`OpenMark`] or a [`Part`].
pub fn marked_batch(key: &str) -> Option<BatchName> {
    let rest = key.strip_prefix(OPEN_PREFIX).or_else(|| key.strip_prefix(PART_PREFIX))?;
    BatchName::new(rest.split(':').next()?)
}

/// A number that depends on these texts and their order. It detects changes, and is no defence against forgery.
pub fn digest<T: AsRef<[u8]>>(texts: impl IntoIterator<Item = T>) -> u64 {
    let all = texts.into_iter().fold(Uuid::NAMESPACE_URL, |before, text| Uuid::new_v5(&before, text.as_ref()));
    let (high, low) = all.as_u64_pair();
    high ^ low
}

impl JobOptions {
    /// The `N` of `ROW`.
    #[doc(hidden)]
    pub fn place(&self) -> Option<u64> {
        self.row.as_ref()?.member("N")?.as_str().parse().ok()
    }

    /// Sets the `N` of `ROW`, and keeps its `INPUTS`.
    #[doc(hidden)]
    pub fn set_place(&mut self, place: u64) {
        let inputs = self.row.as_ref().and_then(|row| row.member("INPUTS"));
        let inputs = inputs.map(|inputs| format!(",\"INPUTS\":{inputs}")).unwrap_or_default();
        self.row = Some(Json::trusted(format!("{{\"N\":{place}{inputs}}}")));
    }
}

/// Sorts jobs by their places. If these do not tell all of them apart, the order stays.
pub fn sort_by_place<T>(jobs: &mut [T], place: impl Fn(&T) -> Option<u64>) {
    if std::collections::BTreeSet::from_iter(jobs.iter().filter_map(&place)).len() == jobs.len() {
        jobs.sort_by_cached_key(place);
    }
}

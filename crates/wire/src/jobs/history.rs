//! The task HISTORY: a search for ended jobs and past events on all masters.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::declaration::codecs::{AtMost, Id, Within};
use crate::declaration::declare::{Sparse, Value, codec, declare, words};
use crate::declaration::parts::string;
use crate::declaration::schema::Schema;
use crate::encode::push_text;
use crate::incident::IncidentKind;
use crate::{Address, EventKind, JobStatus, LoanId, ServerId, ServiceName};

/// The largest `LIMIT` of `HISTORY`.
pub const HISTORY_PAGE: u32 = 1000;

/// An `ABOUT` of `owner:NAME` finds the jobs of this owner, and `owner:NAME:ABOUT` some of them. An older master finds
/// none.
#[doc(hidden)]
pub const ABOUT_OWNER: &str = "owner:";

words! {
    /// The kinds of entries in a history.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum HistoryKind of "job, loan, election, failure or event" {
        /// A job has ended, in whatever way.
        Job = "job",
        /// A step of a loan.
        Loan = "loan",
        /// The group has a new leader.
        Election = "election",
        /// A peer, a worker, the disk or the group has failed.
        Failure = "failure",
        /// Any other event.
        Event = "event",
    }
}

declare! {
    /// `HISTORY`. An entry must match all filters that are given.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct HistoryQuery {
        /// `KIND` of the entries.
        pub kind: Option<HistoryKind> = "KIND",
        /// `ABOUT`: the id of a job, loan, worker or node, its beginning, or the name of a worker or node.
        pub about: Option<String> = "ABOUT" as Id,
        /// `SERVICE` of the jobs, or the service that the events are about.
        pub service: Option<ServiceName> = "SERVICE",
        /// `WORKER`: the id or name of a worker.
        pub worker: Option<String> = "WORKER" as Id,
        /// `STATE`: the status of a job, or the kind of an event.
        pub state: Option<&'static str> = "STATE" as State,
        /// `LIMIT`: the most entries in the answer, 1 to 1000. Default 100, or 1000 with `SINCE`.
        pub limit: Option<u32> = "LIMIT" as Within<1, { HISTORY_PAGE as u64 }>,
        /// `BEFORE`: the `NEXT` of the previous page.
        pub before: Option<HistoryCursor> = "BEFORE",
        /// `LOCAL`: search only the history of the receiver. Default false.
        pub local: bool = "LOCAL" as Sparse,
        /// `SINCE`: only entries of the receiver that are not jobs, are at most an hour old, and have a larger `SEQ`.
        /// If not all fit, the answer has the oldest.
        pub since: Option<u64> = "SINCE",
    }

    /// The answer to `HISTORY`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct HistoryAnswer {
        /// `NEXT`: the `BEFORE` for the next page. Left out on the last page, and with `SINCE`.
        pub next: Option<HistoryCursor> = "NEXT",
        /// `UNREACHED`: the masters whose entries are missing.
        pub unreached: Vec<Unreached> = "UNREACHED" as AtMost<{ usize::MAX }>,
        /// `ENTRIES`, newest first.
        pub entries: Vec<HistoryEntry> = "ENTRIES" as AtMost<{ usize::MAX }>,
    }

    /// An ended job or an event.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct HistoryEntry {
        /// `KIND`.
        pub kind: HistoryKind = "KIND",
        /// `STATE`: the status of the job, or the kind of the event.
        pub state: String = "STATE",
        /// `AGE_MS`: how long ago it happened.
        pub age: Duration = "AGE_MS",
        /// `SEQ`: grows with each entry of one master, also across restarts.
        pub seq: u64 = "SEQ",
        /// `MASTER`: the id of the master that recorded it.
        pub master: ServerId = "MASTER",
        /// `MASTER_NAME`.
        pub master_name: String = "MASTER_NAME",
        /// `ABOUT`: the id of the job, or of the peer or worker that the event is about.
        pub about: Option<String> = "ABOUT",
        /// `LOAN_ID` of a loan.
        pub loan: Option<LoanId> = "LOAN_ID",
        /// `SERVICE` of a job, or the service that the event is about.
        pub service: Option<ServiceName> = "SERVICE",
        /// `METHOD` of a job.
        pub method: Option<ServiceName> = "METHOD",
        /// `WORKER_UUID`: the worker that ended the job, or that the event is about.
        pub worker: Option<ServerId> = "WORKER_UUID",
        /// `WORKER_NAME`.
        pub worker_name: Option<String> = "WORKER_NAME",
        /// `DETAIL`: one sentence on what happened.
        pub detail: String = "DETAIL",
    }

    /// A master whose history could not be searched.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Unreached {
        /// `NAME`, or its id or address if the name is not known.
        pub name: String = "NAME",
        /// `ADDRESS`.
        pub address: Address = "ADDRESS",
        /// `REASON`, in one sentence.
        pub reason: String = "REASON",
    }
}

impl HistoryQuery {
    /// The possible values of `STATE`, as an error names them.
    #[doc(hidden)]
    pub const STATES: &str = "the status of a job, such as NOK, or the kind of an event, such as PEER_TIMEOUT";

    /// The value for `STATE` from a word in any letter case.
    #[doc(hidden)]
    pub fn state_of(text: &str) -> Option<&'static str> {
        STATES.iter().map(|(word, _)| *word).find(|word| word.eq_ignore_ascii_case(text))
    }
}

const STATES: &[(&str, &str)] = &{
    let mut words = [("", ""); JobStatus::ALL.len() + EventKind::ALL.len() + IncidentKind::ALL.len()];
    let mut at = 0;
    while at < words.len() {
        words[at] = match at.checked_sub(JobStatus::ALL.len()) {
            None => (JobStatus::ALL[at].as_str(), "The status of a job."),
            Some(at) if at < EventKind::ALL.len() => (EventKind::ALL[at].as_str(), EventKind::ALL[at].about()),
            Some(at) => (IncidentKind::ALL[at - EventKind::ALL.len()].as_str(), "An event about an app."),
        };
        at += 1;
    }
    words
};

codec! {
    /// One of [`STATES`].
    State for Option<&'static str> {
        schema(Schema::Optional(&Schema::Words(STATES)))
        read(parts, key) { parts.maybe(key, HistoryQuery::STATES, |text| HistoryQuery::state_of(&text)) }
        write(word, key, object) { object.maybe(key, *word) }
    }
}

/// Where a search continues. It has a position for each master, because their clocks differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
// The keys are checksums of ids, which keeps the text short enough for a URL.
pub struct HistoryCursor(BTreeMap<u32, u64>);

impl HistoryCursor {
    /// The entries of this master that are still to come have a smaller `SEQ` than this.
    #[doc(hidden)]
    pub fn get(&self, master: &ServerId) -> Option<u64> {
        self.0.get(&crc32fast::hash(master.as_str().as_bytes())).copied()
    }

    #[doc(hidden)]
    pub fn set(&mut self, master: &ServerId, seq: u64) {
        self.0.insert(crc32fast::hash(master.as_str().as_bytes()), seq);
    }
}

impl Value for HistoryCursor {
    const FORM: &'static str = "the NEXT of the previous page";
    const SCHEMA: Schema = Schema::Text("^([0-9a-f]{1,8}-[0-9a-f]{1,16}_){0,512}$", "3fa9c1d2-2a_");

    fn read_json(json: &str) -> Option<HistoryCursor> {
        let position = |text: &str| {
            let (master, seq) = text.strip_suffix('_')?.split_once('-')?;
            Some((u32::from_str_radix(master, 16).ok()?, u64::from_str_radix(seq, 16).ok()?))
        };
        let positions: BTreeMap<_, _> = string(json)?.split_inclusive('_').map(position).collect::<Option<_>>()?;
        (positions.len() <= 512).then_some(HistoryCursor(positions))
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        push_text(out, &self.0.iter().map(|(master, seq)| format!("{master:x}-{seq:x}_")).collect::<String>());
    }
}

macro_rules! sized {
    ($($type:ty),+) => {$(
        impl $type {
            /// Its bytes in a line, with a comma.
            #[doc(hidden)]
            pub fn size(&self) -> usize {
                let mut json = Vec::with_capacity(512);
                self.write_json(&mut json);
                json.len() + 1
            }
        }
    )+};
}
sized!(HistoryAnswer, HistoryEntry, Unreached);

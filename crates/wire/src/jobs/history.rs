//! The HISTORY task, which searches all masters for finished jobs and past events.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::declaration::codecs::{AtMost, IdString, InRange};
use crate::declaration::declare::{FieldValue, Sparse, codec, declare, sized, words};
use crate::declaration::parts::string;
use crate::declaration::schema::Schema;
use crate::encode::push_text;
use crate::facts::{Facts, InFacts, PageWithFacts};
use crate::{Address, EventKind, JobStatus, LoanId, ServerId, ServiceName};

/// The largest `LIMIT` of `HISTORY`.
pub const HISTORY_PAGE: u32 = 1000;

/// The `ABOUT` prefix for filtering by owner: `owner:NAME` finds that user's jobs, and `owner:NAME:ABOUT` narrows them
/// further.
pub const ABOUT_OWNER: &str = "owner:";

words! {
    /// The kinds of entries in a history.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum HistoryKind of "job, loan, election, failure or event" {
        /// A job finished, with any outcome.
        Job = "job",
        /// An event in the life of a loan.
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
        /// `ABOUT`: the id or id prefix of a job, loan, worker or node, or the name of a worker or node.
        pub about: Option<String> = "ABOUT" as IdString,
        /// `SERVICE` of the jobs, or the service that the events are about.
        pub service: Option<ServiceName> = "SERVICE",
        /// `WORKER`: the id or name of a worker.
        pub worker: Option<String> = "WORKER" as IdString,
        /// `STATE`: the status of a job, or the kind of an event.
        pub state: Option<&'static str> = "STATE" as StateFilter,
        /// `LIMIT`: the maximum number of entries in the answer, 1 to 1000. Default 100, or 1000 with `SINCE`.
        pub limit: Option<u32> = "LIMIT" as InRange<1, { HISTORY_PAGE as u64 }>,
        /// `BEFORE`: the `NEXT` of the previous page.
        pub before: Option<HistoryCursor> = "BEFORE",
        /// `LOCAL`: search only the history of the receiver. Default false.
        pub local: bool = "LOCAL" as Sparse,
        /// `SINCE`: return only the receiver's own non-job entries from the last hour with a `SEQ` above this. If they
        /// do not all fit, the oldest are returned.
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
        pub entries: Vec<HistoryEntry> = "ENTRIES" as PageWithFacts,
    }

    /// A finished job or an event.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct HistoryEntry {
        /// `KIND`.
        pub kind: HistoryKind = "KIND",
        /// `STATE`: the status of the job, or the kind of the event.
        pub state: String = "STATE",
        /// `AGE_MS`: the time since the job ended or the event happened.
        pub age: Duration = "AGE_MS",
        /// `SEQ`: increases with each entry on the same master, even across restarts.
        pub seq: u64 = "SEQ",
        /// `MASTER`: the id of the master that recorded the entry.
        pub master: ServerId = "MASTER",
        /// `MASTER_NAME`: the name of the master that recorded the entry.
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
        /// `DETAIL`: a one-sentence description.
        pub detail: String = "DETAIL",
        /// The values that `detail` mentions.
        pub facts: Box<Facts> = "" as InFacts,
    }

    /// A master whose history could not be searched.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Unreached {
        /// `NAME` of the master, or its id or address if the name is unknown.
        pub name: String = "NAME",
        /// `ADDRESS`.
        pub address: Address = "ADDRESS",
        /// `REASON` why the master could not be searched.
        pub reason: String = "REASON",
    }
}

impl HistoryQuery {
    /// The expected values of `STATE`, for error messages.
    pub const STATES: &str = "the status of a job, such as NOK, or the kind of an event, such as PEER_TIMEOUT";

    /// Parses a `STATE` value case-insensitively, and returns its canonical spelling.
    pub fn parse_state(text: &str) -> Option<&'static str> {
        STATES.iter().map(|(word, _)| *word).find(|word| word.eq_ignore_ascii_case(text))
    }
}

const STATES: &[(&str, &str)] = &{
    let mut words = [("", ""); JobStatus::ALL.len() + EventKind::ALL.len()];
    let mut at = 0;
    while at < words.len() {
        words[at] = match at.checked_sub(JobStatus::ALL.len()) {
            None => (JobStatus::ALL[at].as_str(), "The status of a job."),
            Some(at) => (EventKind::ALL[at].as_str(), EventKind::ALL[at].about()),
        };
        at += 1;
    }
    words
};

codec! {
    /// One of [`STATES`].
    StateFilter for Option<&'static str> {
        schema(Schema::Optional(&Schema::Words(STATES)))
        read(parts, key) { parts.maybe_text(key, HistoryQuery::STATES, |text| HistoryQuery::parse_state(&text)) }
        write(word, key, object) { object.maybe(key, *word) }
    }
}

/// The pagination cursor of a history search. It holds one position per master, because their clocks differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
// The keys are checksums of ids, which keeps the text short enough for a URL.
pub struct HistoryCursor(BTreeMap<u32, u64>);

impl HistoryCursor {
    /// The exclusive upper bound on the `SEQ` of this master's remaining entries.
    pub fn get(&self, master: &ServerId) -> Option<u64> {
        self.0.get(&crc32fast::hash(master.as_str().as_bytes())).copied()
    }

    pub fn set(&mut self, master: &ServerId, seq: u64) {
        self.0.insert(crc32fast::hash(master.as_str().as_bytes()), seq);
    }
}

impl FieldValue for HistoryCursor {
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

sized!(HistoryAnswer, HistoryEntry, Unreached);

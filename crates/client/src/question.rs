//! Typed queries to a node, each of which expects one kind of answer, and paging through lists.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_wire::accounting::AccountingAnswer;
use mutirao_wire::apps::{AppChanged, AppLines, AppsAnswer};
use mutirao_wire::batch::BatchAnswer;
use mutirao_wire::credit::TotalsAnswer;
use mutirao_wire::doctor::{DiskAnswer, DoctorAnswer};
use mutirao_wire::guests::GuestsAnswer;
use mutirao_wire::shared::{Entry, KeyPage, Published};
use mutirao_wire::{
    Address, AuthAnswer, BatchesAnswer, Body, BroadcastAnswer, CallAnswer, ControlAnswer, ElectAnswer, FailingAnswer,
    HelloAnswer, HistoryAnswer, JobAnswer, JobId, JobsAnswer, JobsQuery, Lease, LeasesAnswer, LoadAnswer, LoansAnswer,
    MembersAnswer, MembersDone, NodesAnswer, QueuesAnswer, RecordsAnswer, RecordsQuery, ServerId, ServiceName,
    SettingsAnswer, WhyAnswer, WorkerView, WorkersAnswer,
};

use super::ask::{AskError, NodeReply, RequestChannel, ask, unexpected};
use super::connection::Connection;

/// The type of answer that a query expects.
pub trait TypedAnswer: Sized {
    /// Extracts the answer from a message. Returns `None` for any other kind of message.
    fn of(body: Body) -> Option<Self>;
}

macro_rules! answers {
    ($($answer:ident: $body:ident),*) => {$(
        impl TypedAnswer for $answer {
            fn of(body: Body) -> Option<$answer> {
                if let Body::$body(answer) = body { Some(*answer) } else { None }
            }
        }
    )*};
}
answers! {
 GuestsAnswer: GuestsAnswer, AccountingAnswer: AccountingAnswer,
    BatchAnswer: BatchAnswer, DiskAnswer: DiskAnswer, FailingAnswer: FailingAnswer, MembersAnswer: MembersAnswer,
    DoctorAnswer: DoctorAnswer, AppsAnswer: AppsAnswer, AppChanged: AppChanged, AppLines: AppLines,
    Published: PublishAnswer, Entry: ReadAnswer, KeyPage: KeysAnswer,
    CallAnswer: CallAnswer, ElectAnswer: ElectAnswer, JobAnswer: JobAnswer, JobsAnswer: JobsAnswer, Lease: LeaseAnswer,
    LeasesAnswer: LeasesAnswer, LoadAnswer: LoadAnswer, LoansAnswer: LoansAnswer, MembersDone: MembersDone, NodesAnswer: NodesAnswer,
    SettingsAnswer: SettingsAnswer, WhyAnswer: WhyAnswer, WorkersAnswer: WorkersAnswer, AuthAnswer: AuthAnswer,
    HelloAnswer: HelloAnswer, RecordsAnswer: RecordsAnswer, BatchesAnswer: BatchesAnswer, QueuesAnswer: QueuesAnswer,
    BroadcastAnswer: BroadcastAnswer, HistoryAnswer: HistoryAnswer, ControlAnswer: ControlAnswer,
    TotalsAnswer: TotalsAnswer
}

/// An answer that is one page of a list.
pub trait PagedAnswer: TypedAnswer {
    /// The cursor with which the next page is requested.
    type Key: Clone + Ord;
    /// The cursor for the next page, which is the key of this page's last entry. `None` if this is the last page.
    fn next(&self) -> Option<Self::Key>;
}

macro_rules! pages {
    ($($answer:ident: $entries:ident by $key:ident: $type:ty),*) => {$(
        impl PagedAnswer for $answer {
            type Key = $type;
            fn next(&self) -> Option<$type> {
                self.$entries.last().filter(|_| self.more).map(|last| last.$key.clone())
            }
        }
    )*};
}
pages! {
    LeasesAnswer: leases by name: String, NodesAnswer: nodes by key: String, WhyAnswer: decisions by seq: u64,
    WorkersAnswer: workers by worker: ServerId, KeyPage: keys by key: String,
    AppsAnswer: services by name: ServiceName, BatchAnswer: jobs by job_id: JobId,
    BatchesAnswer: batches by name: ServiceName, QueuesAnswer: queues by name: ServiceName
}

impl PagedAnswer for AccountingAnswer {
    type Key = String;

    fn next(&self) -> Option<String> {
        self.next.clone()
    }
}

impl PagedAnswer for GuestsAnswer {
    type Key = u64;

    fn next(&self) -> Option<u64> {
        self.more.then_some(self.next)
    }
}

impl PagedAnswer for RecordsAnswer {
    type Key = JobId;

    fn next(&self) -> Option<JobId> {
        self.jobs.last().filter(|_| self.more).map(|last| last.view.job_id.clone())
    }
}

impl PagedAnswer for JobsAnswer {
    type Key = JobId;
    fn next(&self) -> Option<JobId> {
        self.jobs.iter().flatten().next_back().filter(|_| self.more).map(|last| last.job_id.clone())
    }
}

/// A decoded answer, with the raw lines in which it arrived.
pub type WithLines<T> = (Vec<String>, T);

/// The extra time that a group may need to reach consensus: an election, and a majority with slow disks.
pub const CONSENSUS_TIMEOUT: Duration = Duration::from_secs(10);

impl NodeReply {
    /// Returns the raw line and the expected answer. `address` is used in the error if the message is of another kind.
    pub fn read<T: TypedAnswer>(self, address: &Address) -> Result<(String, T), AskError> {
        let answer = T::of(self.message.body).ok_or_else(|| unexpected(address, &self.line))?;
        Ok((self.line, answer))
    }
}

/// Sends a query and decodes the answer, waiting for the channel's timeout plus `extra_time`.
pub fn question<T: TypedAnswer>(
    channel: &mut dyn RequestChannel,
    body: Body,
    extra_time: Duration,
) -> Result<WithLines<T>, AskError> {
    ask(channel, body, extra_time)?.read(channel.address()).map(|(line, answer)| (vec![line], answer))
}

/// Fetches all pages of a list. `body` builds the request for the page after a cursor, and `on_page` is called with
/// each page as it arrives.
pub fn each_page<T: PagedAnswer, E: From<AskError>>(
    channel: &mut dyn RequestChannel,
    extra_time: Duration,
    body: impl Fn(Option<T::Key>) -> Body,
    mut on_page: impl FnMut(&mut dyn RequestChannel, String, T) -> Result<(), E>,
) -> Result<(), E> {
    let mut after = None;
    let mut seen = BTreeSet::new();
    loop {
        let (lines, page) = question::<T>(channel, body(after), extra_time)?;
        after = page.next();
        on_page(channel, lines.concat(), page)?;
        // Stop at a repeated cursor, or a faulty node would make this loop endless.
        if after.clone().is_none_or(|key| !seen.insert(key)) {
            return Ok(());
        }
    }
}

/// Asks for all pages of a list and returns them together.
pub fn all_pages<T: PagedAnswer>(
    channel: &mut dyn RequestChannel,
    extra_time: Duration,
    body: impl Fn(Option<T::Key>) -> Body,
) -> Result<WithLines<Vec<T>>, AskError> {
    let mut lines = Vec::new();
    let mut pages = Vec::new();
    each_page(channel, extra_time, body, |_, line, page| {
        lines.push(line);
        pages.push(page);
        Ok::<(), AskError>(())
    })?;
    Ok((lines, pages))
}

/// Fetches all pages of a list of jobs, starting after `query.after`.
pub fn each_page_of_jobs<E: From<AskError>>(
    channel: &mut dyn RequestChannel,
    query: JobsQuery,
    on_page: impl FnMut(&mut dyn RequestChannel, String, JobsAnswer) -> Result<(), E>,
) -> Result<(), E> {
    let page = |after: Option<JobId>| {
        let after = after.or_else(|| query.after.clone());
        Body::Jobs(Box::new(JobsQuery { list: true, after, ..query.clone() }))
    };
    each_page(channel, Duration::ZERO, page, on_page)
}

/// Requests all pages of the records that match.
pub fn each_page_of_records<E: From<AskError>>(
    channel: &mut dyn RequestChannel,
    query: &RecordsQuery,
    on_page: impl FnMut(&mut dyn RequestChannel, String, RecordsAnswer) -> Result<(), E>,
) -> Result<(), E> {
    let page = |after| Body::Records(Box::new(RecordsQuery { after, ..query.clone() }));
    each_page(channel, Duration::ZERO, page, on_page)
}

/// Requests all pages of the list of workers.
pub fn list_workers(channel: &mut dyn RequestChannel) -> Result<WithLines<Vec<WorkerView>>, AskError> {
    let (lines, pages) = all_pages::<WorkersAnswer>(channel, Duration::ZERO, |after| Body::Workers { after })?;
    Ok((lines, pages.into_iter().flat_map(|page| page.workers).collect()))
}

/// The names of a master's own workers that run commands, each with its resources, which are empty if it has reported
/// none. `None` if the master does not tell.
pub(crate) fn command_workers(master: &Connection) -> Option<Vec<(String, mutirao_wire::needs::WorkerResources)>> {
    let (_, workers) = list_workers(&mut master.duplicate()).ok()?;
    let mut found = Vec::new();
    for worker in workers {
        if worker.owner.is_none() && worker.services.iter().any(|name| name.as_str() == "shell") {
            found.push((worker.name, worker.resources.unwrap_or_default()));
        }
    }
    Some(found)
}

/// Queries a node about its consensus group.
pub fn elect(channel: &mut dyn RequestChannel) -> Result<WithLines<ElectAnswer>, AskError> {
    question(channel, Body::ElectQuestion, Duration::ZERO)
}

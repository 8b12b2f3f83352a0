//! Questions to a node that have one kind of useful answer.

use std::time::Duration;

use mutirao_sorted::SortedSet;
use mutirao_wire::FailingAnswer;
use mutirao_wire::apps::{AppChanged, AppLines, AppsAnswer};
use mutirao_wire::batch::BatchAnswer;
use mutirao_wire::doctor::{DiskAnswer, DoctorAnswer};
use mutirao_wire::guests::GuestsAnswer;
use mutirao_wire::shared::{Entry, KeyPage, Published};
use mutirao_wire::{
    Address, AuthAnswer, BatchesAnswer, Body, BroadcastAnswer, CallAnswer, ControlAnswer, ElectAnswer, HelloAnswer,
    HistoryAnswer, JobAnswer, JobId, JobView, JobsAnswer, JobsQuery, Lease, LeasesAnswer, LoadAnswer, LoansAnswer,
    MembersAnswer, MembersDone, NodesAnswer, QueuesAnswer, RecordsAnswer, ServerId, ServiceName, SettingsAnswer,
    WhyAnswer, WorkerView, WorkersAnswer,
};

use super::ask::{AskError, Conversation, Reply, ask, unexpected};

/// A useful answer.
pub trait Answer: Sized {
    /// Takes the answer out of a message. `None` for any other message.
    fn of(body: Body) -> Option<Self>;
}

macro_rules! answers {
    ($($answer:ident: $body:ident),*) => {$(
        impl Answer for $answer {
            fn of(body: Body) -> Option<$answer> {
                if let Body::$body(answer) = body { Some(*answer) } else { None }
            }
        }
    )*};
}
answers! {
    JobView: RetryAnswer, GuestsAnswer: GuestsAnswer,
    BatchAnswer: BatchAnswer, DiskAnswer: DiskAnswer, FailingAnswer: FailingAnswer, MembersAnswer: MembersAnswer,
    DoctorAnswer: DoctorAnswer, AppsAnswer: FleetAnswer, AppChanged: FleetChanged, AppLines: FleetLines,
    Published: PublishAnswer, Entry: ReadAnswer, KeyPage: KeysAnswer,
    CallAnswer: CallAnswer, ElectAnswer: ElectAnswer, JobAnswer: JobAnswer, JobsAnswer: JobsAnswer, Lease: LeaseAnswer,
    LeasesAnswer: LeasesAnswer, LoadAnswer: LoadAnswer, LoansAnswer: LoansAnswer, MembersDone: MembersDone, NodesAnswer: NodesAnswer,
    SettingsAnswer: SettingsAnswer, WhyAnswer: WhyAnswer, WorkersAnswer: WorkersAnswer, AuthAnswer: AuthAnswer,
    HelloAnswer: HelloAnswer, RecordsAnswer: RecordsAnswer, BatchesAnswer: BatchesAnswer, QueuesAnswer: QueuesAnswer,
    BroadcastAnswer: BroadcastAnswer, HistoryAnswer: HistoryAnswer, ControlAnswer: ControlAnswer
}

/// An answer that is one page of a list.
pub trait Page: Answer {
    /// What the next page is asked for by.
    type Key: Clone + Ord;
    /// The last entry of this page, if there are further pages.
    fn next(&self) -> Option<Self::Key>;
}

macro_rules! pages {
    ($($answer:ident: $entries:ident by $key:ident: $type:ty),*) => {$(
        impl Page for $answer {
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

impl Page for GuestsAnswer {
    type Key = u64;

    fn next(&self) -> Option<u64> {
        self.more.then_some(self.next)
    }
}

impl Page for RecordsAnswer {
    type Key = JobId;

    fn next(&self) -> Option<JobId> {
        self.jobs.last().filter(|_| self.more).map(|last| last.view.job_id.clone())
    }
}

impl Page for JobsAnswer {
    type Key = JobId;
    fn next(&self) -> Option<JobId> {
        self.jobs.iter().flatten().next_back().filter(|_| self.more).map(|last| last.job_id.clone())
    }
}

/// An answer after the line or lines as which it came.
pub type Told<T> = (Vec<String>, T);

/// Time that a group may take to agree, in addition to the patience: an election, and a majority with slow disks.
pub const AGREEMENT: Duration = Duration::from_secs(10);

impl Reply {
    /// The line and the expected answer in it. `address` is the node to name if it is another message.
    pub fn read<T: Answer>(self, address: &Address) -> Result<(String, T), AskError> {
        let answer = T::of(self.message.body).ok_or_else(|| unexpected(address, &self.line))?;
        Ok((self.line, answer))
    }
}

/// Asks a question and waits `more` than the patience for the answer.
pub fn question<T: Answer>(talk: &mut dyn Conversation, body: Body, more: Duration) -> Result<Told<T>, AskError> {
    ask(talk, body, more)?.read(talk.address()).map(|(line, answer)| (vec![line], answer))
}

/// Asks for all pages of a list. `body` asks for the page after an entry, and `take` gets each page as it arrives.
pub fn each_page<T: Page, E: From<AskError>>(
    talk: &mut dyn Conversation,
    more: Duration,
    body: impl Fn(Option<T::Key>) -> Body,
    mut take: impl FnMut(&mut dyn Conversation, String, T) -> Result<(), E>,
) -> Result<(), E> {
    let mut after = None;
    let mut seen = SortedSet::new();
    loop {
        let (lines, page) = question::<T>(talk, body(after), more)?;
        after = page.next();
        take(talk, lines.concat(), page)?;
        // A node that repeats its pages would go on forever.
        if after.clone().is_none_or(|key| !seen.insert(key)) {
            return Ok(());
        }
    }
}

/// Asks for all pages of a list and returns them together.
pub fn all_pages<T: Page>(
    talk: &mut dyn Conversation,
    more: Duration,
    body: impl Fn(Option<T::Key>) -> Body,
) -> Result<Told<Vec<T>>, AskError> {
    let mut lines = Vec::new();
    let mut pages = Vec::new();
    each_page(talk, more, body, |_, line, page| {
        lines.push(line);
        pages.push(page);
        Ok::<(), AskError>(())
    })?;
    Ok((lines, pages))
}

/// Requests all pages of a list of jobs, beginning behind `query.after`.
pub fn each_page_of_jobs<E: From<AskError>>(
    talk: &mut dyn Conversation,
    query: JobsQuery,
    take: impl FnMut(&mut dyn Conversation, String, JobsAnswer) -> Result<(), E>,
) -> Result<(), E> {
    let page = |after: Option<JobId>| {
        let after = after.or_else(|| query.after.clone());
        Body::Jobs(Box::new(JobsQuery { list: true, after, ..query.clone() }))
    };
    each_page(talk, Duration::ZERO, page, take)
}

/// Requests all pages of the list of workers.
pub fn farm(talk: &mut dyn Conversation) -> Result<Told<Vec<WorkerView>>, AskError> {
    let (lines, pages) = all_pages::<WorkersAnswer>(talk, Duration::ZERO, |after| Body::Workers { after })?;
    Ok((lines, pages.into_iter().flat_map(|page| page.workers).collect()))
}

/// Asks a node about its group.
pub fn elect(talk: &mut dyn Conversation) -> Result<Told<ElectAnswer>, AskError> {
    question(talk, Body::ElectQuestion, Duration::ZERO)
}

//! What all masters together have of a batch, and what it lacks.

use std::collections::{BTreeMap, HashMap};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_sorted::Order;
use mutirao_wire::batch::{BatchAnswer, BatchChange, BatchJob, BatchQuery, Gaps, MARK, Part};
use mutirao_wire::{
    Address, BatchName, BatchView, BatchesAnswer, Body, ErrorAnswer, ErrorCode, HelloAnswer, JobCounts, JobStatus,
    NamesQuery, ServerId,
};

use crate::ask::AskError;
use crate::connection::Connection;
use crate::masters::AWAY;
use crate::question::{all_pages, question};

/// How much longer than other requests BATCH may take, because it may work on very many files.
const FOR_FILES: Duration = Duration::from_secs(60);

/// How long a client waits for other masters to hear of its jobs.
const TOLD_WITHIN: Duration = Duration::from_secs(1);

/// The answer of one master to BATCHES.
pub struct Holding {
    pub address: Address,
    id: ServerId,
    /// False for an earlier release, which knows neither BATCH nor what a batch lacks.
    pub has_records: bool,
    pub lines: Vec<String>,
    pub batches: Vec<BatchView>,
}

/// The answers of all masters, beginning with that of the connection. Only [`Census::merged`] suits several batches.
pub struct Census {
    pub(super) talk: Connection,
    /// The full names of other people's batches, which were taken out of the answers.
    pub(super) namesakes: Vec<BatchName>,
    pub answers: Vec<Holding>,
    /// Why the others could not be asked.
    pub away: Vec<AskError>,
}

fn has_jobs(batch: &BatchView) -> bool {
    batch.counts != JobCounts::default()
}

/// Lets a master that has listed these batches check its store of files. One that can do so tells `OUTDATED`.
fn has_lost_outputs(talk: &mut Connection, pages: &[BatchesAnswer]) -> bool {
    let mut batches = pages.iter().flat_map(|page| &page.batches);
    let Some(batch) = batches.find(|batch| batch.is_outdated.is_some() && batch.counts.ok > 0) else { return false };
    let check = Body::Batch(Box::new(BatchQuery { wants_check: true, ..BatchQuery::of(&batch.name) }));
    question::<BatchAnswer>(talk, check, FOR_FILES).is_ok_and(|(_, answer)| answer.lost > Some(0))
}

impl Census {
    /// Waits a moment until the other masters know that this one has jobs of a batch, because it may die at any time.
    pub fn await_part(master: &Connection, name: &BatchName) {
        let until = Instant::now() + TOLD_WITHIN;
        let is_untold = |census: Census| {
            let [own, others @ ..] = &census.answers[..] else { return false };
            let lists = |answer: &Holding, fits: &dyn Fn(&Part) -> bool| {
                answer.batches.iter().any(|batch| batch.gaps.elsewhere.iter().any(fits))
            };
            // Copies of another master's jobs are no part.
            let has_part = own.has_records && own.batches.iter().any(has_jobs) && !lists(own, &|part| part.is_copied);
            has_part
                && others.iter().any(|other| other.has_records && !lists(other, &|part| part.master == own.id.short()))
        };
        while master.masters().are_several()
            && Instant::now() < until
            && Census::take(master, Some(name)).is_ok_and(is_untold)
        {
            sleep(Duration::from_millis(10));
        }
    }

    /// Asks for one batch, or for all. Fails only if no master answers.
    pub fn take(talk: &Connection, name: Option<&BatchName>) -> Result<Census, AskError> {
        let ask = |other: &mut Connection| {
            let (_, hello) = question::<HelloAnswer>(other, Body::Hello, Duration::ZERO)?;
            other.patience = talk.patience;
            let page = |after| Body::Batches(Box::new(NamesQuery { name: name.cloned(), after }));
            let mut told = all_pages::<BatchesAnswer>(other, Duration::ZERO, page)?;
            if has_lost_outputs(other, &told.1) {
                told = all_pages(other, Duration::ZERO, page)?;
            }
            let (lines, pages) = told;
            let batches = pages.into_iter().flat_map(|page| page.batches).collect();
            let has_records = hello.dialects.iter().any(|word| word == MARK);
            Ok(Holding { address: other.address().clone(), id: hello.presence.server_id, has_records, lines, batches })
        };
        let mut census = Census { talk: talk.another(), namesakes: Vec::new(), answers: Vec::new(), away: Vec::new() };
        for (_, outcome) in talk.survey(ask) {
            match outcome {
                // The user may have named a master by another address than the others know.
                Ok(answer) if census.answers.iter().any(|known| known.id == answer.id) => {}
                Ok(answer) => census.answers.push(answer),
                Err(error) => census.away.push(error),
            }
        }
        if census.answers.is_empty() {
            census.away.order_by_key(|error| (error.is_code(&ErrorCode::NotAMaster), !error.retry()));
            return Err(census.away.remove(0));
        }
        census.away.retain(|error| !error.is_code(&ErrorCode::NotAMaster));
        // A master that has not heard of the user's batch yet answers with that of somebody else.
        if let Some(name) = name
            && census.all_views().any(|batch| batch.is_own == Some(true))
        {
            census.drop_namesakes(name);
        }
        Ok(census)
    }

    /// Each batch with what the whole cluster lacks of it, and the masters that have jobs of it. If these are several,
    /// the counts are only those of the first.
    pub fn merged(&self) -> Vec<(BatchView, Vec<&Holding>)> {
        let mut all = BTreeMap::<&BatchName, Vec<_>>::new();
        for answer in &self.answers {
            answer.batches.iter().for_each(|batch| all.entry(&batch.name).or_default().push((answer, batch)));
        }
        all.into_values().filter_map(|views| self.merge(&views)).collect()
    }

    fn merge<'c>(&self, views: &[(&'c Holding, &BatchView)]) -> Option<(BatchView, Vec<&'c Holding>)> {
        let holders = Vec::from_iter(views.iter().filter(|(_, view)| has_jobs(view)));
        let mut whole = holders.first().copied().or(views.first())?.1.clone();
        whole.traffic = Default::default();
        for (_, view) in views {
            whole.age = whole.age.max(view.age);
            whole.remaining = whole.remaining.max(view.remaining);
            whole.traffic = whole.traffic.plus(view.traffic);
            if whole.held.is_none() {
                whole.held.clone_from(&view.held);
                whole.sent_cause = view.sent_cause;
            }
            // A sum would count copies twice.
            whole.gaps.expired = whole.gaps.expired.max(view.gaps.expired);
            whole.gaps.expired_ok = whole.gaps.expired_ok.max(view.gaps.expired_ok);
            whole.gaps.cut = whole.gaps.cut.max(view.gaps.cut);
            whole.gaps.lost = whole.gaps.lost.max(view.gaps.lost);
            whole.is_outdated = whole.is_outdated.max(view.is_outdated);
        }
        // A master with copies may lack their predecessors, and then cannot tell which changes matter.
        let defers = |view: &BatchView| {
            let is_here = |part: &Part| self.answers.iter().any(|answer| answer.id.short() == part.master);
            view.is_outdated != Some(true) && view.gaps.elsewhere.iter().any(|part| part.is_copied && is_here(part))
        };
        whole.gaps.is_mixed = views.iter().any(|(_, view)| view.gaps.is_mixed && !defers(view));
        // The end of a mark reaches the other masters a moment later.
        let marks = holders.iter().filter(|(answer, _)| answer.has_records).map(|(_, view)| &view.gaps.open);
        if let Some(open) = marks.min_by_key(|open| open.len()) {
            whole.gaps.open.clone_from(open);
        }
        let mut absent = self.absent(views.iter().map(|(_, view)| *view));
        // With two masters away, one may have the copies of the other.
        absent.retain(|part| !part.is_copied || holders.is_empty() || self.away.len() > 1);
        whole.gaps.elsewhere = absent;
        let exists = !holders.is_empty() || whole.gaps != Gaps::default();
        exists.then(|| (whole, holders.iter().map(|(answer, _)| *answer).collect()))
    }

    /// The parts whose masters have not answered.
    fn absent<'v>(&self, views: impl Iterator<Item = &'v BatchView>) -> Vec<Part> {
        let mut parts = Vec::from_iter(views.flat_map(|view| view.gaps.elsewhere.iter().cloned()));
        parts.retain(|part| self.answers.iter().all(|answer| answer.id.short() != part.master));
        parts.order_by_key(|part| part.master.clone());
        parts.dedup();
        parts
    }

    /// The masters that have jobs of the batch.
    pub fn holders(&self) -> impl Iterator<Item = &Holding> {
        self.answers.iter().filter(|answer| answer.batches.iter().any(has_jobs))
    }

    /// An error about the batch that the client has found itself.
    pub(super) fn refusal(&self, code: ErrorCode, detail: String) -> AskError {
        AskError::Refused(self.talk.address().clone(), ErrorAnswer::new("BATCH", code, detail))
    }

    /// Fails unless every master that has accepted jobs of the batch is there, and can remove them.
    pub fn check_changeable(&self, name: &BatchName) -> Result<(), AskError> {
        let mut gaps = Gaps::default();
        gaps.elsewhere = self.absent(self.answers.iter().flat_map(|answer| &answer.batches));
        let older = self.holders().find(|answer| !answer.has_records).map(|Holding { address, .. }| {
            format!(
                "batch `{name}` has jobs at {address}, whose earlier release cannot remove them; upgrade that master"
            )
        });
        let why = older.or_else(|| gaps.describe(name.as_str()).pop());
        why.map_or(Ok(()), |why| Err(self.refusal(ErrorCode::WrongState, format!("nothing was changed: {why}"))))
    }

    /// Sends BATCH to one master, which may restart meanwhile.
    pub fn ask(&self, master: &Address, request: &Body) -> Result<BatchAnswer, AskError> {
        let mut talk = self.talk.at(master);
        let until = Instant::now() + AWAY;
        loop {
            match question(&mut talk, request.clone(), FOR_FILES) {
                Err(error) if (error.is_away() || error.is_code(&ErrorCode::Busy)) && Instant::now() < until => {
                    sleep(Duration::from_millis(100))
                }
                outcome => return outcome.map(|(_, answer)| answer),
            }
        }
    }

    /// The jobs of the batch, each with a master at which it has come furthest.
    pub fn jobs(&self, query: &BatchQuery) -> Result<Vec<(&Address, BatchJob)>, AskError> {
        let progress = |job: &BatchJob| {
            (
                job.status == JobStatus::Ok,
                job.status != JobStatus::Delayed,
                job.is_lost,
                !job.is_outdated,
                job.schedule.is_some(),
            )
        };
        let mut jobs = Vec::<(&Address, BatchJob)>::new();
        let mut places = HashMap::new();
        let is_asked = |answer: &&Holding| answer.batches.iter().any(|batch| has_jobs(batch) || query.with_displaced);
        for Holding { address, .. } in self.answers.iter().filter(is_asked) {
            let mut talk = self.talk.at(address);
            let page = |after| Body::Batch(Box::new(BatchQuery { after, ..query.clone() }));
            let (_, pages) = all_pages::<BatchAnswer>(&mut talk, Duration::ZERO, page)?;
            for job in pages.into_iter().flat_map(|page| page.jobs) {
                let place = *places.entry(job.job_id.clone()).or_insert(jobs.len());
                match jobs.get_mut(place) {
                    None => jobs.push((address, job)),
                    Some(known) if progress(&job) > progress(&known.1) => *known = (address, job),
                    Some(_) => {}
                }
            }
        }
        Ok(jobs)
    }

    /// Makes a change at each master that knows the batch.
    pub fn change(&self, change: BatchChange) -> Result<(), AskError> {
        let request = Body::BatchChange(Box::new(change));
        for answer in self.answers.iter().filter(|answer| !answer.batches.is_empty()) {
            while self.ask(&answer.address, &request)?.more {}
        }
        Ok(())
    }
}

/// Whether the master of this connection answers, and knows BATCH.
pub fn has_records(talk: &mut Connection) -> bool {
    let hello = question::<HelloAnswer>(talk, Body::Hello, Duration::ZERO);
    hello.is_ok_and(|(_, hello)| hello.dialects.iter().any(|word| word == MARK))
}

//! The table of all jobs by number, with their count and size for each status.
//!
//! Job numbers are nearly consecutive, so jobs are stored in pages of 64, at eight bytes per entry. Each page has a
//! bitmap per status, so a search for running jobs can skip most of a million others. Pages are grouped into chunks of
//! 64 to keep the top-level map small, which matters because every operation on a job starts with a lookup.
//!
//! Each job is counted twice: by its actual status for scheduling, and by its client-visible (shown) status for
//! reporting.

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::ring_map::RingMap;
use mutirao_wire::JobStatus;

use super::counts::CountsByService;
use super::job::{Job, JobState};
use super::subtotals::{Subtotals, shift};

/// The number of jobs in a page.
const PAGE_SIZE: u64 = 64;

/// The number of pages in a chunk.
const CHUNK_SIZE: u64 = 64;

/// The number of status columns: one per status, plus one for jobs that are still being accepted.
pub(super) const STATUSES: usize = JobStatus::ALL.len() + 1;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct JobPage {
    jobs: [Option<Box<Job>>; PAGE_SIZE as usize],
    /// One bitmap of jobs per status.
    by_status: [u64; STATUSES],
    /// A bitmap of the jobs whose client-visible status differs from their actual status.
    lagging: u64,
}

impl JobPage {
    fn new() -> Box<JobPage> {
        Box::new(JobPage { jobs: [const { None }; PAGE_SIZE as usize], by_status: [0; STATUSES], lagging: 0 })
    }

    /// A bitmap of the page's accepted jobs, optionally filtered by status.
    fn accepted_mask(&self, status: Option<JobStatus>) -> u64 {
        let all = self.by_status[..STATUSES - 1].iter().fold(0, |all, bits| all | bits);
        status.map_or(all, |status| self.by_status[column(Some(status))])
    }

    /// A bitmap of the jobs that clients might see with this status: those that have it, and those whose client-visible
    /// status lags behind their actual one.
    fn listed_mask(&self, status: Option<JobStatus>) -> u64 {
        self.accepted_mask(status) | self.lagging
    }

    fn is_empty(&self) -> bool {
        self.by_status.iter().all(|bits| *bits == 0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PageChunk {
    pages: [Option<Box<JobPage>>; CHUNK_SIZE as usize],
    /// The number of pages.
    count: u32,
}

/// The number of jobs with a status, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct StatusTotal {
    pub(super) jobs: u64,
    pub(super) bytes: u64,
}

/// All jobs of a master. Other crates can only read it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct JobTable {
    chunks: RingMap<u64, Box<PageChunk>>,
    totals: [StatusTotal; STATUSES],
    /// The number of jobs by client-visible status.
    pub(super) shown: [u64; STATUSES],
    pub(super) by_service: CountsByService,
    pub(super) subtotals: Subtotals,
}

const fn locate(number: JobNumber) -> (u64, usize) {
    (number.0 / PAGE_SIZE, (number.0 % PAGE_SIZE) as usize)
}

/// The index of a status in `totals` and `by_status`.
pub(super) const fn column(status: Option<JobStatus>) -> usize {
    match status {
        Some(status) => status as usize,
        None => STATUSES - 1,
    }
}

/// Sets or clears a job's bit in [`JobPage::lagging`], according to whether clients see a status other than its actual
/// one.
#[inline]
fn update_lagging(lagging: &mut u64, slot: usize, job: &Job) {
    *lagging = *lagging & !(1 << slot) | u64::from(job.shown_status() != job.status()) << slot;
}

impl JobTable {
    #[inline]
    pub(super) fn get(&self, number: JobNumber) -> Option<&Job> {
        let (page, slot) = locate(number);
        self.page(page)?.jobs[slot].as_deref()
    }

    #[inline]
    fn page(&self, at: u64) -> Option<&JobPage> {
        self.chunks.get(&(at / CHUNK_SIZE))?.pages[(at % CHUNK_SIZE) as usize].as_deref()
    }

    /// Iterates over the pages in order, starting at index `from`.
    fn pages(&self, from: u64) -> impl DoubleEndedIterator<Item = (u64, &JobPage)> {
        let pages = self.chunks.starting_at(from / CHUNK_SIZE).flat_map(|(chunk, pages)| {
            let pages = pages.pages.iter().enumerate();
            pages.filter_map(move |(at, page)| Some((chunk * CHUNK_SIZE + at as u64, page.as_deref()?)))
        });
        pages.filter(move |(at, _)| *at >= from)
    }

    /// Adds a job. Its number must be new.
    #[inline]
    pub(super) fn insert(&mut self, number: JobNumber, job: Box<Job>) {
        let (at, slot) = locate(number);
        let shown = column(job.shown_status());
        let column = column(job.status());
        self.shown[shown] += 1;
        self.by_service.for_class(job.class).current[shown] += 1;
        self.subtotals.count(&job, 1);
        self.totals[column].jobs += 1;
        self.totals[column].bytes += job.cost();
        let new = || Box::new(PageChunk { pages: [const { None }; CHUNK_SIZE as usize], count: 0 });
        let chunk = self.chunks.get_or_insert_with(at / CHUNK_SIZE, new);
        let page = chunk.pages[(at % CHUNK_SIZE) as usize].get_or_insert_with(|| {
            chunk.count += 1;
            JobPage::new()
        });
        page.by_status[column] |= 1 << slot;
        update_lagging(&mut page.lagging, slot, &job);
        let before = page.jobs[slot].replace(job);
        debug_assert!(before.is_none(), "numbers are never reused");
    }

    /// Changes a job and updates the counts. Every change of the status or the size must go through here.
    #[inline]
    pub(super) fn change<R>(&mut self, number: JobNumber, change: impl FnOnce(&mut Job) -> R) -> Option<R> {
        let (page, slot) = locate(number);
        let chunks = &mut self.chunks;
        let page = chunks.get_mut(&(page / CHUNK_SIZE))?.pages[(page % CHUNK_SIZE) as usize].as_deref_mut()?;
        let job = page.jobs[slot].as_deref_mut()?;
        let from = column(job.status());
        let cost = job.cost();
        let was_shown = column(job.shown_status());
        self.subtotals.count(job, -1);
        let answer = change(job);
        self.subtotals.count(job, 1);
        update_lagging(&mut page.lagging, slot, job);
        let shown = column(job.shown_status());
        if shown != was_shown {
            shift(&mut self.shown, was_shown, shown);
            shift(&mut self.by_service.for_class(job.class).current, was_shown, shown);
        }
        let to = column(job.status());
        self.totals[from].bytes -= cost;
        self.totals[to].bytes += job.cost();
        if from != to {
            self.totals[from].jobs -= 1;
            self.totals[to].jobs += 1;
            page.by_status[from] &= !(1 << slot);
            page.by_status[to] |= 1 << slot;
        }
        Some(answer)
    }

    /// Modifies a job in a way that may change its client-visible status, but not its actual status or size.
    #[inline]
    pub(super) fn change_shown<R>(&mut self, number: JobNumber, change: impl FnOnce(&mut Job) -> R) -> Option<R> {
        let (page, slot) = locate(number);
        let page = self.chunks.get_mut(&(page / CHUNK_SIZE))?.pages[(page % CHUNK_SIZE) as usize].as_deref_mut()?;
        let job = page.jobs[slot].as_deref_mut()?;
        let from = column(job.shown_status());
        let answer = change(job);
        let to = column(job.shown_status());
        if from != to {
            update_lagging(&mut page.lagging, slot, job);
            shift(&mut self.shown, from, to);
            shift(&mut self.by_service.for_class(job.class).current, from, to);
            self.subtotals.shift_shown(job, from, to);
        }
        Some(answer)
    }

    /// Modifies a job without updating the counts. The change must not affect them.
    #[inline]
    pub(super) fn change_untracked<R>(&mut self, number: JobNumber, change: impl FnOnce(&mut Job) -> R) -> Option<R> {
        let (page, slot) = locate(number);
        let page = self.chunks.get_mut(&(page / CHUNK_SIZE))?.pages[(page % CHUNK_SIZE) as usize].as_deref_mut()?;
        page.jobs[slot].as_deref_mut().map(change)
    }

    #[inline]
    pub(super) fn remove(&mut self, number: JobNumber) -> Option<Box<Job>> {
        let (at, slot) = locate(number);
        let chunk = self.chunks.get_mut(&(at / CHUNK_SIZE))?;
        let entry = &mut chunk.pages[(at % CHUNK_SIZE) as usize];
        let page = entry.as_deref_mut()?;
        let job = page.jobs[slot].take()?;
        let shown = column(job.shown_status());
        let column = column(job.status());
        page.by_status[column] &= !(1 << slot);
        page.lagging &= !(1 << slot);
        if page.is_empty() {
            *entry = None;
            chunk.count -= 1;
            if chunk.count == 0 {
                self.chunks.remove(&(at / CHUNK_SIZE));
            }
        }
        self.shown[shown] -= 1;
        self.by_service.for_class(job.class).current[shown] -= 1;
        self.subtotals.count(&job, -1);
        self.totals[column].jobs -= 1;
        self.totals[column].bytes -= job.cost();
        Some(job)
    }

    /// The number of jobs with this status, and their size.
    pub(super) fn total(&self, status: JobStatus) -> StatusTotal {
        self.totals[column(Some(status))]
    }

    /// The number of jobs that have not ended, including those that are being accepted.
    pub(super) fn unfinished(&self) -> u64 {
        let ended = [JobStatus::Ok, JobStatus::Nok, JobStatus::Cancelled, JobStatus::Buried];
        self.len() - ended.iter().map(|status| self.total(*status).jobs).sum::<u64>()
    }

    /// The number of jobs.
    pub(super) fn len(&self) -> u64 {
        self.totals.iter().map(|total| total.jobs).sum()
    }

    /// The size of the finished jobs, in bytes.
    pub(super) fn retained_bytes(&self) -> u64 {
        let bytes = |status| self.total(status).bytes;
        bytes(JobStatus::Ok) + bytes(JobStatus::Nok) + bytes(JobStatus::Cancelled) + bytes(JobStatus::Buried)
    }

    /// The size of all jobs and results. Each job counts as 200 bytes plus the lengths of its service, method,
    /// `PARAMS`, `KEY`, `RESULT`, reason and worker.
    pub fn bytes(&self) -> u64 {
        self.totals.iter().map(|total| total.bytes).sum()
    }

    /// Iterates in order over the accepted jobs with numbers above `after`, optionally filtered by status. Pages
    /// without a match are skipped.
    pub(super) fn iter_after(
        &self,
        after: Option<JobNumber>,
        status: Option<JobStatus>,
    ) -> impl Iterator<Item = (JobNumber, &Job)> {
        self.filtered_after(after, move |page| page.accepted_mask(status))
    }

    /// Like [`JobTable::iter_after`], but includes every job whose client-visible status differs from its actual one.
    /// The caller must filter those.
    pub(super) fn listed_after(
        &self,
        after: Option<JobNumber>,
        status: Option<JobStatus>,
    ) -> impl Iterator<Item = (JobNumber, &Job)> {
        self.filtered_after(after, move |page| page.listed_mask(status))
    }

    fn filtered_after(
        &self,
        after: Option<JobNumber>,
        mask: impl Fn(&JobPage) -> u64,
    ) -> impl Iterator<Item = (JobNumber, &Job)> {
        let first = after.map_or(0, |number| number.0.saturating_add(1));
        let (begin, skip) = locate(JobNumber(first));
        self.pages(begin).flat_map(move |(at, page)| {
            let mut bits = mask(page);
            if at == begin {
                bits &= u64::MAX << skip;
            }
            std::iter::from_fn(move || {
                let slot = bits.trailing_zeros() as usize;
                bits &= bits.checked_sub(1)?;
                Some((JobNumber(at * PAGE_SIZE + slot as u64), page.jobs[slot].as_deref()?))
            })
        })
    }

    /// Like [`JobTable::listed_after`], but backwards from the job before `before`, or from the newest.
    pub(super) fn listed_before(
        &self,
        before: Option<JobNumber>,
        status: Option<JobStatus>,
    ) -> impl Iterator<Item = (JobNumber, &Job)> {
        let (end, keep) = locate(before.unwrap_or(JobNumber(u64::MAX)));
        self.pages(0).rev().skip_while(move |(at, _)| *at > end).flat_map(move |(at, page)| {
            let mut bits = page.listed_mask(status);
            if at == end {
                bits &= (1 << keep) - 1;
            }
            std::iter::from_fn(move || {
                let slot = bits.checked_ilog2()?;
                bits ^= 1 << slot;
                Some((JobNumber(at * PAGE_SIZE + u64::from(slot)), page.jobs[slot as usize].as_deref()?))
            })
        })
    }

    /// The ascending, half-open ranges of the numbers of the jobs that are unfinished, or whose end is not reported yet.
    pub(super) fn unreported(&self) -> Vec<(u64, u64)> {
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for (at, page) in self.pages(0) {
            let unfinished = [None, Some(JobStatus::Delayed), Some(JobStatus::Queued), Some(JobStatus::Running)];
            let mut bits = unfinished.into_iter().fold(0, |all, status| all | page.by_status[column(status)]);
            if page.lagging != 0 {
                let jobs =
                    page.jobs.iter().enumerate().filter(|(_, job)| job.as_ref().is_some_and(|it| it.is_unreported));
                bits = jobs.fold(bits, |all, (slot, _)| all | 1 << slot);
            }
            while bits != 0 {
                let first = bits.trailing_zeros();
                let past = first + (bits >> first).trailing_ones();
                bits &= u64::MAX.unbounded_shl(past);
                let [start, end] = [first, past].map(|slot| at * PAGE_SIZE + u64::from(slot));
                match ranges.last_mut() {
                    Some(last) if last.1 == start => last.1 = end,
                    _ => ranges.push((start, end)),
                }
            }
        }
        ranges
    }

    /// A sample of about `limit` jobs from the first and last pages, for invariant checks.
    pub(super) fn sample(&self, limit: usize) -> impl Iterator<Item = (JobNumber, &Job)> {
        let pages = limit.div_ceil(2 * PAGE_SIZE as usize);
        let firsts = self.pages(0).take(pages);
        let lasts = self.pages(0).rev().take(pages);
        firsts.chain(lasts).flat_map(|(at, page)| {
            let jobs = page.jobs.iter().enumerate();
            jobs.filter_map(move |(slot, job)| Some((JobNumber(at * PAGE_SIZE + slot as u64), job.as_deref()?)))
        })
    }

    /// Panics if the bitmaps or counts are inconsistent. This scans every job.
    pub(super) fn check_invariants(&self) {
        let mut totals = [StatusTotal::default(); STATUSES];
        let mut shown = [0; STATUSES];
        for chunk in self.chunks.values() {
            let pages = chunk.pages.iter().flatten().count();
            assert!(pages > 0 && pages == chunk.count as usize, "empty chunks are dropped");
        }
        for (at, page) in self.pages(0) {
            assert!(!page.is_empty(), "empty pages are dropped: {at}");
            for (slot, job) in page.jobs.iter().enumerate() {
                let job_column = job.as_ref().map(|job| column(job.status()));
                for (column, total) in totals.iter_mut().enumerate() {
                    let has = page.by_status[column] >> slot & 1 == 1;
                    assert_eq!(has, job_column == Some(column), "the bits of a page are those of its jobs");
                    if has {
                        total.jobs += 1;
                        total.bytes += job.as_ref().map_or(0, |job| job.cost());
                    }
                }
                let lags = job.as_ref().is_some_and(|job| job.shown_status() != job.status());
                assert_eq!(page.lagging >> slot & 1 == 1, lags, "a page knows the jobs whose shown status lags");
                if let Some(job) = job {
                    shown[column(job.shown_status())] += 1;
                    assert_eq!(job.status().is_none(), job.state == JobState::Accepting);
                }
            }
        }
        assert_eq!(totals, self.totals, "the tallies are the sums");
        let by_service =
            std::array::from_fn(|column| self.by_service.rows.iter().map(|row| row.current[column]).sum::<u64>());
        assert_eq!(shown, self.shown, "each job is shown once");
        assert_eq!(shown, by_service, "each job counts for one service");
    }
}

//! The table of all jobs by number, with their count and size for each status.
//!
//! Numbers are nearly consecutive, so jobs are stored in pages of 64. That takes eight bytes for each place. For each
//! status, a page has a word with one bit for each job, so a search for running jobs can skip most of a million others.
//! Pages are grouped into books of 64. This keeps the map above them small, which matters because every step of a job
//! begins with a look-up.
//!
//! Each job is counted twice: by its state for the decisions of the queue, and by its shown status for clients.

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::ring_map::RingMap;
use mutirao_wire::JobStatus;

use super::counts::ByService;
use super::job::{Job, State};
use super::subtotals::{Subtotals, shift};

/// The number of jobs in a page.
const PAGE: u64 = 64;

/// The number of pages in a book.
const BOOK: u64 = 64;

/// All statuses, and one more for jobs that are being accepted.
pub(super) const STATUSES: usize = JobStatus::ALL.len() + 1;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Page {
    jobs: [Option<Box<Job>>; PAGE as usize],
    /// For each status, one bit for each job that has it.
    with: [u64; STATUSES],
    /// One bit for each job whose shown status is another one.
    lagging: u64,
}

impl Page {
    fn new() -> Box<Page> {
        Box::new(Page { jobs: [const { None }; PAGE as usize], with: [0; STATUSES], lagging: 0 })
    }

    /// One bit for each accepted job, or for each with this status.
    fn accepted(&self, status: Option<JobStatus>) -> u64 {
        let all = self.with[..STATUSES - 1].iter().fold(0, |all, bits| all | bits);
        status.map_or(all, |status| self.with[column(Some(status))])
    }

    /// One bit for each job that may be shown with this status.
    fn listed(&self, status: Option<JobStatus>) -> u64 {
        self.accepted(status) | self.lagging
    }

    fn is_empty(&self) -> bool {
        self.with.iter().all(|bits| *bits == 0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Book {
    pages: [Option<Box<Page>>; BOOK as usize],
    /// The number of pages.
    count: u32,
}

/// The number of jobs with a status, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Tally {
    pub(super) jobs: u64,
    pub(super) bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Table {
    books: RingMap<u64, Box<Book>>,
    tallies: [Tally; STATUSES],
    /// The number of jobs for each shown status.
    pub(super) shown: [u64; STATUSES],
    pub(super) by_service: ByService,
    pub(super) subtotals: Subtotals,
}

const fn place(number: JobNumber) -> (u64, usize) {
    (number.0 / PAGE, (number.0 % PAGE) as usize)
}

/// The index of a status in `tallies` and `with`.
pub(super) const fn column(status: Option<JobStatus>) -> usize {
    match status {
        Some(status) => status as usize,
        None => STATUSES - 1,
    }
}

/// Sets the bit of a job in [`Page::lagging`].
#[inline]
fn note_lag(lagging: &mut u64, slot: usize, job: &Job) {
    *lagging = *lagging & !(1 << slot) | u64::from(job.shown() != job.status()) << slot;
}

impl Table {
    #[inline]
    pub(super) fn get(&self, number: JobNumber) -> Option<&Job> {
        let (page, slot) = place(number);
        self.page(page)?.jobs[slot].as_deref()
    }

    #[inline]
    fn page(&self, at: u64) -> Option<&Page> {
        self.books.get(&(at / BOOK))?.pages[(at % BOOK) as usize].as_deref()
    }

    /// The pages from this one on, in order.
    fn pages(&self, from: u64) -> impl DoubleEndedIterator<Item = (u64, &Page)> {
        let pages = self.books.starting_at(from / BOOK).flat_map(|(book, pages)| {
            let pages = pages.pages.iter().enumerate();
            pages.filter_map(move |(at, page)| Some((book * BOOK + at as u64, page.as_deref()?)))
        });
        pages.filter(move |(at, _)| *at >= from)
    }

    /// Adds a job. Its number must be new.
    #[inline]
    pub(super) fn insert(&mut self, number: JobNumber, job: Box<Job>) {
        let (at, slot) = place(number);
        let shown = column(job.shown());
        let column = column(job.status());
        self.shown[shown] += 1;
        self.by_service.of(job.pair).current[shown] += 1;
        self.subtotals.count(&job, 1);
        self.tallies[column].jobs += 1;
        self.tallies[column].bytes += job.cost();
        let new = || Box::new(Book { pages: [const { None }; BOOK as usize], count: 0 });
        let book = self.books.get_or_insert_with(at / BOOK, new);
        let page = book.pages[(at % BOOK) as usize].get_or_insert_with(|| {
            book.count += 1;
            Page::new()
        });
        page.with[column] |= 1 << slot;
        note_lag(&mut page.lagging, slot, &job);
        let before = page.jobs[slot].replace(job);
        debug_assert!(before.is_none(), "numbers are never reused");
    }

    /// Changes a job and updates the counts. Every change of the status or the size must go through here.
    #[inline]
    pub(super) fn change<R>(&mut self, number: JobNumber, change: impl FnOnce(&mut Job) -> R) -> Option<R> {
        let (page, slot) = place(number);
        let books = &mut self.books;
        let page = books.get_mut(&(page / BOOK))?.pages[(page % BOOK) as usize].as_deref_mut()?;
        let job = page.jobs[slot].as_deref_mut()?;
        let from = column(job.status());
        let cost = job.cost();
        let was_shown = column(job.shown());
        self.subtotals.count(job, -1);
        let answer = change(job);
        self.subtotals.count(job, 1);
        note_lag(&mut page.lagging, slot, job);
        let shown = column(job.shown());
        if shown != was_shown {
            shift(&mut self.shown, was_shown, shown);
            shift(&mut self.by_service.of(job.pair).current, was_shown, shown);
        }
        let to = column(job.status());
        self.tallies[from].bytes -= cost;
        self.tallies[to].bytes += job.cost();
        if from != to {
            self.tallies[from].jobs -= 1;
            self.tallies[to].jobs += 1;
            page.with[from] &= !(1 << slot);
            page.with[to] |= 1 << slot;
        }
        Some(answer)
    }

    /// Changes data of a job that may affect its shown status, but neither its status nor its size.
    #[inline]
    pub(super) fn change_shown<R>(&mut self, number: JobNumber, change: impl FnOnce(&mut Job) -> R) -> Option<R> {
        let (page, slot) = place(number);
        let page = self.books.get_mut(&(page / BOOK))?.pages[(page % BOOK) as usize].as_deref_mut()?;
        let job = page.jobs[slot].as_deref_mut()?;
        let from = column(job.shown());
        let answer = change(job);
        let to = column(job.shown());
        if from != to {
            note_lag(&mut page.lagging, slot, job);
            shift(&mut self.shown, from, to);
            shift(&mut self.by_service.of(job.pair).current, from, to);
            self.subtotals.shift_shown(job, from, to);
        }
        Some(answer)
    }

    /// Changes data of a job that affect no count.
    #[inline]
    pub(super) fn change_writes<R>(&mut self, number: JobNumber, change: impl FnOnce(&mut Job) -> R) -> Option<R> {
        let (page, slot) = place(number);
        let page = self.books.get_mut(&(page / BOOK))?.pages[(page % BOOK) as usize].as_deref_mut()?;
        page.jobs[slot].as_deref_mut().map(change)
    }

    #[inline]
    pub(super) fn remove(&mut self, number: JobNumber) -> Option<Box<Job>> {
        let (at, slot) = place(number);
        let book = self.books.get_mut(&(at / BOOK))?;
        let place = &mut book.pages[(at % BOOK) as usize];
        let page = place.as_deref_mut()?;
        let job = page.jobs[slot].take()?;
        let shown = column(job.shown());
        let column = column(job.status());
        page.with[column] &= !(1 << slot);
        page.lagging &= !(1 << slot);
        if page.is_empty() {
            *place = None;
            book.count -= 1;
            if book.count == 0 {
                self.books.remove(&(at / BOOK));
            }
        }
        self.shown[shown] -= 1;
        self.by_service.of(job.pair).current[shown] -= 1;
        self.subtotals.count(&job, -1);
        self.tallies[column].jobs -= 1;
        self.tallies[column].bytes -= job.cost();
        Some(job)
    }

    /// The number of jobs with this status, and their size.
    pub(super) fn tally(&self, status: JobStatus) -> Tally {
        self.tallies[column(Some(status))]
    }

    /// The number of jobs that have not ended, including those that are being accepted.
    pub(super) fn open(&self) -> u64 {
        let ended = [JobStatus::Ok, JobStatus::Nok, JobStatus::Cancelled, JobStatus::Buried];
        self.len() - ended.iter().map(|status| self.tally(*status).jobs).sum::<u64>()
    }

    /// The number of jobs.
    pub(super) fn len(&self) -> u64 {
        self.tallies.iter().map(|tally| tally.jobs).sum()
    }

    /// The size of all jobs, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.tallies.iter().map(|tally| tally.bytes).sum()
    }

    /// The accepted jobs after `after`, in order, or only those with this status. Each step of the iterator examines
    /// one job, or skips pages without a match.
    pub(super) fn after(
        &self,
        after: Option<JobNumber>,
        status: Option<JobStatus>,
    ) -> impl Iterator<Item = (JobNumber, &Job)> {
        self.chosen_after(after, move |page| page.accepted(status))
    }

    /// Like [`Table::after`], and also all jobs whose shown status lags. The caller must check that status.
    pub(super) fn listed_after(
        &self,
        after: Option<JobNumber>,
        status: Option<JobStatus>,
    ) -> impl Iterator<Item = (JobNumber, &Job)> {
        self.chosen_after(after, move |page| page.listed(status))
    }

    fn chosen_after(
        &self,
        after: Option<JobNumber>,
        choose: impl Fn(&Page) -> u64,
    ) -> impl Iterator<Item = (JobNumber, &Job)> {
        let first = after.map_or(0, |number| number.0.saturating_add(1));
        let (begin, skip) = place(JobNumber(first));
        self.pages(begin).flat_map(move |(at, page)| {
            let mut bits = choose(page);
            if at == begin {
                bits &= u64::MAX << skip;
            }
            std::iter::from_fn(move || {
                let slot = bits.trailing_zeros() as usize;
                bits &= bits.checked_sub(1)?;
                Some((JobNumber(at * PAGE + slot as u64), page.jobs[slot].as_deref()?))
            })
        })
    }

    /// Like [`Table::listed_after`], but backwards from the job before `before`, or from the newest.
    pub(super) fn listed_before(
        &self,
        before: Option<JobNumber>,
        status: Option<JobStatus>,
    ) -> impl Iterator<Item = (JobNumber, &Job)> {
        let (end, keep) = place(before.unwrap_or(JobNumber(u64::MAX)));
        self.pages(0).rev().skip_while(move |(at, _)| *at > end).flat_map(move |(at, page)| {
            let mut bits = page.listed(status);
            if at == end {
                bits &= (1 << keep) - 1;
            }
            std::iter::from_fn(move || {
                let slot = bits.checked_ilog2()?;
                bits ^= 1 << slot;
                Some((JobNumber(at * PAGE + u64::from(slot)), page.jobs[slot as usize].as_deref()?))
            })
        })
    }

    /// Some jobs from the first and last pages, at most `most`, for a check.
    pub(super) fn some(&self, most: usize) -> impl Iterator<Item = (JobNumber, &Job)> {
        let pages = most.div_ceil(2 * PAGE as usize);
        let firsts = self.pages(0).take(pages);
        let lasts = self.pages(0).rev().take(pages);
        firsts.chain(lasts).flat_map(|(at, page)| {
            let jobs = page.jobs.iter().enumerate();
            jobs.filter_map(move |(slot, job)| Some((JobNumber(at * PAGE + slot as u64), job.as_deref()?)))
        })
    }

    /// Panics if the tables contradict each other. Examines every job.
    pub(super) fn check_invariants(&self) {
        let mut tallies = [Tally::default(); STATUSES];
        let mut shown = [0; STATUSES];
        for book in self.books.values() {
            let pages = book.pages.iter().flatten().count();
            assert!(pages > 0 && pages == book.count as usize, "empty books are dropped");
        }
        for (at, page) in self.pages(0) {
            assert!(!page.is_empty(), "empty pages are dropped: {at}");
            for (slot, job) in page.jobs.iter().enumerate() {
                let mine = job.as_ref().map(|job| column(job.status()));
                for (column, tally) in tallies.iter_mut().enumerate() {
                    let has = page.with[column] >> slot & 1 == 1;
                    assert_eq!(has, mine == Some(column), "the bits of a page are those of its jobs");
                    if has {
                        tally.jobs += 1;
                        tally.bytes += job.as_ref().map_or(0, |job| job.cost());
                    }
                }
                let lags = job.as_ref().is_some_and(|job| job.shown() != job.status());
                assert_eq!(page.lagging >> slot & 1 == 1, lags, "a page knows the jobs whose shown status lags");
                if let Some(job) = job {
                    shown[column(job.shown())] += 1;
                    assert_eq!(job.status().is_none(), job.state == State::Accepting);
                }
            }
        }
        assert_eq!(tallies, self.tallies, "the tallies are the sums");
        let by_service =
            std::array::from_fn(|column| self.by_service.rows.iter().map(|row| row.current[column]).sum::<u64>());
        assert_eq!(shown, self.shown, "each job is shown once");
        assert_eq!(shown, by_service, "each job counts for one service");
    }
}

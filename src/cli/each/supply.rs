//! Supplies the engine with the jobs of `node each`, at the pace that `-j` allows. It stops when the inputs end, one is
//! wrong or refused, `--halt` applies, or nobody reads the outputs.

use std::collections::BTreeMap;
use std::{io, thread};

use crossbeam_channel::{Receiver, Select, TryRecvError};
use indicatif::ProgressBar;
use mutirao_cli_support::interrupts::is_interrupted;
use mutirao_client::advisor::Advisor;
use mutirao_client::connection::Connection;
use mutirao_client::engine::record::Record;
use mutirao_client::engine::saving::folder_of;
use mutirao_client::engine::submitter::Verdict;
use mutirao_client::engine::{Error, Next, Summary, Supply};
use mutirao_client::waiting::nobody_offers;
use mutirao_os::PROGRAM;
use mutirao_wire::{Address, BatchName, Body, JobId};
use serde_json::json;

use super::earlier::Arriving;
use super::files::{Paths, path_of};
use super::halt::When;
use super::jobs::Template;
use super::outputs::{Ending, News, Numbered};
use crate::cli::exit;
use crate::cli::job::change::change_many;
use crate::cli::submit::job_args::note_time_limit;
use crate::cli::submit::progress::{Failure, Problems, Watch, over_bar};

pub(super) struct Jobs<'a> {
    template: Template<'a>,
    batch: &'a BatchName,
    /// `None` once no more inputs are taken.
    inputs: Option<Arriving>,
    news: Receiver<News>,
    course: Course,
    bar: ProgressBar,
}

/// What has become of the inputs so far.
#[derive(Default)]
struct Course {
    /// The number of the last input that was supplied.
    last: u64,
    /// The jobs that have not ended, if their number is limited. An accepted one has its master and its id.
    open: BTreeMap<u64, Option<(Address, JobId)>>,
    halted: Option<When>,
    /// What is wrong with the input at which the reading has stopped.
    fault: Option<String>,
    refused: Problems,
    /// `Some` once the batch has been named to the user, with the exit code of printing that name.
    announced: Option<u8>,
    advisor: Option<Advisor>,
}

impl<'a> Jobs<'a> {
    pub(super) fn new(
        template: Template<'a>,
        batch: &'a BatchName,
        inputs: Arriving,
        news: Receiver<News>,
        bar: ProgressBar,
    ) -> Self {
        Jobs { template, batch, inputs: Some(inputs), news, course: Course::default(), bar }
    }

    /// Says what is left to do, and returns the exit code. `ending` comes from the thread that collects.
    pub(super) fn conclude(self, sent: Summary<Numbered>, ending: Ending, watch: &Watch) -> Result<u8, Failure> {
        drop(self.course.advisor);
        let Ending { code, is_over, is_whole } = ending;
        let code = if sent.is_mixed { code.max(exit::FAILURE) } else { code };
        self.course.refused.name("input");
        sent.outcome.map_err(|error| watch.failure(error))?;
        if let Some(what) = self.course.fault {
            return Err(Failure::Usage(format!("{what}\nerror: {}", watch.unfinished())));
        } else if self.course.refused.count > 0 {
            return Err(Failure::Other(watch.unfinished()));
        } else if is_over {
            sent.submitter.record.finish();
            if let Some(merge) = &self.template.paths.merge {
                merge.finish();
            }
            self.template.paths.edits.iter().for_each(|edits| edits.finish());
        } else {
            eprintln!("the same command within 20 h does only what is left");
        }
        let is_postponed = self.template.args.detach && !self.template.args.files.output.is_empty();
        if is_postponed {
            eprintln!(
                "to save the files of --output, type in this directory: {PROGRAM} batch results {} --wait",
                self.batch
            );
        }
        // The postponed paths are spared. Those of a merge are not known yet.
        let knows_outputs = is_whole || is_postponed && self.template.paths.merge.is_none();
        if knows_outputs && self.course.halted.is_none() {
            self.template.paths.saved.remove_leftovers()?;
        }
        Ok(code.max(self.course.announced.unwrap_or(exit::OK)))
    }

    fn may_begin(&self) -> bool {
        self.template.args.most_open().is_none_or(|most| self.course.open.len() < most)
    }

    /// Names the batch when its first job is accepted.
    fn announce(&mut self, job: &JobId, master: &Connection) -> u8 {
        let args = self.template.args;
        let batch = self.batch.as_str();
        eprintln!("batch {batch}");
        if let Some(note) = nobody_offers(&mut args.request.to.open(), job) {
            eprintln!("note: {note}");
        }
        self.course.advisor = Advisor::start(master, job, over_bar);
        if !self.bar.is_hidden() {
            let bar = self.bar.clone();
            mutirao_client::traffic::follow(master, self.batch, move |traffic| {
                if !bar.is_finished() && bar.message() != traffic.suffix() {
                    bar.set_message(traffic.suffix());
                }
                !bar.is_finished()
            });
        }
        if args.job.timeout.is_none() {
            note_time_limit(&mut master.another(), job);
        }
        if args.detach { args.request.form().either(batch, &json!({"BATCH": batch})).print() } else { exit::OK }
    }

    fn hear(&mut self, news: News, record: &mut Record) {
        let (News::Ended(number) | News::Halt(number, _)) = news;
        self.course.open.remove(&number);
        if let News::Halt(_, when) = news {
            self.course.halted = Some(when);
            record.note_halt();
            self.inputs = None;
            self.withdraw();
        }
    }

    /// After a halt, takes back the accepted jobs. BURY leaves those alone that run.
    fn withdraw(&mut self) {
        let Some(when) = self.course.halted else { return };
        let mut jobs: Vec<_> = self.course.open.values_mut().filter_map(Option::take).collect();
        if when == When::Now {
            // The newest first: otherwise each freed slot would start a job that is about to be cancelled.
            jobs.reverse();
        }
        let change = if when == When::Now { Body::Cancel } else { Body::Bury };
        let request = &self.template.args.request;
        eprint!("{}", change_many(&request.to, jobs, change).shown("withdrawn", request.form()).err);
    }
}

impl Supply for Jobs<'_> {
    type About = Numbered;

    fn next(&mut self) -> io::Result<Next<Numbered>> {
        let (true, Some(inputs)) = (self.may_begin(), &mut self.inputs) else { return Ok(Next::Nothing) };
        let next = inputs.ahead.pop_front().map_or_else(|| inputs.rest.try_recv(), Ok);
        // Ctrl-C also ends the program that writes the inputs, perhaps within a line. Another thread ends this process.
        while is_interrupted() {
            thread::park();
        }
        match next.map(|input| self.template.job(input?)) {
            Ok(Ok((draft, mark, about))) => {
                self.course.last = about.0;
                if self.template.args.most_open().is_some() {
                    self.course.open.insert(about.0, None);
                }
                return Ok(Next::Job(Box::new(draft), mark, about));
            }
            Ok(Err(what)) => self.course.fault = Some(what),
            Err(TryRecvError::Empty) => return Ok(Next::Nothing),
            Err(TryRecvError::Disconnected) => {}
        }
        self.inputs = None;
        Ok(if self.course.fault.is_some() { Next::Nothing } else { Next::End })
    }

    fn reject(&mut self, error: Error) {
        self.course.fault = Some(format!("input {}: {error}", self.course.last));
        self.inputs = None;
    }

    fn settle(&mut self, verdicts: &[(Numbered, Verdict)], master: &Connection) {
        for ((number, _, outputs, _), verdict) in verdicts {
            match verdict {
                Verdict::Accepted(id) => {
                    let Paths { saved, merge, edits, .. } = &self.template.paths;
                    edits.iter().for_each(|edits| edits.accept(*number, id, self.template.args.detach));
                    if self.template.args.detach && !edits.as_ref().is_some_and(|edits| edits.is_skipped(id)) {
                        saved.postpone(id, &Vec::from_iter(outputs.iter().cloned().map(path_of)));
                        merge.iter().for_each(|merge| merge.postpone(id));
                    }
                    if self.course.announced.is_none() {
                        self.course.announced = Some(self.announce(id, master));
                    }
                    if let Some(open) = self.course.open.get_mut(number) {
                        *open = Some((master.address().clone(), id.clone()));
                    }
                }
                Verdict::Refused(why) | Verdict::Unsure(why) => {
                    // The others would fare no better, and there may be no end to them.
                    self.inputs = None;
                    self.course.refused.add(number, why.clone());
                }
            }
        }
        self.withdraw();
    }

    fn wait(&mut self) -> bool {
        let Some(inputs) = &self.inputs else { return false };
        let mut either = Select::new();
        either.recv(&self.news);
        if self.may_begin() {
            if !inputs.ahead.is_empty() {
                return true;
            }
            either.recv(&inputs.rest);
        }
        either.ready();
        true
    }

    fn is_stopped(&mut self, record: &mut Record) -> bool {
        loop {
            match self.news.try_recv() {
                Ok(news) => self.hear(news, record),
                Err(TryRecvError::Empty) => return self.course.halted.is_some(),
                Err(TryRecvError::Disconnected) => break,
            }
        }
        if self.inputs.take().is_some() {
            over_bar("note: outputs are no longer collected, so further inputs were not read");
        }
        true
    }

    fn keep(&mut self, job: &JobId) {
        // An update keeps only the jobs that have got the files as they are now.
        if let (Some(merge), false) = (&self.template.paths.merge, self.template.args.job.update) {
            merge.keep(job);
        }
    }

    fn forget(&mut self, jobs: &[JobId]) {
        let Some(dir) = &self.template.args.results else { return };
        for job in jobs {
            // A folder that stays is reported with the results.
            let _: io::Result<()> = self.template.paths.saved.remove_folder(&folder_of(dir, job));
        }
    }

    /// Stays ready for `--halt` until all jobs have ended.
    fn await_results(&mut self, record: &mut Record) {
        self.inputs = None;
        while let Ok(news) = self.news.recv() {
            self.hear(news, record);
        }
    }
}

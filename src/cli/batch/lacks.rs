//! Keeps the commands that read a batch from passing a part of it for the whole: they wait, or say what is missing.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_client::ask::AskError;
use mutirao_wire::{Address, BatchView, JobRecord};

use super::{Batch, Outcome, jobs, total};
use crate::cli::exit;

/// The jobs that a batch lacks.
#[derive(Default, PartialEq)]
pub(super) struct Lacks {
    sentences: Vec<String>,
    /// Whether some of the missing jobs may still arrive, so that waiting makes sense.
    pub(super) may_end: bool,
    /// Whether a master of it is too old to tell.
    is_unknown: bool,
    warning: Option<String>,
}

impl Lacks {
    /// `away`: the masters that have not answered.
    pub(super) fn of(batch: Option<&BatchView>, away: &[AskError]) -> Lacks {
        let Some(BatchView { name, gaps, is_complete, .. }) = batch else { return Lacks::default() };
        let may_return = !gaps.elsewhere.is_empty() && !away.is_empty();
        Lacks {
            sentences: gaps.describe(name.as_str()),
            may_end: gaps.is_growing() || may_return,
            is_unknown: is_complete.is_none(),
            warning: batch.and_then(BatchView::warning),
        }
    }

    /// Says what is waited for, unless that is what was `told` last.
    pub(super) fn tell_if_new(self, told: &mut Lacks) {
        if self != *told {
            self.sentences.iter().for_each(|sentence| eprintln!("note: {sentence}"));
            *told = self;
        }
    }

    /// The exit code of a command that would otherwise end with `code`. Says so if it cannot be trusted.
    pub(super) fn code(&self, code: u8) -> u8 {
        if self.is_unknown {
            eprintln!(
                "note: a master of this batch runs an earlier release, which does not tell whether jobs are missing"
            );
        }
        match code {
            exit::OK if self.may_end => exit::UNFINISHED,
            exit::OK if !self.sentences.is_empty() => exit::FAILURE,
            code => code,
        }
    }

    /// Like [`Lacks::code`], and names what is missing.
    pub(super) fn report(&self, code: u8) -> u8 {
        self.sentences.iter().for_each(|sentence| eprintln!("error: these are not all results: {sentence}"));
        self.warning.iter().for_each(|warning| eprintln!("{warning}"));
        self.code(code)
    }
}

impl Batch {
    /// All jobs that can be had, and what they lack. While more may come, it waits, at most `until` then.
    pub(super) fn all_jobs(&self, until: Option<Instant>) -> Outcome<(Vec<(Address, JobRecord)>, Lacks)> {
        let talk = self.request.to.join()?;
        let look = || {
            let mut all = jobs::views(&talk, Some(&self.name))?;
            let batch = all.found.1.pop();
            Ok::<_, AskError>((Lacks::of(batch.as_ref(), &all.away), batch.map_or(0, |batch| total(&batch.counts))))
        };
        let mut told = Lacks::default();
        loop {
            let is_over = until.is_some_and(|until| until <= Instant::now());
            match look() {
                Ok((lacks, _)) if lacks.may_end && !is_over => lacks.tell_if_new(&mut told),
                Ok((lacks, 0)) if !lacks.sentences.is_empty() && !lacks.may_end => return Ok((Vec::new(), lacks)),
                Ok((before, _)) => {
                    let jobs = self
                        .jobs(|_| true)
                        .or_else(|error| if before.may_end { Ok(Vec::new()) } else { Err(error) })?;
                    let (mut lacks, count) = look()?;
                    if lacks.sentences.is_empty() && count != jobs.len() as u64 {
                        lacks = Lacks {
                            sentences: vec!["the batch has changed while it was read".into()],
                            may_end: true,
                            ..lacks
                        };
                    }
                    if is_over || !lacks.may_end {
                        return Ok((jobs, lacks));
                    }
                }
                Err(error) if !is_over && error.retry() => {}
                Err(error) => return Err(error.into()),
            }
            sleep(Duration::from_millis(200));
        }
    }
}

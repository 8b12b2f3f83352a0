//! Tells the core which large files jobs need and workers have, so that it can send jobs to their data.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mutirao_core::{FileEvent, Input, InputContent};
use mutirao_files::{LARGE_BYTES, Object};
use mutirao_wire::files::INPUTS;
use mutirao_wire::{Attempt, JobId};

use crate::folders::DependencySpec;
use crate::grants::TransferGrant;
use crate::{SharedFiles, Transfers};

/// The maximum number of files per tree that are tracked individually.
const MAX_TRACKED: usize = 16;

/// A lookup of jobs' large inputs returns partial results after this time, because a free slot may be waiting for them.
const LOOKUP_BUDGET: Duration = Duration::from_millis(20);

fn content_of(object: &Object) -> InputContent {
    InputContent {
        id: u64::from_be_bytes(*object.hash.first_chunk().expect("a hash has 32 bytes")),
        bytes: object.size,
    }
}

/// Summarises a tree as its largest files, plus one combined entry for the rest.
fn summarise(objects: &HashSet<Object>) -> Vec<InputContent> {
    let mut all = Vec::from_iter(objects.iter().filter(|object| object.size >= LARGE_BYTES).map(content_of));
    all.sort_by_key(|content| (u64::MAX - content.bytes, content.id));
    all.truncate(MAX_TRACKED);
    let others = objects.iter().map(content_of).filter(|content| !all.contains(content));
    let rest = others.reduce(|sum, it| InputContent { id: sum.id ^ it.id, bytes: sum.bytes.saturating_add(it.bytes) });
    all.extend(rest.filter(|rest| rest.bytes >= LARGE_BYTES));
    all
}

impl SharedFiles {
    fn contents_of(&self, set: &str, dependency_spec: Option<&DependencySpec>) -> io::Result<Vec<InputContent>> {
        let keepalive = &|| Ok(());
        let mut all = Vec::new();
        for root in self.store.roots(set, INPUTS)?.unwrap_or_default() {
            let read = || Ok(summarise(&self.store.reachable_objects(&[root])?.seen));
            all.extend_from_slice(&self.contents.get(&root.to_string(), keepalive, read)?);
        }
        if let Some(dependency_spec) = dependency_spec {
            all.extend(summarise(&self.dependency_tree(dependency_spec, keepalive)?.contents));
        }
        Ok(all)
    }

    /// Tells the core that an attempt's worker is fetching the missing `bytes` of `inputs`, and will then have all of
    /// them. `took` is the duration of the transfer, or `None` if this master did not send the bytes itself.
    pub(crate) fn report_fetch(
        &self,
        attempt: &Attempt,
        inputs: (&str, Option<&DependencySpec>),
        bytes: u64,
        took: Option<Duration>,
    ) {
        if bytes >= LARGE_BYTES {
            if let Some(took) = took {
                self.report_transfer(attempt, false, bytes, took);
            }
            self.report_cached(attempt, self.contents_of(inputs.0, inputs.1).unwrap_or_default());
        }
    }

    /// Reports to the core that an attempt has uploaded `bytes`, including the files in `large`.
    pub(crate) fn report_delivery(&self, attempt: &Attempt, large: &[Object], bytes: u64, took: Duration) {
        if bytes >= LARGE_BYTES {
            self.report_transfer(attempt, true, bytes, took);
            self.report_cached(attempt, large.iter().map(content_of).collect());
        }
    }

    fn report_transfer(&self, attempt: &Attempt, is_upload: bool, bytes: u64, took: Duration) {
        let input = Input::Files(Box::new(attempt.clone()), FileEvent::Transferred { is_upload, bytes, took });
        self.mailbox.notify(|transfers| transfers.host.notify_core(input));
    }

    fn report_cached(&self, attempt: &Attempt, contents: Vec<InputContent>) {
        let input = Input::Cached(Box::new((attempt.clone(), contents)));
        // Wait for the core, which ignores reports about attempts that have ended. The loop reads its sockets before
        // its mailbox, so the worker's result could overtake this report. It fails only if the node has stopped.
        let _: io::Result<()> = self.mailbox.query(|transfers| transfers.host.notify_core(input));
    }
}

impl Transfers<'_> {
    /// Looks up these jobs' large inputs in the background, and reports them to the core. Unreadable inputs count as
    /// small; their job reports the error when it starts.
    pub fn look_up_inputs(&self, jobs: &[JobId]) {
        let grants = Vec::from_iter(jobs.iter().map(|job| self.inputs_of(job, None)));
        let shared = Arc::clone(&self.files.shared);
        let look_up = move || {
            let begun = Instant::now();
            let mut found = Vec::new();
            for grant in grants {
                found.push(match grant {
                    Some(TransferGrant::Inputs(set, after, ..)) => {
                        shared.contents_of(&set, after.as_ref()).unwrap_or_default()
                    }
                    _ => Vec::new(),
                });
                if begun.elapsed() >= LOOKUP_BUDGET {
                    break;
                }
            }
            Ok(found)
        };
        self.spawn_blocking(look_up, |transfers, found| {
            transfers.host.notify_core(Input::InputsFound(found.unwrap_or_else(|_| vec![Vec::new()])));
        });
    }
}

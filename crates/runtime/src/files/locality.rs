//! Tells the core which large files jobs need and workers have, so that it can send jobs to their data.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mutirao_core::{Content, CoreInput, FileNews};
use mutirao_files::{LARGE, Object};
use mutirao_sorted::Order;
use mutirao_wire::files::INPUTS;
use mutirao_wire::{Attempt, JobId};

use super::Shared;
use super::folders::Inheritance;
use super::grants::Grant;
use crate::event_loop::subjects::Transfers;

/// How many files of a tree are tracked one by one.
const MAX_TRACKED: usize = 16;

/// After this time a lookup reports what it has, because a slot may be waiting for it.
const REPORT_AFTER: Duration = Duration::from_millis(20);

fn content_of(object: &Object) -> Content {
    Content { id: u64::from_be_bytes(*object.hash.first_chunk().expect("a hash has 32 bytes")), bytes: object.size }
}

/// The largest files of a tree. The others count as one.
fn summarise(objects: &HashSet<Object>) -> Vec<Content> {
    let mut all = Vec::from_iter(objects.iter().filter(|object| object.size >= LARGE).map(content_of));
    all.order_by_key(|content| (u64::MAX - content.bytes, content.id));
    all.truncate(MAX_TRACKED);
    let others = objects.iter().map(content_of).filter(|content| !all.contains(content));
    let rest = others.reduce(|sum, it| Content { id: sum.id ^ it.id, bytes: sum.bytes.saturating_add(it.bytes) });
    all.extend(rest.filter(|rest| rest.bytes >= LARGE));
    all
}

impl Shared {
    fn contents_of(&self, set: &str, inheritance: Option<&Inheritance>) -> io::Result<Vec<Content>> {
        let pulse = &|| Ok(());
        let mut all = Vec::new();
        for root in self.store.roots(set, INPUTS)?.unwrap_or_default() {
            let read = || Ok(summarise(&self.store.survey(&[root])?.seen));
            all.extend_from_slice(&self.contents.get(&root.to_string(), pulse, read)?);
        }
        if let Some(inheritance) = inheritance {
            all.extend(summarise(&self.inherited(inheritance, pulse)?.contents));
        }
        Ok(all)
    }

    /// Reports that an attempt fetches `bytes` of these inputs, and so the others too. `took` is `None` unless this
    /// master has sent them.
    pub(super) fn note_fetch(
        &self,
        attempt: &Attempt,
        inputs: (&str, Option<&Inheritance>),
        bytes: u64,
        took: Option<Duration>,
    ) {
        if bytes >= LARGE {
            if let Some(took) = took {
                self.moved(attempt, false, bytes, took);
            }
            self.note_cached(attempt, self.contents_of(inputs.0, inputs.1).unwrap_or_default());
        }
    }

    /// Reports that an attempt has delivered `bytes`, with these large files among them.
    pub(super) fn note_delivery(&self, attempt: &Attempt, large: &[Object], bytes: u64, took: Duration) {
        if bytes >= LARGE {
            self.moved(attempt, true, bytes, took);
            self.note_cached(attempt, large.iter().map(content_of).collect());
        }
    }

    fn moved(&self, attempt: &Attempt, is_delivery: bool, bytes: u64, took: Duration) {
        let input = CoreInput::Files(Box::new(attempt.clone()), FileNews::Moved { is_delivery, bytes, took });
        self.post.tell_transfers(|transfers| transfers.tell_core(input));
    }

    fn note_cached(&self, attempt: &Attempt, contents: Vec<Content>) {
        let input = CoreInput::Cached(Box::new((attempt.clone(), contents)));
        self.post.tell_transfers(|transfers| transfers.tell_core(input));
    }
}

impl Transfers<'_> {
    /// Inputs that cannot be read count as small. Their job reports the error when it starts.
    pub(crate) fn look_up_inputs(&self, jobs: &[JobId]) {
        let grants = Vec::from_iter(jobs.iter().map(|job| self.inputs_of(job, None)));
        let shared = Arc::clone(&self.files.shared);
        let look_up = move || {
            let begun = Instant::now();
            let mut found = Vec::new();
            for grant in grants {
                found.push(match grant {
                    Some(Grant::Inputs(set, after, ..)) => shared.contents_of(&set, after.as_ref()).unwrap_or_default(),
                    _ => Vec::new(),
                });
                if begun.elapsed() >= REPORT_AFTER {
                    break;
                }
            }
            Ok(found)
        };
        self.on_thread(look_up, |transfers, found| {
            transfers.tell_core(CoreInput::InputsFound(found.unwrap_or_else(|_| vec![Vec::new()])));
        });
    }
}

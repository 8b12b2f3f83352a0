//! Lets the event loop, instead of a thread, wait for the answer of a resident process.
//!
//! A run is *parked* from [`Service::send_ahead`] until its process writes something or ends. For a short Python call,
//! waking a thread and being woken by it would cost more than the rest of the worker's work. Stopping a parked run
//! kills its process, which also ends the wait.

use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::{Arc, Mutex, MutexGuard};

use mutirao_state_machine::{Outcome, RunId};
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use super::active_run::ActiveRun;
use super::executor::submit_to_pool;
use super::run_table::RunTable;
use super::shell::SentJob;
use super::{Context, Service};

/// The maximum number of events that one system call returns.
const MAX_EVENTS: usize = 64;

type ParkedTable = BTreeMap<RunId, (Arc<ActiveRun>, Arc<dyn Service>)>;

/// The parked runs of an executor.
#[derive(Default)]
pub(super) struct ParkedRuns {
    /// Watches the pipes of their processes. `None` unless an event loop watches this in turn.
    epoll: Option<OwnedFd>,
    table: Mutex<ParkedTable>,
}

impl ParkedRuns {
    /// Lets runs wait for their process's answer without a thread. Returns a descriptor that becomes readable when
    /// [`ParkedRuns::collect_answers`] has an answer to collect.
    pub(super) fn enable(&mut self) -> Option<RawFd> {
        Some(self.epoll.insert(epoll::create(CreateFlags::CLOEXEC).ok()?).as_raw_fd())
    }

    fn table(&self) -> MutexGuard<'_, ParkedTable> {
        self.table.lock().expect("no holder of this lock panics")
    }

    /// Starts a run that is in `runs`: parked if possible, and otherwise on a thread.
    pub(super) fn start(&self, runs: &Arc<RunTable>, running: Arc<ActiveRun>, service: Arc<dyn Service>) {
        if self.send_and_watch(&running, &*service) {
            self.table().insert(running.run.run, (running, service));
        } else {
            submit_to_pool(runs, running, service);
        }
    }

    fn send_and_watch(&self, running: &Arc<ActiveRun>, service: &dyn Service) -> bool {
        let Some(epoll) = &self.epoll else { return false };
        service.send_ahead(&Context(Arc::clone(running)));
        let sent = running.sent();
        let Some(pipe) = sent.as_ref().and_then(|sent| sent.answer_pipe()) else { return false };
        let data = EventData::new_u64(running.run.run.0);
        // A pipe stays registered until it is closed, but reports only one event for each parked run.
        let flags = EventFlags::IN | EventFlags::ONESHOT;
        epoll::modify(epoll, pipe, data, flags).or_else(|_| epoll::add(epoll, pipe, data, flags)).is_ok()
    }

    /// Ends the runs whose processes have answered, and gives a thread to those whose processes did anything else.
    pub(super) fn collect_answers(&self, runs: &Arc<RunTable>) {
        let Some(epoll) = &self.epoll else { return };
        let mut buffer = [MaybeUninit::uninit(); MAX_EVENTS];
        loop {
            let Ok((events, _)) = epoll::wait(epoll, &mut buffer, Some(&Timespec::default())) else {
                return self.move_to_threads(runs);
            };
            for id in events.iter().map(|event| RunId(event.data.u64())) {
                let Some((running, service)) = self.table().remove(&id) else { continue };
                let context = Context(running);
                match SentJob::try_finish(&context) {
                    Some(result) => runs.finish(id, Outcome::Ok(result)),
                    None => submit_to_pool(runs, context.0, service),
                }
            }
            if events.len() < MAX_EVENTS {
                return;
            }
        }
    }

    /// Gives each parked run a thread, so that it can end without the event loop.
    pub(super) fn move_to_threads(&self, runs: &Arc<RunTable>) {
        let parked = std::mem::take(&mut *self.table());
        for (_, (running, service)) in parked {
            submit_to_pool(runs, running, service);
        }
    }
}

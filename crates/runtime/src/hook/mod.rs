//! The event hook: runs the command of `--on-event` when a batch has finished, a machine has gone or returned, a GPU
//! has failed, or a disk is nearly full.
//!
//! A thread looks at the master about once a second, `policy` decides what to report and when, and `command` runs on a
//! second thread, once at a time. The event loop never waits for either. An event is delivered at least once: one whose
//! command is interrupted by the master's exit is delivered again after the next start.
//!
//! Every master with a hook reports the loss of another master. Hooks are local, so a master cannot know that another
//! one would report it.

mod command;
mod policy;

use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, mem};

pub use command::{HookFailure, run_test};
use mutirao_os::now;
use mutirao_state_machine::Identity;
use mutirao_store::DataDir;
use mutirao_store::hook::{HookStore, StoredSubject, Topic};
use mutirao_wire::{Role, ServerId, Status};

use self::policy::{HookPolicy, Machine, Observation};
use crate::LOG;
use crate::event_loop::mailbox::MailboxSender;
use crate::event_loop::reactor::Reactor;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The interval grows by [`POLL_INTERVAL`] for every this many batches, because the event loop has to list them.
const BATCHES_PER_INTERVAL: usize = 2000;

/// Starts the hook of a master, if it has a `command`. Its thread ends with the event loop.
pub(crate) fn start(
    command: Option<String>,
    master: &Identity,
    dir: Option<&DataDir>,
    mailbox: &MailboxSender,
) -> io::Result<()> {
    let Some(command) = command else {
        dir.into_iter().for_each(HookStore::remove);
        return Ok(());
    };
    let (store, saved) = dir.map(|dir| HookStore::open(dir, &master.server_id)).transpose()?.unzip();
    let saved = saved.unwrap_or_default();
    let policy = HookPolicy::new(saved.clone(), now());
    let hook = EventHook { command, master: master.name.clone(), policy, store, saved, running: None };
    let mailbox = mailbox.clone();
    thread::Builder::new().name("hook".into()).spawn(move || hook.run(&mailbox)).map(drop)
}

struct EventHook {
    command: String,
    /// The name of this master.
    master: String,
    policy: HookPolicy,
    store: Option<HookStore>,
    saved: Vec<StoredSubject>,
    /// The kind of the event that is being delivered, and the thread that does it.
    running: Option<(&'static str, JoinHandle<Result<String, HookFailure>>)>,
}

impl EventHook {
    fn run(mut self, mailbox: &MailboxSender) {
        let mut interval = Duration::ZERO;
        loop {
            thread::sleep(interval);
            if let Some((kind, thread)) = self.running.take_if(|(_, thread)| thread.is_finished()) {
                self.finish(kind, thread.join().expect("running a command does not panic"));
            }
            let expected = self.policy.machines().filter_map(ServerId::new).collect();
            let Ok(Some(observation)) = mailbox.query(|reactor| observe(reactor, expected)) else { return };
            interval = POLL_INTERVAL * (1 + observation.batches.len() / BATCHES_PER_INTERVAL) as u32;
            self.policy.observe(observation, now());
            self.deliver();
            let subjects = self.policy.to_store();
            if let Some(store) = &self.store
                && mem::replace(&mut self.saved, subjects) != self.saved
            {
                store.save(self.saved.clone());
            }
        }
    }

    fn deliver(&mut self) {
        let Some((kind, subjects)) = self.policy.next_delivery(now()) else { return };
        let event = command::encode(kind, &self.master, subjects);
        let line = self.command.clone();
        let run = move || command::run(&line, &event, command::TIME_LIMIT);
        match thread::Builder::new().name("hook".into()).spawn(run) {
            Ok(thread) => self.running = Some((kind, thread)),
            Err(error) => self.finish(kind, Err(HookFailure(format!("cannot be started: {error}")))),
        }
    }

    fn finish(&mut self, kind: &str, outcome: Result<String, HookFailure>) {
        let next = match self.policy.finish_delivery(outcome.is_ok(), now()) {
            Some(delay) => format!("trying again in {} s", delay.as_secs()),
            None => "giving up on this event".to_owned(),
        };
        match outcome {
            Ok(_) => log::info!(target: LOG, "--on-event: delivered {kind}"),
            Err(error) => log::warn!(target: LOG, "--on-event: the command for {kind} {error}; {next}"),
        }
    }
}

/// Looks at the master. `expected` has the machines that the hook knows. `None` once the master is shutting down,
/// because its workers then leave it.
fn observe(reactor: &mut Reactor, expected: Vec<ServerId>) -> Option<Observation> {
    if reactor.shutdown.has_begun() {
        return None;
    }
    let mut seen = Observation { left: reactor.take_departures(), ..Observation::default() };
    let node = reactor.core.view();
    let now = reactor.scheduler.now;
    let own = node.identity();
    let disk = |id: &ServerId, name: &str, free| (id.to_string(), name.to_owned(), free);
    let machine =
        |topic, id: &ServerId, name: Option<&str>| Machine { topic, id: id.to_string(), name: name.map(str::to_owned) };
    seen.disks.push(disk(&own.server_id, &own.name, reactor.low_disk()));
    for (id, name, resources) in node.own_workers() {
        if resources.is_some_and(|it| it.is_temporary || it.time.is_some()) {
            seen.excused.push(id.to_string());
        } else {
            seen.present.push(machine(Topic::Worker, id, Some(name)));
            seen.disks.extend(resources.map(|it| disk(id, name, it.low_disk)));
            seen.gpus.extend(resources.map(|it| (id.to_string(), name.to_owned(), it.gpus.clone())));
        }
    }
    seen.present.extend(node.lent_workers().map(|id| machine(Topic::Worker, id, None)));
    for peer in node.registry(now) {
        if let (Some(id), Status::Alive, None | Some(Role::Master)) = (&peer.server_id, peer.status, peer.role) {
            let name = peer.name.clone().unwrap_or_else(|| peer.address.to_string());
            seen.present.push(machine(Topic::Master, id, Some(&name)));
        }
    }
    // A login node has no worker of its own, so only its requests to the lab show that it is alive.
    let lab = &reactor.web.presence;
    for member in lab.members.iter().filter(|member| member.slurm && member.role == mutirao_dashboard::LabRole::Worker)
    {
        let id = format!("login:{}", member.name);
        if member.has_ended {
            seen.excused.push(id);
        } else if !lab.is_silent(member) {
            seen.present.push(Machine { topic: Topic::Worker, id, name: Some(member.name.clone()) });
        }
    }
    let revoked = lab.members.iter().filter(|member| member.has_ended && !member.slurm);
    let is_here = |id: &String| seen.present.iter().any(|machine| machine.id == *id);
    seen.excused.extend(revoked.map(|member| member.worker.clone()).filter(|id| !is_here(id)));
    seen.excused.extend(expected.iter().filter(|id| node.may_be_absent(id)).map(ServerId::to_string));
    seen.batches = node.local_batches(now);
    Some(seen)
}

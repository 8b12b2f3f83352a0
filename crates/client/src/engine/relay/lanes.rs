//! A lane is the connection to one master with the requests that wait for it. There is one until a master is lost.
//!
//! The rules are then those of [`submitter`](crate::engine::submitter). A job with a copy is followed there. A job that
//! the lost master may have waits for it, because it must not run twice. New jobs go to another master after a while.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;
use std::{io, thread};

use mutirao_transport::blocking::is_timeout;
use mutirao_wire::cause::completed;
use serde_json::Value;

use super::requests::{Head, Requests};
use super::{PAUSE, Shared, locked};
use crate::connection::{Connection, ConnectionError, WATCH_EVERY};
use crate::engine::submitter::MOVE_AFTER;

pub(super) struct Lane {
    master: Connection,
    is_connected: bool,
    pub(super) requests: Requests,
}

impl Lane {
    /// Another connection to its master, unless that is away.
    pub(super) fn connected_master(&self) -> Option<Connection> {
        self.is_connected.then(|| self.master.at(self.master.address()))
    }
}

#[derive(Default)]
pub(super) struct Lanes {
    pub(super) all: Vec<Lane>,
    /// The index of the lane that gets new jobs and files.
    pub(super) home: usize,
    /// The lane whose master has each uploaded set.
    pub(super) sets: HashMap<String, usize>,
    /// Whether the program counts on jobs or files at its present master, so that new jobs may go to no other.
    is_pinned: bool,
}

impl Lanes {
    /// A request goes where its job is awaited, or else where its files are.
    pub(super) fn add(&mut self, head: Head, line: Vec<u8>) {
        let of_job = head.key.as_ref().and_then(|key| self.all.iter().position(|lane| lane.requests.has(key)));
        let of_files = head.files.as_ref().and_then(|set| self.sets.get(set)).copied();
        self.is_pinned |= head.needs_same_master() || head.files.is_some() && of_files.is_none();
        self.all[of_job.or(of_files).unwrap_or(self.home)].requests.add(head, line);
    }

    /// Keeps all further jobs at the present master. Returns a connection to it, unless it is away.
    pub(super) fn pin(&mut self) -> Option<Connection> {
        self.is_pinned = true;
        self.all[self.home].connected_master()
    }

    /// Sends what is due. If that fails, the thread that reads finds the connection closed.
    pub(super) fn send(&mut self) {
        for lane in self.all.iter_mut().filter(|lane| lane.is_connected) {
            let bytes = lane.requests.due();
            lane.is_connected = bytes.is_empty() || lane.master.write(&bytes).is_ok();
        }
    }
}

impl Shared {
    /// The index of the lane to this master. A new lane connects by itself.
    pub(super) fn lane_to(self: &Arc<Shared>, master: Connection) -> io::Result<usize> {
        let lanes = &mut locked(&self.lanes).all;
        if let Some(index) = lanes.iter().position(|lane| lane.master.address() == master.address()) {
            return Ok(index);
        }
        let index = lanes.len();
        let shared = Arc::clone(self);
        let spare = master.another();
        thread::Builder::new().spawn(move || shared.tell("FAILED", shared.follow(index, &spare)))?;
        lanes.push(Lane { is_connected: master.socket().is_some(), master, requests: Requests::default() });
        Ok(index)
    }

    /// Passes on what the master says, and connects again whenever it is lost. Returns when it refuses this client.
    fn follow(self: &Arc<Shared>, index: usize, spare: &Connection) -> ConnectionError {
        loop {
            self.pass_on(index, spare);
            locked(&self.lanes).all[index].is_connected = false;
            locked(&self.lanes).all[index].master.hang_up();
            let lost_at = Instant::now();
            let mut has_told = false;
            let mut master = spare.at(spare.address());
            thread::sleep(PAUSE / 10);
            while let Err(error) = master.connect() {
                if matches!(error, ConnectionError::Login(..) | ConnectionError::OlderMaster(..)) {
                    return error;
                }
                let began = Instant::now();
                if master.masters().are_several() {
                    self.follow_jobs(index, spare);
                    if lost_at.elapsed() >= MOVE_AFTER {
                        self.move_home(index, spare);
                    }
                }
                if !has_told && lost_at.elapsed() >= WATCH_EVERY && self.is_needed(index) {
                    has_told = true;
                    self.tell("AWAY", error);
                }
                // A search for thousands of jobs must not keep the other masters busy.
                thread::sleep((4 * began.elapsed()).clamp(PAUSE, WATCH_EVERY));
            }
            // A master that is back takes its jobs back, and only the one that runs a job has its output.
            let count = locked(&self.lanes).all.len();
            (0..count).filter(|other| *other != index).for_each(|other| self.follow_jobs(other, spare));
            let mut lanes = locked(&self.lanes);
            lanes.all[index].master = master;
            lanes.all[index].is_connected = true;
            lanes.all[index].requests.repeat_all();
            lanes.send();
        }
    }

    fn is_needed(&self, index: usize) -> bool {
        let lanes = locked(&self.lanes);
        lanes.home == index || !lanes.all[index].requests.is_empty()
    }

    /// Gives each request of this lane that is about a job to the master that has that job.
    fn follow_jobs(self: &Arc<Shared>, index: usize, spare: &Connection) {
        let wanted = locked(&self.lanes).all[index].requests.about_jobs();
        for (id, address, _) in spare.find_all(&wanted) {
            let Ok(other) = self.lane_to(spare.at(&address)) else { return };
            let lanes = &mut locked(&self.lanes).all;
            if other != index
                && let Some((mut head, line)) = lanes[index].requests.take(id)
            {
                head.is_sent = true;
                lanes[other].requests.add(head, line);
            }
        }
    }

    /// Lets another master take the new jobs, with their files. At one without workers they could wait for ever.
    fn move_home(self: &Arc<Shared>, index: usize, spare: &Connection) {
        let may_move = |lanes: &Lanes| lanes.home == index && !lanes.is_pinned;
        if !may_move(&locked(&self.lanes)) {
            return;
        }
        let has_workers = |other: &Connection| {
            let load = other.at(other.address()).ask(r#"{"TASK":"LOAD"}"#);
            // A token may not allow this question. The master then counts as having workers.
            load.is_ok_and(|line| serde_json::from_str::<Value>(&line).is_ok_and(|load| load["WORKERS"] != 0))
        };
        let others = spare.masters().others(spare.address());
        let Some(mut other) = others.iter().map(|address| spare.at(address)).find(has_workers) else { return };
        let Ok(home) = self.lane_to(other.another()) else { return };
        let mut uploads = locked(&self.uploads);
        let sets = uploads.repeat_at(&mut other);
        let mut lanes = locked(&self.lanes);
        lanes.home = home;
        lanes.sets.extend(sets.into_iter().map(|set| (set, home)));
        for (head, line) in lanes.all[index].requests.take_movable() {
            lanes.add(head, line);
        }
        drop(lanes);
        self.tell("MOVED", format!("{} does not answer, so new jobs go to {}", spare.address(), other.address()));
    }

    /// Returns when the connection is lost, or has been silent for too long.
    fn pass_on(&self, index: usize, spare: &Connection) {
        let Some(socket) = locked(&self.lanes).all[index].master.socket() else { return };
        let mut heard_at = Instant::now();
        let mut has_more = false;
        while heard_at.elapsed() < WATCH_EVERY + spare.patience {
            let waited = if has_more {
                Ok(0)
            } else {
                socket.set_read_timeout(Some(PAUSE)).and_then(|()| socket.peek(&mut [0]))
            };
            if waited.is_err_and(|error| !is_timeout(&error) && error.kind() != io::ErrorKind::Interrupted) {
                return;
            }
            let mut lines = Vec::new();
            let mut lanes = locked(&self.lanes);
            let Lane { master, requests, is_connected } = &mut lanes.all[index];
            let outcome = master.take_arrived(&mut lines);
            *is_connected = outcome.is_ok();
            let is_heard = !lines.is_empty();
            let now = Instant::now();
            let mut passed = Vec::new();
            for line in lines.into_iter().filter(|line| requests.takes_answer(line, now)) {
                // The program gets codes from a master of an earlier release, too.
                match str::from_utf8(&line).ok().and_then(completed) {
                    Some(line) => passed.extend(line),
                    None => passed.extend([&line[..], b"\n"].concat()),
                }
            }
            let trouble = requests.tick(now, !is_heard && heard_at.elapsed() >= WATCH_EVERY);
            lanes.send();
            drop(lanes);
            if !passed.is_empty() {
                let _: Result<(), _> = self.output.send(passed);
            }
            if let Some(detail) = trouble {
                self.tell("WAITING", detail);
            }
            let Ok(more) = outcome else { return };
            has_more = more;
            if is_heard {
                // Masters may join while the program runs.
                if spare.masters().are_older_than(crate::masters::AWAY) {
                    spare.look_around();
                }
                heard_at = Instant::now();
            }
        }
    }
}

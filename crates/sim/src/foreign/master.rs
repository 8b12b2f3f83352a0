//! A simulated master of another author. It answers heartbeats, gives tasks to its workers, lends and borrows, with
//! its own dialect and behaviour.
//!
//! ```text
//!   its own workers ── ALIVE ──> QUERY, NO_TASK, or the order to move to a borrower
//!   its requests:  heartbeat; request for workers, 5 s; COMMAND_RELEASE, 5 s; notify_worker_returned
//!   borrowed workers ── ALIVE, register ──> QUERY, NO_TASK; at the end of the loan the order to return home
//! ```

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;
use serde_json::{Value, json};

use super::behaviour::{Answers, Behaviour, Family, Heard, host_of};
use crate::actor::{Actor, take_line};
use crate::context::{Check, Context};
use crate::machine::master_of;
use crate::network::{Arrival, Conn, Host};

/// How long it waits for an answer or a connection.
const PATIENCE: Duration = Duration::from_secs(5);

/// Workers that were silent for this long are not offered.
const FRESH: Duration = Duration::from_secs(10);

/// A request on its own connection.
struct Call {
    server: Host,
    line: Value,
    /// How long it waits for the answer.
    until: Time,
    about: About,
}

enum About {
    Heartbeat,
    Workers,
    /// The release of these workers. They are sent home after the answer, or without one after the timeout.
    Release(Vec<String>),
    Returned,
}

/// A borrowed worker.
struct Guest {
    /// The owner, if it is known.
    home: Option<Host>,
    /// The end of the loan.
    until: Time,
    /// Whether the return has begun, and the owner was told, if the dialect requires that.
    told: bool,
}

/// A running foreign master.
pub(crate) struct ForeignMaster {
    host: Host,
    id: String,
    behaviour: Behaviour,
    calm: bool,
    /// Open connections, with received bytes that are not a complete line yet.
    reads: SortedMap<Conn, Vec<u8>>,
    calls: SortedMap<Conn, Call>,
    /// Answers that are sent late.
    later: Vec<(Time, Conn, Value)>,
    next: u64,
    beat: Time,
    ask: Time,
    /// Its own workers, and when each was last heard.
    own: SortedMap<String, Time>,
    /// Its own workers that were promised to borrowers.
    orders: SortedMap<String, Host>,
    /// Workers that owners have promised, and the owner of each.
    promised: SortedMap<String, Host>,
    guests: SortedMap<String, Guest>,
}

impl ForeignMaster {
    /// `life`: how often it was started.
    pub(crate) fn new(host: Host, life: u64, behaviour: Behaviour, context: &mut Context) -> ForeignMaster {
        let id = if behaviour.seed_form { format!("stranger-{host}-{life}") } else { format!("stranger-{host}") };
        ForeignMaster {
            host,
            id,
            behaviour,
            calm: context.calm.is_some(),
            reads: SortedMap::new(),
            calls: SortedMap::new(),
            later: Vec::new(),
            next: 0,
            beat: context.soon(0, 2000),
            ask: context.soon(0, 5000),
            own: SortedMap::new(),
            orders: SortedMap::new(),
            promised: SortedMap::new(),
            guests: SortedMap::new(),
        }
    }

    /// Starts the return of workers whose loan is over. In 2025/2, the owner is told first.
    fn give_back(&mut self, context: &mut Context) {
        let mut homes: SortedMap<Host, Vec<String>> = SortedMap::new();
        for (worker, guest) in &mut self.guests {
            if guest.until <= context.now && !guest.told {
                guest.told = true;
                if let Some(home) = guest.home.filter(|_| self.behaviour.family == Family::Older) {
                    homes.entry(home).or_default().push(worker.clone());
                }
            }
        }
        for (home, workers) in homes {
            let line = json!({ "SERVER_UUID": &self.id, "TASK": "COMMAND_RELEASE", "WORKERS_UUID": &workers });
            self.call(home, line, About::Release(workers), context);
        }
    }

    fn call(&mut self, server: Host, line: Value, about: About, context: &mut Context) {
        let conn = context.call(self.host, server, PATIENCE);
        self.calls.insert(conn, Call { server, line, until: context.now + PATIENCE, about });
    }

    /// Sends a line if the connection is still open; twice, if that is its behaviour.
    fn say(&mut self, conn: Conn, line: &Value, context: &mut Context) -> Check {
        if !self.reads.contains_key(&conn) {
            return Ok(());
        }
        let times = if context.dice.chance(self.behaviour.doubles) { 2 } else { 1 };
        context.send(self.host, conn, format!("{line}\n").repeat(times).into_bytes())
    }

    /// Ends a connection, and the call on it, if there is one.
    fn hang_up(&mut self, conn: Conn, context: &mut Context) {
        let call = self.calls.remove(&conn);
        let read = self.reads.remove(&conn);
        if call.is_some() || read.is_some() {
            context.close(self.host, conn);
        }
    }

    fn heard(&mut self, conn: Conn, heard: Heard, context: &mut Context) -> Check {
        if let Some(call) = self.calls.get(&conn) {
            if let (About::Workers, Heard::Accepted { workers }) = (&call.about, &heard) {
                self.promised.extend(workers.iter().map(|worker| (worker.clone(), call.server)));
            }
            self.hang_up(conn, context);
            return Ok(());
        }
        if context.dice.chance(self.behaviour.drops) {
            self.hang_up(conn, context);
            return Ok(());
        }
        let answer = match heard {
            Heard::Heartbeat => {
                let key = if self.behaviour.seed_form { "SERVER_ID" } else { "SERVER_UUID" };
                Some(json!({ key: &self.id, "TASK": "HEARTBEAT", "RESPONSE": "ALIVE" }))
            }
            Heard::Alive { worker, owner } => Some(self.alive(worker, owner.as_deref(), context)),
            Heard::Register { worker, home } => {
                self.takes(&worker, home, context);
                match context.dice.pick(3) {
                    0 => Some(json!({ "STATUS": "ACK", "WORKER_UUID": worker })),
                    1 => Some(self.task(&worker, context)),
                    _ => None,
                }
            }
            Heard::Status { .. } if self.behaviour.answers == Answers::Never => None,
            Heard::Status { .. } => Some(json!({ "STATUS": "ACK" })),
            Heard::Request { mark, from, needed } => {
                let offered = from.map_or(Vec::new(), |from| self.promise(from, needed, context.now));
                let answer = self.behaviour.offer(&self.id, &offered, mark.as_ref());
                match self.behaviour.answers {
                    Answers::Never => None,
                    Answers::Promptly => Some(answer),
                    Answers::Late => {
                        self.later.push((context.soon(1000, 10_000), conn, answer));
                        None
                    }
                }
            }
            Heard::Release { workers } => {
                Some(json!({ "SERVER_UUID": &self.id, "RESPONSE": "RELEASE_ACK", "WORKERS_UUID": workers }))
            }
            Heard::Returned { mark, .. } if context.dice.chance(50) => {
                Some(mark.map_or(json!({ "STATUS": "ACK" }), |mark| json!({ "STATUS": "ACK", "request_id": mark })))
            }
            Heard::Other if self.behaviour.seed_form => {
                self.hang_up(conn, context);
                None
            }
            _ => None,
        };
        if let Some(answer) = answer {
            self.say(conn, &answer, context)?;
            if self.behaviour.one_shot {
                self.hang_up(conn, context);
            }
        }
        Ok(())
    }

    /// The workers that it offers to a master, and will send there.
    fn promise(&mut self, to: Host, needed: u64, now: Time) -> Vec<String> {
        if !self.behaviour.lends || self.calm || self.behaviour.answers == Answers::Never {
            return Vec::new();
        }
        let free = self.own.iter().filter(|(who, at)| now.since(**at) < FRESH && !self.orders.contains_key(*who));
        let mut offered: Vec<String> = free.map(|(who, _)| who.clone()).take(needed as usize).collect();
        self.orders.extend(offered.iter().map(|worker| (worker.clone(), to)));
        if self.behaviour.ghosts {
            offered.push(format!("GHOST_{}_{}", self.host, self.next));
        }
        offered
    }

    /// Handles ALIVE of a worker. Returns the answer.
    fn alive(&mut self, worker: String, owner: Option<&str>, context: &mut Context) -> Value {
        self.next += 1;
        let known = self.guests.contains_key(&worker) || self.promised.contains_key(&worker);
        if !known && owner.is_none_or(|owner| owner == self.id || host_of(owner) == Some(self.host)) {
            if let Some(to) = self.orders.remove(&worker) {
                self.own.remove(&worker);
                return self.behaviour.order(to, false, self.next);
            }
            self.own.insert(worker.clone(), context.now);
            return self.task(&worker, context);
        }
        let home = owner.and_then(|owner| host_of(owner).or_else(|| master_of(owner)));
        self.takes(&worker, home, context);
        let guest = &self.guests[&worker];
        // In 2025/2, the worker is sent home only after the owner's answer, or after the timeout for it.
        let asked = |call: &Call| matches!(&call.about, About::Release(workers) if workers.contains(&worker));
        let Some(home) = guest.home.filter(|_| guest.told && !self.calls.values().any(asked)) else {
            return self.task(&worker, context);
        };
        self.guests.remove(&worker);
        let order = self.behaviour.order(home, true, self.next);
        if self.behaviour.notifies && self.behaviour.family != Family::Older {
            self.next += 1;
            let line = self.behaviour.notify(&worker, self.next);
            self.call(home, line, About::Returned, context);
        }
        order
    }

    /// Records a borrowed worker, if it is new.
    fn takes(&mut self, worker: &str, home: Option<Host>, context: &mut Context) {
        let promised = self.promised.remove(worker);
        let until = match (self.calm, self.behaviour.keeps) {
            (_, true) => Time::FAR,
            (true, false) => context.now,
            (false, false) => context.soon(1000, 30_000),
        };
        let guest = self.guests.entry(worker.to_owned());
        let guest = guest.or_insert_with(|| Guest { home: None, until, told: false });
        guest.home = promised.or(guest.home).or(home);
    }

    /// The answer to ALIVE for a worker that stays.
    fn task(&mut self, worker: &str, context: &mut Context) -> Value {
        if context.dice.chance(40) {
            self.next += 1;
            return json!({ "TASK": "QUERY", "USER": format!("{}-{worker}-{}", self.id, self.next) });
        }
        json!({ "TASK": "NO_TASK" })
    }
}

impl Actor for ForeignMaster {
    fn deadline(&self) -> Option<Time> {
        let calls = self.calls.values().map(|call| call.until);
        let later = self.later.iter().map(|(at, ..)| *at);
        let guests = self.guests.values().filter(|guest| !guest.told).map(|guest| guest.until);
        let beat = self.behaviour.beats.then_some(self.beat);
        let ask = (self.behaviour.borrows && !self.calm).then_some(self.ask);
        calls.chain(later).chain(guests).chain(beat).chain(ask).min()
    }

    fn tick(&mut self, context: &mut Context) -> Check {
        let now = context.now;
        let late: Vec<Conn> = self.calls.iter().filter(|(_, call)| call.until <= now).map(|(conn, _)| *conn).collect();
        for conn in late {
            self.hang_up(conn, context);
        }
        for (_, conn, line) in self.later.extract_if(.., |(at, ..)| *at <= now).collect::<Vec<_>>() {
            self.say(conn, &line, context)?;
        }
        let server = context.dice.pick(context.plan.masters);
        if self.behaviour.beats && self.beat <= now {
            self.beat = now + context.plan.interval * 2;
            let line = json!({ "SERVER_UUID": &self.id, "TASK": "HEARTBEAT" });
            self.call(server, line, About::Heartbeat, context);
        }
        if self.behaviour.borrows && !self.calm && self.ask <= now {
            self.ask = context.soon(5000, 20_000);
            self.next += 1;
            let line = self.behaviour.request(&self.id, self.host, context.dice.between(1, 3), self.next);
            self.call(server, line, About::Workers, context);
        }
        self.give_back(context);
        Ok(())
    }

    fn arrival(&mut self, arrival: Arrival, context: &mut Context) -> Check {
        match arrival {
            Arrival::Accepted { conn, .. } => {
                self.reads.insert(conn, Vec::new());
            }
            Arrival::Connected { conn } => {
                self.reads.insert(conn, Vec::new());
                match self.calls.get(&conn).map(|call| call.line.clone()) {
                    Some(line) => self.say(conn, &line, context)?,
                    None => self.hang_up(conn, context),
                }
            }
            Arrival::Refused { conn, .. } => {
                self.calls.remove(&conn);
            }
            Arrival::Closed { conn } => self.hang_up(conn, context),
            Arrival::Bytes { conn, bytes } => {
                if let Some(read) = self.reads.get_mut(&conn) {
                    read.extend(&bytes);
                }
                while let Some(line) = self.reads.get_mut(&conn).and_then(take_line) {
                    self.heard(conn, Heard::of(&line), context)?;
                }
            }
            Arrival::Datagram { .. } => {}
        }
        Ok(())
    }

    /// It borrows no more workers and returns all others.
    fn calm(&mut self, context: &mut Context) {
        self.calm = true;
        for guest in self.guests.values_mut().filter(|_| !self.behaviour.keeps) {
            guest.until = guest.until.min(context.now);
        }
    }
}

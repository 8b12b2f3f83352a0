//! The search for a master, through the list of masters or by discovery.
//!
//! A native master that the worker has lost stays *awaited* until any master accepts the worker. It is called between
//! the others, so that the worker is back within 3 s of it after an outage of any length.

use mutirao_state_machine::worker_timing::DIAL;
use mutirao_state_machine::{LogLevel, Output};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Address, Datagram, MAX_NAME_BYTES, quote};

use super::discovery::Step;
use super::masters::Next;
use super::phases::{Owner, Place, Source, Worker};

/// After this many rounds without a master, only one in [`RARE_ROUNDS`] is logged.
pub(super) const LOGGED_ROUNDS: u32 = 3;
pub(super) const RARE_ROUNDS: u32 = 30;

/// Maximum number of names of masters in a log line.
const MAX_LISTED: usize = 20;

impl Worker {
    /// Adds a master to the configured ones. The current session goes on.
    pub fn add_master(&mut self, address: &Address) {
        if let Source::List(masters) = &mut self.source {
            masters.add(address);
        }
    }

    /// Names the master that is called when nobody answers a discovery.
    pub fn set_fallback(&mut self, master: Option<Address>) {
        if let Source::Discovery(discovery) = &mut self.source {
            discovery.fallback = master;
        }
    }

    /// Connects to the next master, or starts a discovery.
    pub(super) fn call_next(&mut self, now: Time) {
        if let Some(address) = self.assignment.next.take() {
            return self.choose(address, None, now);
        }
        if let (Source::List(masters), Some((address, due))) = (&self.source, &self.awaited)
            && *due <= now
            && !masters.is_next(address)
        {
            return self.choose(address.clone(), None, now);
        }
        match &mut self.source {
            Source::Discovery(discovery) => {
                discovery.awaited = self.awaited.as_ref().map(|(address, _)| address.clone());
                discovery.begin(now);
                self.place = Place::Seeking;
            }
            Source::List(masters) => match masters.next(&mut self.rng) {
                Next::Call(address) => self.choose(address, None, now),
                Next::Pause(pause) => {
                    // Only the programs of the course expect pauses that keep growing.
                    let is_foreign = matches!(self.owner, Some(Owner::Foreign(_)));
                    let pause = if is_foreign { pause } else { pause.min(self.rng.shortened(DIAL)) };
                    let text = format!("no master can be reached; all are tried again in {} s", Seconds(pause));
                    self.log_search(LogLevel::Info, text);
                    self.place = Place::Nowhere { due: now + pause };
                }
            },
        }
    }

    /// How many rounds through the list of masters have failed in a row.
    fn rounds(&self) -> u32 {
        if let Source::List(masters) = &self.source { masters.rounds } else { 0 }
    }

    /// Logs a step of the search for a master, without filling the log during a long outage.
    pub(super) fn log_search(&mut self, level: LogLevel, text: String) {
        let is_foreign = matches!(self.owner, Some(Owner::Foreign(_)));
        let is_shown = is_foreign || self.rounds() <= LOGGED_ROUNDS || self.rounds().is_multiple_of(RARE_ROUNDS);
        self.out.log(if is_shown { level } else { LogLevel::Debug }, text);
    }

    pub(super) fn seek(&mut self, now: Time) {
        let Source::Discovery(discovery) = &mut self.source else { return };
        match discovery.tick(now, &mut self.rng) {
            None => {}
            Some(Step::Ask { first }) => {
                if first {
                    self.out.log(LogLevel::Info, "DISCOVERY: looking for masters for 3 s".to_owned());
                    self.reason = "it is looking for a master".to_owned();
                }
                let datagram = Datagram::Discovery { worker: self.me.clone() };
                self.out.output(Output::Datagram { to: None, datagram });
            }
            Some(Step::Nobody { pause }) => {
                let fallback = discovery.fallback.clone();
                let meanwhile = fallback.as_ref().map(|it| format!(", unless a master is at {it}")).unwrap_or_default();
                let text = format!(
                    "NO_MASTER_FOUND: nobody answered; discovery again in {} s{meanwhile}. Name a master with --master \
                     HOST:PORT, or start one with --discovery",
                    Seconds(pause)
                );
                self.out.log(LogLevel::Warn, text);
                self.reason = "no master answered its discovery".to_owned();
                if let Some(address) = fallback {
                    self.choose(address, None, now);
                }
            }
            Some(Step::Elected { name, address, all }) => {
                let more = if all.len() > MAX_LISTED { ", ..." } else { "" };
                let listed: Vec<String> = all.iter().take(MAX_LISTED).map(|name| quote(name, MAX_NAME_BYTES)).collect();
                let listed = listed.join(", ");
                let shown = quote(&name, MAX_NAME_BYTES);
                let answered = all.len();
                let text = format!("ELECTION: {answered} answered: {listed}{more}; elected {shown} at {address}");
                self.out.log(LogLevel::Info, text);
                self.choose(address, Some(name), now);
            }
        }
    }
}

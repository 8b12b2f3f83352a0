//! The search for a master, through the list of masters or by discovery.
//!
//! Until some master accepts it, the worker keeps retrying its lost native master in between the others. It therefore
//! reconnects within 3 s of that master's return, however long the outage.

use mutirao_state_machine::worker_timing::CONNECT_TIMEOUT;
use mutirao_state_machine::{LogLevel, Output};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Address, Datagram, MAX_NAME_BYTES, quote};

use super::discovery::DiscoveryStep;
use super::masters::NextMaster;
use super::phases::{AssigningMaster, AttachState, MasterSource, WorkerMachine};

/// After this many rounds without a master, only one in [`LOG_EVERY_ROUNDS`] is logged.
pub(super) const LOGGED_ROUNDS: u32 = 3;
pub(super) const LOG_EVERY_ROUNDS: u32 = 30;

/// Maximum number of master names in one log line.
const MAX_LISTED: usize = 20;

impl WorkerMachine {
    /// Adds a master to the configured ones. The current session continues.
    pub fn add_master(&mut self, address: &Address) {
        if let MasterSource::List(masters) = &mut self.source {
            masters.add(address);
        }
    }

    /// Sets the master to connect to when nobody answers a discovery.
    pub fn set_fallback(&mut self, master: Option<Address>) {
        if let MasterSource::Discovery(discovery) = &mut self.source {
            discovery.fallback = master;
        }
    }

    /// Connects to the next master, or starts a discovery.
    pub(super) fn connect_next(&mut self, now: Time) {
        if let Some(address) = self.ownership.next.take() {
            return self.attach(address, None, now);
        }
        if let (MasterSource::List(masters), Some((address, due))) = (&self.source, &self.lost_master)
            && *due <= now
            && !masters.is_next(address)
        {
            return self.attach(address.clone(), None, now);
        }
        match &mut self.source {
            MasterSource::Discovery(discovery) => {
                discovery.awaited = self.lost_master.as_ref().map(|(address, _)| address.clone());
                discovery.begin(now);
                self.attachment = AttachState::Discovering;
            }
            MasterSource::List(masters) => match masters.next(&mut self.rng) {
                NextMaster::Connect(address) => self.attach(address, None, now),
                NextMaster::Pause(delay) => {
                    // Keep the delay short, unless the last master was third-party: those masters expect the backoff to
                    // keep growing.
                    let is_third_party = matches!(self.job_owner, Some(AssigningMaster::ThirdParty(_)));
                    let delay = if is_third_party { delay } else { delay.min(self.rng.jittered(CONNECT_TIMEOUT)) };
                    let text = format!("no master can be reached; retrying all of them in {} s", Seconds(delay));
                    self.log_search(LogLevel::Info, text);
                    self.attachment = AttachState::Detached { due: now + delay };
                }
            },
        }
    }

    /// How many rounds through the list of masters have failed in a row.
    fn failed_rounds(&self) -> u32 {
        if let MasterSource::List(masters) = &self.source { masters.failed_rounds } else { 0 }
    }

    /// Logs a step of the search for a master, without filling the log during a long outage.
    pub(super) fn log_search(&mut self, level: LogLevel, text: String) {
        let is_third_party = matches!(self.job_owner, Some(AssigningMaster::ThirdParty(_)));
        let is_shown = is_third_party
            || self.failed_rounds() <= LOGGED_ROUNDS
            || self.failed_rounds().is_multiple_of(LOG_EVERY_ROUNDS);
        self.out.log(if is_shown { level } else { LogLevel::Debug }, text);
    }

    pub(super) fn tick_discovery(&mut self, now: Time) {
        let MasterSource::Discovery(discovery) = &mut self.source else { return };
        match discovery.tick(now, &mut self.rng) {
            None => {}
            Some(DiscoveryStep::Broadcast { first }) => {
                if first {
                    self.out.log(LogLevel::Info, "DISCOVERY: looking for masters for 3 s".to_owned());
                    self.reason = "it is looking for a master".to_owned();
                }
                let datagram = Datagram::Discovery { worker: self.server_id.clone() };
                self.out.output(Output::Datagram { to: None, datagram });
            }
            Some(DiscoveryStep::NoAnswer { delay }) => {
                let fallback = discovery.fallback.clone();
                let meanwhile = fallback.as_ref().map(|it| format!(", and trying {it} meanwhile")).unwrap_or_default();
                let text = format!(
                    "NO_MASTER_FOUND: no master answered; searching again in {} s{meanwhile}. Name a master with --master \
                     HOST:PORT, or start one with --discovery",
                    Seconds(delay)
                );
                self.out.log(LogLevel::Warn, text);
                self.reason = "no master answered this worker's discovery broadcast".to_owned();
                if let Some(address) = fallback {
                    self.attach(address, None, now);
                }
            }
            Some(DiscoveryStep::Elected { name, address, all }) => {
                let more = if all.len() > MAX_LISTED { ", ..." } else { "" };
                let listed: Vec<String> = all.iter().take(MAX_LISTED).map(|name| quote(name, MAX_NAME_BYTES)).collect();
                let listed = listed.join(", ");
                let shown = quote(&name, MAX_NAME_BYTES);
                let answered = all.len();
                let text = format!("ELECTION: {answered} answered: {listed}{more}; elected {shown} at {address}");
                self.out.log(LogLevel::Info, text);
                self.attach(address, Some(name), now);
            }
        }
    }
}
